"""A Flower server for client.py: server.py HOST:PORT [CLIENTS], by default for two clients."""

import sys

import hierfl.flower as fl  # in place of: import flwr as fl

clients = int(sys.argv[2]) if sys.argv[2:] else 2
strategy = fl.server.strategy.FedAvg(min_fit_clients=clients, min_available_clients=clients)
config = fl.server.ServerConfig(num_rounds=20)
history = fl.server.start_server(
    server_address=sys.argv[1], strategy=strategy, config=config, one_bit=True
)
print(history.losses_distributed[-1][1])
