"""Checks of what nodes need on this machine: data, compute devices, libraries, disk, memory."""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Generator, Iterable, Iterator, Sequence
from importlib import import_module
from pathlib import Path

from hierfl.config import Config
from hierfl.datastats.facts import merge_facts
from hierfl.deploy.doctor.finding import (
    DoctorFinding,
    make_failure,
    make_failure_from_error,
    make_ok,
    make_warning,
)
from hierfl.deploy.doctor.machine import locate_state_folder
from hierfl.errors import HierflError, format_pip_command
from hierfl.learning.data.samples import count_sample_bytes
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.models.weights_file import load_weights
from hierfl.learning.runtime.compute_device import (
    GPU_REMEDY,
    explain_cpu_fallback,
    select_compute_device,
)
from hierfl.learning.runtime.dataset_sources import BUILTIN_DATASET_FACTS
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.learning.training.node_data import (
    NodeData,
    load_node_data,
    partition_node_data,
    require_facts,
)
from hierfl.learning.training.setup import build_flat_model
from hierfl.learning.training.warm_start import WarmStart
from hierfl.planning.plan import make_plan
from hierfl.preflight.describe import build_configured_model
from hierfl.preflight.memory import (
    BYTES_PER_MIB,
    estimate_model_memory,
    estimate_process_memory,
    measure_state_bytes,
)
from hierfl.process.resources import read_available_memory
from hierfl.units import format_bytes, format_count

MAX_CHECKPOINTS_ON_DISK = 3
"""Checkpoints that exist at the same time while one is being written."""

LOGS_AND_RESULTS_BYTES = 16 * BYTES_PER_MIB
"""Bytes of disk space for logs and results, in addition to checkpoints."""


def check_workload(config: Config, nodes: Sequence[str]) -> Generator[DoctorFinding, None, str]:
    """Check data, compute devices, exporters, disk space and memory for nodes on this machine.

    Args:
        config: the configuration.
        nodes: one node, the devices of one process, or the nodes that `hierfl run` starts here.

    Returns:
        The fingerprint of the nodes' model; "" if the nodes have no model.

    Raises:
        ConfigError: if there is no such model, or it does not fit the data or `load_weights`.
    """
    configure_torch()
    role_by_node = config.tree.roles
    roles = {role_by_node[node] for node in nodes}
    # Read before the data and the model are loaded, which take memory in this process.
    free = read_available_memory()
    node_data = None
    if roles != {"edge"}:
        found, node_data = check_data(config, nodes)
        yield found
        yield check_compute_devices(
            config, [node for node in nodes if role_by_node[node] != "edge"]
        )
    if "cloud" in roles:
        yield from check_exporters(config)
    flat_model = try_build_model(config, node_data)
    if flat_model is None or not nodes:
        return ""
    if config.start_from is not None and "cloud" in roles:
        if node_data is None:
            load_weights(flat_model, config.start_from)
        else:
            WarmStart(config, node_data.task, build_flat_model).load_into(
                flat_model, config.start_from
            )
    name = nodes[0] if len(nodes) == 1 else f"{len(nodes)} nodes"
    folder = locate_state_folder(config, roles)
    plan = make_plan(config, flat_model.layout, flat_model.buffer_layout.d)
    checkpoints = sum(
        plan.sizes.whole_model + measure_state_bytes(plan, role_by_node[node]) for node in nodes
    )
    yield check_disk_space(
        name, folder, LOGS_AND_RESULTS_BYTES + MAX_CHECKPOINTS_ON_DISK * checkpoints
    )
    yield check_memory(name, estimate_memory_bytes(config, nodes, flat_model, node_data), free)
    depends_on_cloud = config.data.is_own or (node_data is not None and node_data.shared_classes)
    return "" if roles == {"edge"} or depends_on_cloud else flat_model.fingerprint()


def check_compute_devices(config: Config, nodes: Iterable[str]) -> DoctorFinding:
    """Check that PyTorch can use the compute devices (CPU, GPU) that the nodes ask for."""
    found = set()
    fallback_reason = ""
    for node in nodes:
        if reason := explain_cpu_fallback(config, node):
            fallback_reason = reason
            continue
        try:
            found.add(str(select_compute_device(config, node)))
        except HierflError as error:
            return make_failure_from_error("compute device", error)
    if fallback_reason:
        return make_warning("compute device", f"{fallback_reason}.", GPU_REMEDY)
    return make_ok("compute device", ", ".join(sorted(found)))


def check_exporters(config: Config) -> Iterator[DoctorFinding]:
    """Check that the libraries of the cloud's exporters are installed."""
    for key, value in config.metrics:
        if value:
            try:
                import_module(f"hierfl.cloud.exporters.{key}")
            except ModuleNotFoundError as error:
                remedy = format_pip_command(f"hierfl[{key}]")
                yield make_failure(f"metrics.{key}", f"{error.name} is not installed.", remedy)


def check_data(config: Config, nodes: Collection[str]) -> tuple[DoctorFinding, NodeData | None]:
    """Check that the data are on this machine and consistent, and that each device has samples.

    Args:
        config: the configuration.
        nodes: devices, and the cloud, which evaluates if all nodes share one data set.
    """
    subject = f"data {config.data_name}"
    devices = [node for node in nodes if config.tree.roles[node] == "device"]
    try:
        load = _load_per_device_data if config.data.is_own else _load_shared_data
        text, node_data = load(config, devices)
    except HierflError as error:
        return make_failure_from_error(subject, error), None
    return make_ok(subject, text), node_data


def _load_shared_data(config: Config, devices: Sequence[str]) -> tuple[str, NodeData | None]:
    node_data = load_node_data(config)
    shares = partition_node_data(config, node_data)
    sizes = {node: len(shares[node]) for node in devices if node in shares}
    text = f"{format_count(len(node_data.require_train_samples()), 'sample')} for training, "
    text += f"{len(node_data.test or ()):,} for evaluation"
    if len(sizes) == 1:
        text += f"; {min(sizes.values()):,} for {min(sizes)}"
    elif sizes:
        text += f"; at least {min(sizes.values()):,} for each of {len(sizes)} devices"
    return text, node_data


def _load_per_device_data(config: Config, devices: Sequence[str]) -> tuple[str, NodeData | None]:
    if not devices:
        return "the cloud needs none", None
    data_by_node = {node: load_node_data(config, node) for node in devices}
    # Called for its error: it raises if the data of the devices do not fit together.
    merge_facts({node: require_facts(data) for node, data in data_by_node.items()})
    samples = sum(len(data.require_train_samples()) for data in data_by_node.values())
    where = devices[0] if len(devices) == 1 else f"{len(devices)} devices"
    return f"{format_count(samples, 'sample')} of {where}", data_by_node[devices[0]]


def try_build_model(config: Config, node_data: NodeData | None) -> FlatModel | None:
    """Return the configuration's model; None if it cannot be built without the data.

    Raises:
        ConfigError: if there is no such model, or it does not fit the data.
    """
    if node_data is not None:
        return build_flat_model(config, node_data.task, require_facts(node_data))
    return (
        build_configured_model(config)
        if config.data.dataset.name in BUILTIN_DATASET_FACTS
        else None
    )


def check_disk_space(node: str, folder: Path, needed: int) -> DoctorFinding:
    """Check that a folder, which need not exist yet, is writable and has `needed` bytes free."""
    subject = f"disk of {node}"
    existing_folder = next(
        above for above in (folder, *folder.absolute().parents) if above.exists()
    )
    free = shutil.disk_usage(existing_folder).free
    if not os.access(existing_folder, os.W_OK):  # also true of a read-only file system
        return make_failure(
            subject, f"{existing_folder} cannot be written to.", "Start the node in another folder."
        )
    text = f"{format_bytes(free)} free for {folder}, {format_bytes(needed)} needed"
    if free < needed:
        return make_failure(
            subject, f"{text}.", "Free some space, or start the node in another folder."
        )
    if free < 4 * needed:
        return make_warning(
            subject,
            f"{text}, which leaves little to spare.",
            "Free some space, for example by deleting old runs.",
        )
    return make_ok(subject, text)


def check_memory(node: str, needed: int, available: tuple[int, int]) -> DoctorFinding:
    """Check that the process of a node, or of all nodes here, fits into memory.

    Args:
        node: the node's name, or a label for several nodes.
        needed: the bytes of memory that are needed.
        available: the available bytes of RAM and of swap.
    """
    subject = f"memory of {node}"
    ram, swap = available
    text = f"{format_bytes(ram)} available, {format_bytes(needed)} needed"
    if ram >= needed:
        return make_ok(subject, text)
    if ram + swap >= needed:
        return make_warning(
            subject,
            f"{text}; the rest will be swapped, which is slow.",
            "Close other programs, or use zram.",
        )
    return make_failure(
        subject,
        f"{text}; the kernel would kill the node.",
        "Close other programs, add swap, or use a smaller model, data set or batch.",
    )


def estimate_memory_bytes(
    config: Config, nodes: Sequence[str], model: FlatModel, node_data: NodeData | None
) -> int:
    """Estimate the bytes of memory that the nodes' processes need, with models and data."""
    roles = config.tree.roles
    process_of = {device: name for name, devices in config.hosts.items() for device in devices}
    processes = {process_of.get(node, node): roles[node] for node in nodes}
    forked = len(processes) > 1
    base = sum(estimate_process_memory(role, forked) for role in processes.values())
    plan = make_plan(config, model.layout, model.buffer_layout.d)
    children = config.tree.children
    models = sum(
        estimate_model_memory(plan, roles[node], len(children.get(node, ())) or 1) for node in nodes
    )
    data = (
        0
        if node_data is None
        else _estimate_data_bytes(config, nodes, [*processes.values()], node_data)
    )
    return base + models + data


def _estimate_data_bytes(
    config: Config, nodes: Sequence[str], processes: Sequence[str], node_data: NodeData
) -> int:
    """Return the bytes of the nodes' data, given the roles of their processes.

    A shared data set is loaded once per process, and each device copies its own partition.
    """
    whole = sum(
        count_sample_bytes(samples)
        for samples in (node_data.train, node_data.test)
        if samples is not None
    )
    devices = [node for node in nodes if config.tree.roles[node] == "device"]
    if config.data.is_own:
        return whole * (len(devices) + processes.count("cloud"))
    loaded = len(processes) - processes.count("edge")
    return whole * loaded + whole * len(devices) // len(config.tree.devices)
