"""The client and the strategy of the two scripts as a Flower app."""

import flwr as fl
from client import Client
from server import config, make_strategy


def client_fn(context):
    return Client(context.node_config["partition-id"]).to_client()


def server_fn(context):
    return fl.server.ServerAppComponents(strategy=make_strategy(4), config=config)


client_app = fl.client.ClientApp(client_fn)
server_app = fl.server.ServerApp(server_fn=server_fn)
