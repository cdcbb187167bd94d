"""Runs hierfl's commands as simulated processes, without what concerns only a real machine."""

from __future__ import annotations

import copy
import functools
import os
import socket
import sys
import time
import zlib
from collections.abc import Callable, Hashable
from contextlib import nullcontext
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import torch
import yaml

from hierfl import Data, Node
from hierfl.cli import roles
from hierfl.cloud.views.base import View
from hierfl.config import Config
from hierfl.config.yaml_dialect import TopologyDumper, TopologyLoader
from hierfl.learning.training.tasks import Classification
from hierfl.link import link_pb2
from tests.simulator.system import SYSTEM


class TinyTask(Classification):
    """Sixteen samples with six features at each node."""

    def load(self, node: Node) -> Data:
        inputs, labels = _make_samples(node.name)
        return Data((inputs[:12], labels[:12]), (inputs[12:], labels[12:]))


class TinySharedTask(Classification):
    """The same samples at all nodes."""

    def load(self, node: Node) -> Data:
        inputs, labels = _make_samples("all", 48)
        return Data((inputs[:40], labels[:40]), (inputs[40:], labels[40:]))


@functools.cache
def _make_samples(name: str, count: int = 16) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(zlib.crc32(name.encode()))
    return torch.randn(count, 6, generator=generator), torch.arange(count) % 2


def stay_at_edge(*, last: str, **_: object) -> str:
    """A hook for `mobility`, with which devices call all of their edges."""
    return last


def run_command(role: str, name: str, topology: Path, folder: Path, stays: bool) -> None:
    """Run `hierfl cloud`, `edge` or `device`, with `folder` as --out or --state."""
    if role == "cloud":
        roles.cloud(topology, out=folder, stay=stays)
    elif role == "device":
        roles.device(topology, [name], state=folder)
    else:
        roles.edge(topology, name, state=folder, stay=stays)


class _NoConsole(View):
    def handle(self, event: object) -> None:
        """The timeline has the log instead."""


def replace_attribute(reference: str, value: Any) -> None:
    """Replace what "module.name" or "module.Class.name" refers to; it must exist."""
    owner, _, name = reference.rpartition(".")
    getattr(resolve_name(owner), name)
    setattr(resolve_name(owner), name, value)


def cache_pure_functions() -> None:
    """Let the nodes share results that all of them compute alike, and that take half the time."""

    def describe_data(config: Config, name: str = "cloud", *_: object) -> Hashable:
        return id(config), name  # the result has a task, which keeps the configuration

    get_tree = _memoize(Config.tree.fget, lambda config: (id(config.edges), id(config.cloud)))
    Config.tree = property(get_tree)
    _cache("config.digest.shared_config_values", id)
    _cache("config.digest.compute_config_digest", id)
    _cache("learning.training.node_data.load_node_data", describe_data)
    _cache("learning.training.setup.summarize_splits", lambda *_: "the one shared data set")


def use_libyaml() -> None:
    """Let C code read and write config.yaml; in Python, that takes a sixth of a schedule's time."""

    class Loader(yaml.CSafeLoader):
        yaml_implicit_resolvers = TopologyLoader.yaml_implicit_resolvers

    class Dumper(yaml.CSafeDumper):
        yaml_implicit_resolvers = TopologyDumper.yaml_implicit_resolvers

    parse = functools.lru_cache(8)(functools.partial(yaml.load, Loader=Loader))
    dump = yaml.dump
    yaml.safe_load = yaml.load = lambda text, **_: copy.deepcopy(parse(text))
    yaml.dump = lambda tree, **options: dump(tree, **{**options, "Dumper": Dumper})


def _memoize(function: Callable[..., Any], make_key: Callable[..., Hashable]) -> Callable[..., Any]:
    results = {}

    def memoized(*arguments: Any, **options: Any) -> Any:
        if (key := make_key(*arguments)) not in results:
            # With the arguments, so that their ids are not reused.
            results[key] = function(*arguments, **options), arguments
        return results[key][0]

    return memoized


def _cache(reference: str, make_key: Callable[..., Hashable]) -> None:
    """Let all modules that use a function get copies of its earlier results."""
    function = resolve_name(f"hierfl.{reference}")
    memoized = _memoize(function, make_key)

    def cached(*arguments: Any, **options: Any) -> Any:
        return copy.copy(memoized(*arguments, **options))

    for name, module in [*sys.modules.items()]:
        if name.startswith("hierfl.") and vars(module).get(function.__name__) is function:
            setattr(module, function.__name__, cached)


def detach_from_machine() -> None:
    """Turn off sockets, subprocesses, file locks, sensors, the console and the report."""

    def do_nothing(*arguments: object, **options: object) -> None:
        pass

    def refuse_socket(*arguments: object) -> None:
        raise AssertionError("a simulated node has used a real socket")

    def store_dated_config(config: Config, file: Path, *release: str) -> None:
        store_config(config, file, *release)
        os.utime(file, (time.time(), time.time()))  # `repeat` counts from this date

    store_config = resolve_name("hierfl.runs.folder._store_config")
    # As a part of hierfl, the tasks are not searched for imports and fingerprinted at each start.
    sys.modules["hierfl.simulated_tasks"] = sys.modules[__name__]
    for reference in (
        "cli.roles.setup_node_logging",
        "cli.roles.spawn_process_per_run",  # `Federation` starts the next process
        "cli.roles.configure_torch",
        "cli.run_context.configure_torch",
        "link.bind._find_bind_error",
        "link.listener.resolve_local_addresses",
        "link.connector.is_tls_server",
        "telemetry.costs.MachineSensors",
        "telemetry.costs.CostReporter.__enter__",
        "telemetry.costs.CostReporter.__exit__",
        "cloud.main.freeze_heap",
        "edge.main.freeze_heap",
        "edge.main.keep_freed_memory",
        "clients.main.freeze_heap",
    ):
        replace_attribute(f"hierfl.{reference}", do_nothing)
    load_config = functools.cache(functools.partial(roles.load_resolved_config, overrides=[]))
    for reference, value in {
        "cli.roles.load_resolved_config": lambda topology, sets: load_config(topology),
        "report.page.render_report": lambda runs: "",
        "telemetry.costs.CostReporter._read_sensors": lambda *arguments: link_pb2.Usage(),
        "runs.folder._store_config": store_dated_config,
        "runs.folder.hold_lock": lambda *arguments, **options: nullcontext(),
        # Its holder starts a thread, which would shift the random order in the first schedule only.
        "learning.runtime.first_call._acquire_file_lock": lambda *arguments, **options: False,
        "cloud.views.factory.open_console_view": lambda *arguments: _NoConsole(),
        "clients.pause.run_in_subprocess": lambda name, *args: resolve_name(name)(*args),
        "clients.adaptation.configure_torch": do_nothing,
        "edge.trained_model.run_in_subprocess": lambda name, *args: resolve_name(name)(*args),
    }.items():
        replace_attribute(f"hierfl.{reference}", value)
    time.process_time = lambda: 0.0  # replies carry it, and a seed must repeat their bytes
    os.getpid = lambda: getattr(SYSTEM.scheduler.process, "pid", 1)
    socket.socket.connect = socket.socket.bind = refuse_socket
    torch.set_num_threads(1)
