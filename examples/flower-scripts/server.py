"""A Flower server for two clients of client.py: server.py HOST:PORT."""

import sys

import hierfl.flower as fl  # in place of: import flwr as fl

config = fl.server.ServerConfig(num_rounds=20)
history = fl.server.start_server(server_address=sys.argv[1], config=config, one_bit=True)
print(history.losses_distributed[-1][1])
