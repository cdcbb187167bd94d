"""A plain Flower server for client.py: server.py HOST:PORT [CLIENTS], by default for two."""

import sys

import flwr as fl

config = fl.server.ServerConfig(num_rounds=20)


def make_strategy(clients):
    return fl.server.strategy.FedAvg(min_fit_clients=clients, min_available_clients=clients)


if __name__ == "__main__":
    strategy = make_strategy(int(sys.argv[2]) if sys.argv[2:] else 2)
    history = fl.server.start_server(server_address=sys.argv[1], strategy=strategy, config=config)
    print(history.losses_distributed[-1][1])
