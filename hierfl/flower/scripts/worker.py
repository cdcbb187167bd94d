"""A process of `start_simulation`, whose clients answer their messages in turn.

It is a new interpreter that gets `client_fn` by cloudpickle, as Ray's workers do. A fork would hang
in a script that has used TensorFlow or CUDA, and `multiprocessing` would run the script again.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp

from hierfl.errors import HierflError
from hierfl.flower.link.voting_client import LinkClient
from hierfl.flower.scripts.client_app import ScriptClientApp
from hierfl.link.base_grid import DEFAULT_RUN_ID
from hierfl.link.client import serve_clients
from hierfl.link.connections import ConnectionPool

EXIT_TIMEOUT_S = 10.0
"""Seconds that a worker has to end after the run, and that it waits for a lost server."""


@dataclass(frozen=True)
class WorkerTask:
    """What a worker runs.

    Attributes:
        addresses: the address of the server or edge of each of its clients, by partition id.
        num_partitions: the number of clients of all workers.
        token: the secret of the links.
        pickled_setup: a function that is called first, or None.
        pickled_client_fn: the script's `client_fn`.
    """

    addresses: Mapping[int, str]
    num_partitions: int
    token: str
    pickled_setup: bytes
    pickled_client_fn: bytes


@contextmanager
def start_worker(environment: Mapping[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Yield a new worker, which waits for `send_task`; it has ended when the block is left."""
    command = [sys.executable, "-c", f"from {__name__} import serve_task; serve_task()"]
    variables = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, sys.path)), **environment}
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=variables) as process:
        try:
            yield process
            with suppress(subprocess.TimeoutExpired):
                process.wait(EXIT_TIMEOUT_S)
        finally:
            process.kill()


def send_task(worker: subprocess.Popen[bytes], task: WorkerTask) -> None:
    """Give a worker its task."""
    assert worker.stdin is not None
    with suppress(BrokenPipeError), worker.stdin:  # the caller notices that the worker has ended
        pickle.dump(task, worker.stdin)


def serve_task() -> None:
    """In a worker, read the task, and serve its clients until the run is over."""
    task: WorkerTask = pickle.load(sys.stdin.buffer)
    if setup := pickle.loads(task.pickled_setup):
        setup()
    flower_app = ClientApp(pickle.loads(task.pickled_client_fn))
    connections = ConnectionPool(shared=True)
    clients = []
    for partition, address in task.addresses.items():
        # Strings, as in Flower's `start_simulation`.
        config = {"partition-id": str(partition), "num-partitions": str(task.num_partitions)}
        context = Context(DEFAULT_RUN_ID, partition, {**config}, RecordDict(), {})
        app = ScriptClientApp(flower_app, context, stops_at_error=False)
        name = f"client-{partition}"
        clients.append(
            LinkClient(
                address, name, app, connect=connections, token=task.token, patience=EXIT_TIMEOUT_S
            )
        )
    del task  # its pickle may hold all data sets
    with suppress(HierflError, KeyboardInterrupt):  # the server's process reports these
        for _ in serve_clients(clients):
            pass
