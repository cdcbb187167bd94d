"""A plain Flower client that fits a linear model to generated data: client.py HOST:PORT NUMBER."""

import sys

import flwr as fl
import numpy as np

FEATURES = 4000  # much shorter vectors are not compressed


class Client(fl.client.NumPyClient):
    def __init__(self, number):
        self.x = np.random.default_rng(number).normal(size=(200 + number, FEATURES))
        self.y = self.x @ np.linspace(0.9, 1.1, FEATURES)

    def get_parameters(self, config):
        return [np.ones(FEATURES, np.float32)]

    def fit(self, parameters, config):
        (weights,) = parameters
        weights -= 0.03 * self.x.T @ (self.x @ weights - self.y) / len(self.y)
        return [weights], len(self.y), {}

    def evaluate(self, parameters, config):
        return float(np.mean((self.x @ parameters[0] - self.y) ** 2)), len(self.y), {}


if __name__ == "__main__":
    fl.client.start_client(server_address=sys.argv[1], client=Client(int(sys.argv[2])).to_client())
