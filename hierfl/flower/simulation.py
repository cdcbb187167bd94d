"""Stands in for `flwr.simulation`: `start_simulation` is hierfl's, and needs no Ray."""

from __future__ import annotations

import math
import os
import secrets
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Any

import cloudpickle

from hierfl.errors import ConfigError, HierflError, RunFailed
from hierfl.flower.scripts.edge import ScriptEdge
from hierfl.flower.scripts.open_grid import OpenGrid
from hierfl.flower.scripts.rounds import ScriptRounds, describe_traffic, flower_log, make_server
from hierfl.flower.scripts.worker import EXIT_TIMEOUT_S, WorkerTask, send_task, start_worker
from hierfl.link.flower_compat import import_older_module
from hierfl.link.loop import LinkLoop
from hierfl.process.resources import count_usable_cores

LOOPBACK = "127.0.0.1:0"
STARTUP_POLL_S = 0.02


def start_simulation(
    *,
    client_fn: Callable[..., Any],
    num_clients: int = 0,
    clients_ids: Sequence[str] | None = None,
    client_resources: Mapping[str, float] | None = None,
    server: Any = None,
    config: Any = None,
    strategy: Any = None,
    client_manager: Any = None,
    ray_init_args: Mapping[str, Any] | None = None,
    keep_initialised: bool | None = False,
    actor_type: type | None = None,
    actor_kwargs: Mapping[str, Any] | None = None,
    actor_scheduling: object = "DEFAULT",
    one_bit: bool = False,
    average_at_edges: bool = False,
    edges: int = 0,
) -> Any:
    """Train with clients that share a few processes of this machine; return Flower's `History`.

    Args:
        client_fn: returns a Flower `Client`, given its `Context` or its `cid`.
        num_clients: the number of clients. Their node ids are their partition ids, from 0.
        clients_ids: refused, as in Flower.
        client_resources: `num_cpus` (1) and `num_gpus` (0) of each process.
        server: see `start_server`.
        config: see `start_server`.
        strategy: see `start_server`.
        client_manager: see `start_server`.
        ray_init_args: `num_cpus` (all cores) and `num_gpus` (1) of all processes, and the
            `env_vars` of `runtime_env`. An `address` is refused; other keys concern only Ray.
        keep_initialised: concerns only Ray.
        actor_type: refused.
        actor_kwargs: its `on_actor_init_fn` is called first in each process.
        actor_scheduling: concerns only Ray.
        one_bit: see `start_server`.
        average_at_edges: see `start_server`.
        edges: the number of edges, among which the clients are divided in order.

    Raises:
        ConfigError: if an argument cannot work.
        RunFailed: if a process of clients ends too early.
    """
    ray_init_args = ray_init_args or {}
    refused = {
        "clients_ids": clients_ids,
        "actor_type": actor_type,
        "ray_init_args['address']": ray_init_args.get("address"),
    }
    for name, value in refused.items():
        if value is not None:
            raise ConfigError(name, "hierfl runs num_clients clients here, without Ray", "Omit it.")
    if num_clients < 1:
        raise ConfigError("num_clients", "it should be at least 1")
    if not 0 <= edges <= num_clients:
        raise ConfigError("edges", f"it should be between 0 and {num_clients}, the clients")
    server, config = make_server(server, config, strategy, client_manager)
    environments = _plan_workers(client_resources or {}, ray_init_args)[:num_clients]
    token = secrets.token_hex(16)
    with ExitStack() as stack:
        workers = [stack.enter_context(start_worker(one)) for one in environments]
        setup = _pickle("actor_kwargs", (actor_kwargs or {}).get("on_actor_init_fn"))
        function = _pickle("client_fn", client_fn)
        options = {"loop": stack.enter_context(LinkLoop()), "token": token}
        threads = stack.enter_context(ExitStack())  # the edges end after the server's goodbye
        grid = _SimulationGrid(workers, edges or num_clients, **options)
        address = stack.enter_context(grid.link).open()
        edge_grids = [
            OpenGrid(LOOPBACK, math.ceil(num_clients / edges), **options) for _ in range(edges)
        ]
        parents = [one.link.open() for one in edge_grids] or [address]
        for edge_grid in edge_grids:
            edge = ScriptEdge(edge_grid, address, **options)
            thread = threading.Thread(target=_serve_edge, args=[edge], name="edge", daemon=True)
            thread.start()
            threads.callback(thread.join, EXIT_TIMEOUT_S)
        for index, worker in enumerate(workers):
            partitions = range(index, num_clients, len(workers))
            addresses = {one: parents[one * len(parents) // num_clients] for one in partitions}
            send_task(worker, WorkerTask(addresses, num_clients, token, setup, function))
        grid.wait_for_clients(num_clients)
        history = ScriptRounds(
            grid, server, one_bit=one_bit, average_at_edges=average_at_edges, is_simulated=True
        ).run(config)
    if edges:
        flower_log.info("the edges %s", describe_traffic(edge_grids))
    return history


class _SimulationGrid(OpenGrid):
    """Fails if a worker ends, for whose clients a strategy would wait for ever."""

    def __init__(
        self, workers: Sequence[subprocess.Popen[bytes]], capacity: int, **options: Any
    ) -> None:
        super().__init__(LOOPBACK, capacity, **options)
        self._workers = workers
        self._client_count = 0

    def wait_for_clients(self, count: int) -> None:
        self._client_count = count
        while len(self.find_connected_devices()) < count:
            for worker in self._workers:
                if (code := worker.poll()) is not None:
                    hint = "If it ran out of memory, raise num_cpus in client_resources."
                    raise RunFailed(f"a process of clients has ended with the code {code}", hint)
            time.sleep(STARTUP_POLL_S)

    def send_and_receive(self, *arguments: Any, **options: Any) -> Any:
        replies = super().send_and_receive(*arguments, **options)
        self.wait_for_clients(self._client_count)
        return replies


def _plan_workers(each: Mapping[str, float], total: Mapping[str, Any]) -> list[dict[str, str]]:
    """Return the environment variables of as many workers as Ray would have actors."""
    cpus = each.get("num_cpus") or 1
    count = int((total.get("num_cpus") or count_usable_cores()) / cpus)
    gpus = [""]  # as with Ray, a client that asks for no GPU sees none
    if share := each.get("num_gpus"):
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        numbers = range(math.ceil(total.get("num_gpus") or 1))
        gpus = [*map(str, numbers)] if visible is None else visible.split(",")
        count = min(count, int(len(gpus) / share))
    threads = os.environ.get("OMP_NUM_THREADS", str(max(1, int(cpus))))
    own = (total.get("runtime_env") or {}).get("env_vars", {})
    return [
        {"OMP_NUM_THREADS": threads, "CUDA_VISIBLE_DEVICES": gpus[index % len(gpus)], **own}
        for index in range(max(1, count))
    ]


def _pickle(argument: str, value: object) -> bytes:
    try:
        return bytes(cloudpickle.dumps(value))
    except Exception as error:  # each class may raise its own
        hint = "Create open files, locks and connections inside the function."
        raise ConfigError(argument, f"it cannot be sent to a process: {error}", hint) from error


def _serve_edge(edge: ScriptEdge) -> None:
    with suppress(HierflError):  # the server's own error, which its thread raises
        edge.serve()


def __getattr__(name: str) -> Any:
    if name.startswith("_"):
        raise AttributeError(name)
    return getattr(import_older_module("simulation"), name)
