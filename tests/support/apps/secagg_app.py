"""A Flower app with SecAgg+, whose nodes add the number of their rounds so far to the model."""

from __future__ import annotations

import time
from pathlib import Path

import numpy as np
from flwr.app import MetricRecord
from flwr.client import ClientApp, NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerApp, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow


class CountingClient(NumPyClient):
    def __init__(self, state):
        self.own = state.setdefault("own", MetricRecord({"rounds": 0}))

    def fit(self, arrays, config):
        self.own["rounds"] += 1
        while self.own["rounds"] == 2 and Path("hold").exists():
            Path("held").touch()
            time.sleep(0.05)
        return [arrays[0] + self.own["rounds"]], 100, {}


client = ClientApp(lambda context: CountingClient(context.state).to_client(), [secaggplus_mod])
server = ServerApp()


@server.main()
def main(grid, context):
    first = ndarrays_to_parameters([np.zeros(3, np.float32)])
    strategy = FedAvg(fraction_evaluate=0, min_fit_clients=3, initial_parameters=first)
    workflow = DefaultWorkflow(fit_workflow=SecAggPlusWorkflow(3, 2))
    workflow(grid, LegacyContext(context, ServerConfig(3), strategy))
