"""The round trip of `peers.py` with NVFlare: a controller and two client processes.

python peer_nvflare.py ROUNDS RESULTS FOLDER    (with NVFlare's Python)
"""

import json
import sys
import time
from pathlib import Path

import numpy as np
from nvflare.apis.controller_spec import Task
from nvflare.apis.dxo import DXO, DataKind
from nvflare.apis.executor import Executor
from nvflare.apis.impl.controller import Controller
from nvflare.apis.shareable import Shareable
from nvflare.job_config.api import FedJob
from nvflare.private.fed.app.simulator.simulator_runner import SimulatorRunner

SIZE = 100_000
POLL_S = 0.01
"""The interval at which clients ask for tasks and the server checks for replies, in seconds."""


class Trips(Controller):
    """Sends the model to all clients and waits for all replies, in each round."""

    def __init__(self, rounds: int, results: str, clients: int = 2) -> None:
        super().__init__(task_check_period=POLL_S)  # by default 0.2 s
        self.rounds = rounds
        self.results = results
        self.clients = clients

    def start_controller(self, fl_ctx) -> None:
        """Do nothing."""

    def stop_controller(self, fl_ctx) -> None:
        """Do nothing."""

    def control_flow(self, abort_signal, fl_ctx) -> None:
        model = {"model": np.zeros(SIZE, np.float32)}
        ends = [time.monotonic()]
        for _ in range(self.rounds):
            data = DXO(DataKind.WEIGHTS, data=model).to_shareable()
            task = Task(name="trip", data=data)
            self.broadcast_and_wait(
                task, min_responses=self.clients, fl_ctx=fl_ctx, abort_signal=abort_signal
            )
            ends.append(time.monotonic())
        Path(self.results).write_text(json.dumps(ends))

    def process_result_of_unknown_task(self, *given) -> None:
        """Do nothing: there are no unknown tasks."""


class Echo(Executor):
    """Returns the model unchanged."""

    def execute(self, task_name, shareable: Shareable, fl_ctx, abort_signal) -> Shareable:
        return shareable


def set_interval(job: Path) -> None:
    """Set the interval at which clients ask for tasks in an exported job; by default 2 s."""
    (config,) = job.glob("**/config_fed_server.json")
    server = {"task_request_interval": POLL_S}
    config.write_text(json.dumps(json.loads(config.read_text()) | {"server": server}))


if __name__ == "__main__":
    job = FedJob(name="trips", min_clients=2)
    job.to_server(Trips(int(sys.argv[1]), sys.argv[2]))
    job.to_clients(Echo(), tasks=["trip"])
    folder = Path(sys.argv[3])
    job.export_job(str(folder))
    set_interval(folder / "trips")
    SimulatorRunner(str(folder / "trips"), str(folder / "work"), n_clients=2, threads=2).run()
