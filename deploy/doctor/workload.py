"""Checks of what nodes need here: data, processors, libraries, disk space and memory."""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Generator, Iterable, Iterator, Sequence
from importlib import import_module
from pathlib import Path

from hierfl.config import Config
from hierfl.deploy.doctor.finding import Finding, failed, failure, ok, warning
from hierfl.errors import ConfigError, HierflError, pip_install
from hierfl.learning.flat_model import FlatModel
from hierfl.learning.loaded import Loaded, known, load_data, share_out
from hierfl.learning.model_file import start_from
from hierfl.learning.processor import processor
from hierfl.learning.samples import nbytes
from hierfl.learning.setup import model_for
from hierfl.learning.sources import FORMS
from hierfl.learning.torch_settings import configure_torch
from hierfl.planning.describe import model_of
from hierfl.planning.memory import MB, model_memory, process_memory, state_size
from hierfl.planning.plan import make_plan
from hierfl.process.resources import available_memory
from hierfl.protocol.facts import merge
from hierfl.units import plural, size

KEPT = 3
"""Checkpoints that exist at the same time while one is being written."""

ASIDE = 16 * MB
"""Bytes of disk space for logs and results, in addition to checkpoints."""


def of(config: Config, nodes: Sequence[str]) -> Generator[Finding, None, str]:
    """Check what the nodes need here; return the fingerprint of their model.

    Args:
        config: the configuration.
        nodes: one node, the devices of one process, or those that `hierfl run` starts here.

    Returns:
        The fingerprint; "" if the nodes have no model.

    Raises:
        ConfigError: if there is no such model, or it does not fit the data or `start_from`.
    """
    configure_torch()
    known = config.tree.roles
    roles = {known[node] for node in nodes}
    free, held = available_memory(), None
    if roles != {"edge"}:
        found, held = data(config, nodes)
        yield found
        yield processors(config, [node for node in nodes if known[node] != "edge"])
    if "cloud" in roles:
        yield from exporters(config)
    chosen = model(config, held)
    if chosen is None or not nodes:
        return ""
    if config.start_from is not None and "cloud" in roles:
        start_from(chosen, config.start_from)
    name = nodes[0] if len(nodes) == 1 else f"{len(nodes)} nodes"
    folder = Path("runs") if "cloud" in roles else Path(".hierfl") / config.name
    plan = make_plan(config, chosen.layout, chosen.buffer_layout.d)
    checkpoints = sum(plan.sizes.whole + state_size(plan, known[node]) for node in nodes)
    yield disk(name, folder, ASIDE + KEPT * checkpoints)
    yield memory(name, memory_needed(config, nodes, chosen, held), free)
    return "" if roles == {"edge"} or config.data.is_own else chosen.fingerprint()


def processors(config: Config, nodes: Iterable[str]) -> Finding:
    """Check that this machine has the processors with which nodes are to compute."""
    try:
        found = {str(processor(config, node)) for node in nodes}
    except ConfigError as error:
        return failed("processor", error)
    return ok("processor", ", ".join(sorted(found)))


def exporters(config: Config) -> Iterator[Finding]:
    """Check that the libraries of the cloud's exporters are installed."""
    for key, value in config.metrics:
        if value:
            try:
                import_module(f"hierfl.cloud.exporters.{key}")
            except ModuleNotFoundError as error:
                remedy = pip_install(f"hierfl[{key}]")
                yield failure(f"metrics.{key}", f"{error.name} is not installed.", remedy)


def data(config: Config, nodes: Collection[str]) -> tuple[Finding, Loaded | None]:
    """Check that the data are on this machine, that they match, and that each device has samples.

    Args:
        config: the configuration.
        nodes: devices, and the cloud, which needs a data set that all share for evaluation.
    """
    what = f"data {config.data_name}"
    devices = [node for node in nodes if config.tree.roles[node] == "device"]
    try:
        text, held = (_own_data if config.data.is_own else _shared_data)(config, devices)
    except HierflError as error:
        return failed(what, error), None
    return ok(what, text), held


def _shared_data(config: Config, devices: Sequence[str]) -> tuple[str, Loaded | None]:
    held = load_data(config)
    shares = share_out(config, held)
    sizes = {node: len(shares[node]) for node in devices if node in shares}
    text = f"{plural(len(held.held()), 'sample')} for training, "
    text += f"{len(held.test or ()):,} for evaluation"
    if len(sizes) == 1:
        text += f"; {min(sizes.values()):,} for {min(sizes)}"
    elif sizes:
        text += f"; at least {min(sizes.values()):,} for each of {len(sizes)} devices"
    return text, held


def _own_data(config: Config, devices: Sequence[str]) -> tuple[str, Loaded | None]:
    if not devices:
        return "the cloud needs none", None
    held = {node: load_data(config, node) for node in devices}
    merge({node: known(one) for node, one in held.items()})
    samples = sum(len(one.held()) for one in held.values())
    where = devices[0] if len(devices) == 1 else f"{len(devices)} devices"
    return f"{plural(samples, 'sample')} of {where}", held[devices[0]]


def model(config: Config, held: Loaded | None) -> FlatModel | None:
    """Return the configuration's model; None if it cannot be built without the data.

    Raises:
        ConfigError: if there is no such model, or it does not fit the data.
    """
    if held is not None:
        return model_for(config, held.task, known(held))
    return model_of(config) if config.data.dataset.name in FORMS else None


def disk(node: str, folder: Path, needed: int) -> Finding:
    """Check that a node's files fit into a folder, which need not exist yet."""
    what = f"disk of {node}"
    place = next(above for above in (folder, *folder.absolute().parents) if above.exists())
    free = shutil.disk_usage(place).free
    if not os.access(place, os.W_OK):  # which is also so if the whole disk is read-only
        return failure(what, f"{place} cannot be written to.", "Start the node in another folder.")
    text = f"{size(free)} free for {folder}, {size(needed)} needed"
    if free < needed:
        return failure(what, f"{text}.", "Free some space, or start the node in another folder.")
    if free < 4 * needed:
        return warning(
            what, f"{text}, which is close.", "Free some space, for example by deleting old runs."
        )
    return ok(what, text)


def memory(node: str, needed: int, available: tuple[int, int]) -> Finding:
    """Check that the process of a node, or of all nodes here, fits into memory.

    Args:
        node: its name.
        needed: bytes that it needs.
        available: bytes of memory and of swap.
    """
    what = f"memory of {node}"
    ram, swap = available
    text = f"{size(ram)} available, {size(needed)} needed"
    if ram >= needed:
        return ok(what, text)
    if ram + swap >= needed:
        return warning(what, f"{text}; the rest will be swapped, which is slow.",
                       "Close other programs, or use zram.")  # fmt: skip
    return failure(
        what,
        f"{text}; the kernel would kill it.",
        "Close other programs, add swap, or use a smaller model, data set or batch.",
    )


def memory_needed(
    config: Config, nodes: Sequence[str], model: FlatModel, held: Loaded | None
) -> int:
    """Return the bytes of memory of one process, or of several forked ones."""
    roles = config.tree.roles
    process_of = {device: name for name, devices in config.hosts.items() for device in devices}
    processes = {process_of.get(node, node): roles[node] for node in nodes}
    forked = len(processes) > 1
    base = sum(process_memory(role, forked) for role in processes.values())
    plan, children = make_plan(config, model.layout, model.buffer_layout.d), config.tree.children
    models = sum(
        model_memory(plan, roles[node], len(children.get(node, ())) or 1) for node in nodes
    )
    data = 0 if held is None else _data_needed(config, nodes, [*processes.values()], held)
    return base + models + data


def _data_needed(
    config: Config, nodes: Sequence[str], processes: Sequence[str], held: Loaded
) -> int:
    """Return the bytes of the nodes' data, given the roles of their processes.

    Each process loads a data set that all share; then each of its devices copies its part.
    """
    whole = sum(nbytes(samples) for samples in (held.train, held.test) if samples is not None)
    devices = [node for node in nodes if config.tree.roles[node] == "device"]
    if config.data.is_own:
        return whole * (len(devices) + processes.count("cloud"))
    loaded = len(processes) - processes.count("edge")
    return whole * loaded + whole * len(devices) // len(config.tree.devices)
