"""A device between two runs: fetches a model that it has missed, and waits for the next run."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile
from pathlib import Path

from hierfl.clients.edge_search import EdgeSearch
from hierfl.config import Config
from hierfl.config.reach import EdgeReach
from hierfl.file_names import NodeFiles
from hierfl.link.connector import ParentConnector
from hierfl.link.options import (
    ChildOptions,
    make_child_options,
    make_idle_options,
    make_options_by_edge,
)
from hierfl.link.run_waiter import RunWaiter
from hierfl.membership.idle import compute_rows_step
from hierfl.process.parallel import run_parallel
from hierfl.process.program import run_in_subprocess
from hierfl.rounds.outcome import ModelKeeper
from hierfl.runs.new_rows import NewRowCounter, load_sample_count
from hierfl.tls.policy import load_identity, wait_for_valid_certificate


def wait_for_next_run(config: Config, names: Sequence[str], state: Path) -> None:
    """Wait at the edges until the next run begins; return at once if a run is in progress.

    Args:
        config: the configuration, with `repeat`.
        names: the devices of this process; at each edge, one device waits on behalf of all.
        state: the folder of the devices' checkpoints.

    Raises:
        HierflError: if an edge does not admit a device.
    """
    assert config.repeat is not None
    counts_rows = config.repeat.when is not None
    reach = EdgeReach(config)
    clusters = dict[tuple[str, ...], list[str]]()  # by the edges that the devices may use
    for name in names:
        wait_for_valid_certificate(config, name)
        clusters.setdefault(reach.list_edges(name), []).append(name)

    def make_rows_counter(devices: Sequence[str]) -> Callable[[], int]:
        if not counts_rows:
            return lambda: 0
        return NewRowCounter(config, devices, load_sample_count(state, devices), state)

    groups = [
        _WaitingDevices(config, devices, state, make_rows_counter(devices))
        for devices in clusters.values()
    ]
    run_parallel([group.wait for group in groups])


def _make_keeper(config: Config, name: str, state: Path) -> ModelKeeper:
    folder = NodeFiles(state, name).model
    # In a subprocess, because a waiting device would never get PyTorch's memory back.
    complete = "hierfl.clients.adaptation:complete_fetched_model"
    return ModelKeeper(config, folder, partial(run_in_subprocess, complete, config, name, folder))


class _WaitingDevices:
    """Devices of one process that may use the same edges; the first waits on behalf of all.

    With `failover` they wait at all of these edges, because they cannot tell whether their own edge
    still has its parent.
    """

    def __init__(
        self, config: Config, names: Sequence[str], state: Path, count_rows: Callable[[], int]
    ) -> None:
        self._config = config
        self._names = names
        self._keepers = {name: _make_keeper(config, name, state) for name in names}
        self._count_rows = count_rows
        self._lock = threading.Lock()  # each edge is called in a thread of its own
        self._is_over = False
        self._waiters: dict[str, RunWaiter] = {}  # by edge
        self._links: dict[str, dict[str, ChildOptions]] = {}  # by device and edge
        for name in names:
            identity = load_identity(config, name)
            options = make_child_options(config, name, identity)
            self._links[name] = make_options_by_edge(config, options, identity)
        self._first_links = self._links[names[0]]

    def wait(self) -> None:
        """Return when an edge begins the next run, or is in a run."""
        failover = self._config.failover
        if failover is None:
            self._wait_at_edge(*next(iter(self._first_links.items())))
            return
        EdgeSearch(self._first_links, self._wait_at_edge, lambda _: False, failover.after).run()
        # The threads of the other calls may still run. From now on they must neither read the
        # data nor replace a model, since the devices begin their run.
        with self._lock:
            self._is_over = True

    def _wait_at_edge(self, edge: str, options: ChildOptions) -> None:
        options = make_idle_options(self._config, options)
        self._waiters[edge] = RunWaiter(
            ParentConnector(**options),
            partial(self._count_rows_for_edge, edge),
            lambda: self._names,
            partial(self._fetch_models, edge, options),
            rows_step=compute_rows_step(self._config),
        )
        self._waiters[edge].wait()

    def _list_earlier_edges(self, edge: str) -> list[str]:
        return [*takewhile(lambda name: name != edge, self._first_links)]

    def _count_rows_for_edge(self, edge: str) -> int:
        """Return the devices' new rows; 0 if an earlier edge counts these rows already."""
        earlier = map(self._waiters.get, self._list_earlier_edges(edge))
        if any(waiter and waiter.is_waiting for waiter in earlier):
            return 0
        with self._lock:
            return 0 if self._is_over else self._count_rows()

    def _fetch_models(self, edge: str, waiting_link: ChildOptions) -> None:
        """Fetch a missed model from the first listening edge; later edges' models may be older."""
        earlier = (self._first_links[name] for name in self._list_earlier_edges(edge))
        if any(ParentConnector(**link).is_parent_listening() for link in earlier):
            return
        with self._lock:
            for name in () if self._is_over else self._names:
                link = waiting_link if name == waiting_link["name"] else self._links[name][edge]
                self._keepers[name].fetch(link)
