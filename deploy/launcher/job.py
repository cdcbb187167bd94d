"""Distributes a federation over the machines of a Slurm job, and finds its run after a requeue.

The machines share a file system. The cloud runs on the launcher's machine, so that the launcher can
show its output.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from ipaddress import ip_address
from itertools import accumulate
from pathlib import Path

from hierfl.config import CLOUD, Config, load_config
from hierfl.config.addresses import is_loopback, split_address
from hierfl.config.hosts import can_use_any_gpu, list_process_nodes, list_process_roles
from hierfl.config.kept_settings import restore_algorithm
from hierfl.deploy.launcher.supervisor import NodePlacement
from hierfl.errors import ConfigError, DataError, RunFailed
from hierfl.file_names import RunFiles
from hierfl.limits import MAX_OUTPUT_BYTES
from hierfl.migrate.job_markers import migrate_job_marker
from hierfl.process import slurm
from hierfl.process.core_shares import build_share_environment
from hierfl.process.manager import quote_log_lines
from hierfl.process.ports import PortReservations
from hierfl.process.program import PythonProgram
from hierfl.process.slurm import SlurmMachine
from hierfl.runs.folder import describe_config_changes, report_write_errors
from hierfl.units import format_count

JOB_MARKER_FILE = ".job"
"""The file in a run folder that identifies the Slurm job and configuration of the run."""

MAX_LISTED_DEVICES = 4
"""`format_placement` names up to this many devices of a machine, and else counts them."""


class MachineLostError(Exception):
    """Raised when a Slurm job has lost a machine, to restart the run on the remaining ones."""


def find_requeued_run(config: Config, out: Path | None) -> Path | None:
    """Return the run folder that this Slurm job used before it was requeued; None if none.

    Args:
        config: the configuration.
        out: the folder from the command line.
    """
    if slurm.is_requeued():
        for folder in [out] if out else sorted(Path("runs").glob(f"{config.name}-*")):
            if _is_own_run(config, folder):
                status = "is finished" if (folder / RunFiles.SUMMARY).exists() else "is resumed"
                print(f"job {slurm.get_job_id()} was requeued: {folder} {status}", file=sys.stderr)
                return folder
    return None


def _is_own_run(config: Config, folder: Path) -> bool:
    """Return whether this job has marked a run folder, and the run has these settings."""
    with suppress(OSError, ConfigError):
        job = migrate_job_marker((folder / JOB_MARKER_FILE).read_bytes()).strip()
        # One job may start several runs.
        return job == slurm.get_job_id().encode() and not describe_config_changes(
            restore_algorithm(config, folder), folder / RunFiles.CONFIG
        )
    return False


def write_job_marker(out: Path) -> None:
    """Mark a run folder for `find_requeued_run`; do nothing outside a Slurm job."""
    if slurm.get_job_id():
        with report_write_errors(out):
            (out / JOB_MARKER_FILE).write_bytes(f"{slurm.get_job_id()}\n".encode())


# -- who runs where --------------------------------------------------------------------------------


def assign_processes_to_machines(
    config: Config, machines: Sequence[SlurmMachine]
) -> tuple[dict[str, tuple[str, ...]], dict[str, SlurmMachine]]:
    """Decide which process of a federation runs on which machine of a Slurm job.

    Devices are distributed in the order of the topology, to each machine in proportion to its
    cores. If a machine gets more devices than it has cores, they share one process per core. An
    edge or region runs on the machine that has the largest number of its children. The topology's
    key `machines` overrides these choices.

    Returns:
        The topology's new `hosts` (process name -> its devices), and the machine of each process
        except the cloud's.

    Raises:
        ConfigError: if the job has fewer cores than there are device processes that cannot be
            merged, or the topology's `machines` names a machine that the job does not have.
    """
    _check_requested_machines_exist(config, machines)
    device_processes = _list_device_processes(config)
    can_merge_devices = not config.hosts and not config.app
    if not can_merge_devices:
        _check_enough_cores(config, machines, len(device_processes))

    machine_by_process = _assign_device_processes(config, machines, device_processes)
    machine_by_process |= _assign_parents(config, machines, machine_by_process)

    hosts = dict(config.hosts)
    for number, machine in enumerate(machines):
        devices = [name for name in device_processes if machine_by_process.get(name) == machine]
        if can_merge_devices and len(devices) > machine.cores:
            shared_processes = _group_devices_by_core(devices, number, machine.cores)
            hosts |= shared_processes
            machine_by_process |= dict.fromkeys(shared_processes, machine)
            for device in devices:
                del machine_by_process[device]
    return hosts, machine_by_process


def _check_requested_machines_exist(config: Config, machines: Sequence[SlurmMachine]) -> None:
    for name, number in config.machines.items():
        if number >= len(machines):
            raise ConfigError(
                f"machines.{name}",
                f"the job has machines 0 to {len(machines) - 1}, not {number}",
                "Choose one of these numbers, or request more machines: sbatch --nodes N.",
            )


def _check_enough_cores(config: Config, machines: Sequence[SlurmMachine], processes: int) -> None:
    """Raise ConfigError unless the job has a core for each of the device processes."""
    cores = sum(machine.cores for machine in machines)
    if processes > cores:
        subject = "the Flower app's nodes need" if config.app else "with these hosts, devices need"
        raise ConfigError(
            "",
            f"{subject} {processes} processes, but the job has {format_count(cores, 'core')}",
            f"Request one core per process: sbatch --ntasks {processes}.",
        )


def _list_device_processes(config: Config) -> list[str]:
    """Return the processes that run devices, in the topology's order of their first devices."""
    position = {device: index for index, device in enumerate(config.tree.devices)}
    processes = [name for name, role in list_process_roles(config).items() if role == "device"]
    return sorted(processes, key=lambda process: position[list_process_nodes(config, process)[0]])


def _assign_device_processes(
    config: Config, machines: Sequence[SlurmMachine], processes: Sequence[str]
) -> dict[str, SlurmMachine]:
    """Return the machine of each device process: the requested one, or one chosen by cores."""
    machine_by_process = {}
    unassigned = []
    for process in processes:
        requested = _find_requested_machine(config, process)
        if requested is None:
            unassigned.append(process)
        else:
            machine_by_process[process] = machines[requested]

    # Machines that the topology has asked for get further devices only if no other one is left.
    unused = [machine for machine in machines if machine not in machine_by_process.values()]
    candidates = unused or machines
    # With the cores of all candidates in a row, each process gets an equally long part of the
    # row, and runs on the machine that has the middle of this part.
    cumulative_cores = list(accumulate(machine.cores for machine in candidates))
    for index, process in enumerate(unassigned):
        middle = (index + 0.5) * cumulative_cores[-1] / len(unassigned)
        machine_by_process[process] = candidates[bisect_left(cumulative_cores, middle)]
    return machine_by_process


def _assign_parents(
    config: Config,
    machines: Sequence[SlurmMachine],
    machine_by_device_process: Mapping[str, SlurmMachine],
) -> dict[str, SlurmMachine]:
    """Return the machine of each edge and region.

    This is the machine that the topology requests, or else the machine with most of the parent's
    children.
    """
    machine_by_node = _map_nodes_to_machines(config, machine_by_device_process)
    machine_by_parent = {}
    # Bottom-up, because the machine of a region depends on the machines of its edges.
    for parent, children in reversed(list(config.tree.children.items())):
        if parent == CLOUD or parent in config.tree.later:
            continue
        requested = _find_requested_machine(config, parent)
        if requested is None:
            counts = Counter(machine_by_node[name] for name in children if name in machine_by_node)
            machine, _ = counts.most_common(1)[0]
        else:
            machine = machines[requested]
        machine_by_node[parent] = machine
        machine_by_parent[parent] = machine
    return machine_by_parent


def _group_devices_by_core(
    devices: Sequence[str], machine_number: int, cores: int
) -> dict[str, tuple[str, ...]]:
    """Split a machine's devices evenly into one process per core; return entries for `hosts`."""
    hosts = {}
    for core in range(cores):
        start = len(devices) * core // cores
        end = len(devices) * (core + 1) // cores
        hosts[f"machine-{machine_number}-core-{core}"] = tuple(devices[start:end])
    return hosts


def _map_nodes_to_machines(
    config: Config, machine_by_process: Mapping[str, SlurmMachine]
) -> dict[str, SlurmMachine]:
    """Return the machine of each node that runs in one of the given processes."""
    return {
        node: machine
        for process, machine in machine_by_process.items()
        for node in list_process_nodes(config, process)
    }


def _find_requested_machine(config: Config, process: str) -> int | None:
    """Return the topology's machine number for a process, its devices or their ancestors."""
    names = [process, *list_process_nodes(config, process)]
    while names[-1] != CLOUD:
        names.append(config.tree.parent_of(names[-1]))
    return next((config.machines[name] for name in names if name in config.machines), None)


def format_placement(
    config: Config, machine_by_process: Mapping[str, SlurmMachine], machines: Sequence[SlurmMachine]
) -> str:
    """Return one line that lists the nodes on each machine of the Slurm job."""
    home = slurm.get_machine_name() or socket.gethostname()
    nodes: dict[str, list[str]] = {home: [CLOUD]}
    machine_by_node = _map_nodes_to_machines(config, machine_by_process)
    for machine in machines:
        local_nodes = [name for name in config.tree.roles if machine_by_node.get(name) == machine]
        devices = [name for name in local_nodes if name not in config.tree.children]
        if len(devices) > MAX_LISTED_DEVICES:
            local_nodes[-len(devices) :] = [
                f"{len(devices)} devices ({devices[0]} to {devices[-1]})"
            ]
        nodes.setdefault(machine.name, []).extend(local_nodes)
    placements = (f"{name}: {', '.join(names) or 'nothing'}" for name, names in nodes.items())
    return f"job {slurm.get_job_id()} runs on {'; '.join(placements)}"


# -- addresses, ports and certificates -------------------------------------------------------------


@contextmanager
def place_on_job_machines(
    config: Config, out: Path, machines: Sequence[SlurmMachine]
) -> Iterator[NodePlacement]:
    """Yield the placement of a run's nodes in a Slurm job, with ports and temporary certificates.

    Args:
        config: the federation's configuration, as it is stored in `out`.
        out: the run folder.
        machines: the machines of the job.

    Raises:
        ConfigError: if the topology does not fit the job, or another run uses the job.
        HierflError: if data are missing, or a machine cannot start hierfl in the run folder.
    """
    from hierfl.tls.authority import make_certificates

    _refuse_fixed_addresses(config)
    _refuse_missing_data(config)
    hosts, machine_by_process = assign_processes_to_machines(config, machines)
    key_of = config.tree.key_of
    with ExitStack() as stack:
        stack.enter_context(_lock_job())
        ips = _resolve_machine_ips(machines)
        local_ports = stack.enter_context(PortReservations())
        addresses = {CLOUD: local_ports.reserve_port("cloud.address", f"{ips['']}:0")}
        parents = {
            machine: [
                name for name in config.tree.children if machine_by_process.get(name) == machine
            ]
            for machine in machines
        }
        # All holders are started before any is read, so that they start in parallel.
        holders = [
            stack.enter_context(
                _start_port_holder(machine, out, [f"{ips[machine.name]}:0"] * len(names))
            )
            for machine, names in parents.items()
        ]
        for (machine, names), holder in zip(parents.items(), holders, strict=True):
            addresses |= zip(names, _read_reserved_addresses(machine, holder), strict=True)
        with report_write_errors(out):
            certs = Path(
                stack.enter_context(tempfile.TemporaryDirectory(prefix=".certs-", dir=out))
            )
        overrides = [
            *(f"{key_of(name)}.address={json.dumps(at)}" for name, at in addresses.items()),
            f"security.certs={json.dumps(str(certs.absolute()), ensure_ascii=False)}",
            *([f"hosts={json.dumps(hosts)}"] if hosts != config.hosts else []),
        ]
        placed = load_config(out / RunFiles.CONFIG, overrides)
        make_certificates(placed, certs)
        (certs / "ca.key").unlink()  # nobody needs to issue further certificates
        print(format_placement(placed, machine_by_process, machines), file=sys.stderr, flush=True)
        check = partial(_check_no_machine_lost, config, machines)
        yield NodePlacement(
            placed,
            overrides,
            launch_prefixes=_build_launch_prefixes(placed, machine_by_process),
            check=check,
            process_environments=_build_share_environments(placed, machine_by_process),
        )


def _check_no_machine_lost(config: Config, machines: Sequence[SlurmMachine]) -> None:
    """Raise if the job has lost a machine.

    An edge cannot be restarted elsewhere, at another address, so all nodes are placed anew.
    """
    if lost := {*machines} - {*slurm.list_job_machines()}:
        if config.restart != "never":
            raise MachineLostError
        lost_names = ", ".join(sorted(machine.name for machine in lost))
        raise RunFailed(
            f"job {slurm.get_job_id()} has lost {lost_names}",
            "Remove `restart: never` to let a run continue on the remaining machines.",
        )


def _build_launch_prefixes(
    config: Config, machine_by_process: Mapping[str, SlurmMachine]
) -> dict[str, list[str]]:
    """Return the command prefix of each process; device processes get GPUs round-robin."""
    prefixes = {}
    for machine in dict.fromkeys(machine_by_process.values()):
        processes = [name for name in machine_by_process if machine_by_process[name] == machine]
        gpu_by_process = assign_gpus(config, processes)
        for name in processes:
            prefixes[name] = machine.build_command_prefix(gpu_by_process.get(name))
    return prefixes


def _build_share_environments(
    config: Config, machine_by_process: Mapping[str, SlurmMachine]
) -> dict[str, dict[str, str]]:
    """Tell the cloud and each device process how many device processes share its machine."""
    machine_names = {name: machine_by_process[name].name for name in _list_device_processes(config)}
    counts = Counter(machine_names.values())
    machine_names[CLOUD] = slurm.get_machine_name()
    return {name: build_share_environment(counts[place]) for name, place in machine_names.items()}


def assign_gpus(config: Config, processes: Iterable[str]) -> dict[str, int]:
    """Number the device processes of one machine, so that they take its GPUs in turn.

    Processes with `device: auto` or `cuda` come first, so that processes on the CPU do not make
    them skip a GPU. Processes on the CPU get a GPU too, since users' code may choose a GPU itself.
    Parents, and processes that name their GPU (`cuda:1`), are left out.
    """
    nodes_by_process = {
        name: list_process_nodes(config, name)
        for name in processes
        if name not in config.tree.children
    }
    candidates = [
        name for name, nodes in nodes_by_process.items() if can_use_any_gpu(config, nodes)
    ]
    candidates.sort(
        key=lambda name: all(config.processor_of(node) == "cpu" for node in nodes_by_process[name])
    )
    return {name: index for index, name in enumerate(candidates)}


def _refuse_fixed_addresses(config: Config) -> None:
    for key, address in config.addresses().items():
        if not is_loopback(host := split_address(address)[0]) and host not in ("0.0.0.0", "::"):
            raise ConfigError(
                key,
                f"is {address}, but the machines of job {slurm.get_job_id()} are chosen by Slurm",
                "Remove the addresses from the topology: hierfl assigns them for each run.\n"
                f"{slurm.SINGLE_MACHINE_HINT}",
            )


def _refuse_missing_data(config: Config) -> None:
    """Raise DataError if the data set is not downloaded; compute nodes rarely have internet."""
    from hierfl.learning.runtime.dataset_sources import DATASET_SOURCES, find_dataset_folder

    source = DATASET_SOURCES.get(config.data.dataset.name or "")
    if (
        source
        and not config.app
        and not find_dataset_folder(source, config.data_root(config.tree.devices[0]))
    ):
        raise DataError(
            f"the data set {source.name} is missing on the machines of job {slurm.get_job_id()}",
            f"On the login machine, run: hierfl data get {source.name}",
        )


@contextmanager
def _lock_job() -> Iterator[None]:
    """Lock the job against other runs with an abstract socket, which is freed even on a crash."""
    if sys.platform == "win32":
        raise ConfigError("", "a Slurm job needs Linux", slurm.SINGLE_MACHINE_HINT)
    with socket.socket(socket.AF_UNIX) as name:
        try:
            name.bind(f"\0hierfl-{os.getuid()}-job-{slurm.get_job_id()}")
        except OSError:
            raise ConfigError(
                "",
                f"another run of hierfl uses the machines of job {slurm.get_job_id()}",
                "Start the runs one after the other, or in separate jobs. To share one job among "
                "several runs, use `hierfl sweep`.",
            ) from None
        yield


def _resolve_machine_ips(machines: Sequence[SlurmMachine]) -> dict[str, str]:
    """Return each machine's IP address as the others see it, by name; "" is this machine.

    This machine's own name may resolve to a loopback address here. In that case, the source address
    of the route to another machine is used.
    """
    found = {}
    for machine in machines:
        try:
            found[machine.name] = str(socket.getaddrinfo(machine.host, 1)[0][4][0])
        except OSError as error:
            raise RunFailed(
                f"{machine.host}, a machine of the job, has no address: {error}"
            ) from None
    local_name = slurm.get_machine_name()
    other = ip_address(next((ip for name, ip in found.items() if name != local_name), "127.0.0.1"))
    if local_name not in found or is_loopback(found[local_name]) != other.is_loopback:
        family = socket.AF_INET6 if other.version == 6 else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((str(other), 1))  # nothing is sent
            found[local_name] = probe.getsockname()[0]
    return {
        name: f"[{ip}]" if ":" in ip else ip
        for name, ip in {**found, "": found[local_name]}.items()
    }


def _start_port_holder(machine: SlurmMachine, out: Path, addresses: Sequence[str]) -> PythonProgram:
    """Start a program on a machine that reserves a port per address for as long as it runs."""
    arguments = ["-m", "hierfl.process.ports", str(out.absolute()), *addresses]
    return PythonProgram(
        arguments, os.environ, (subprocess.PIPE, subprocess.PIPE), machine.build_command_prefix()
    )


def _read_reserved_addresses(machine: SlurmMachine, program: PythonProgram) -> list[str]:
    assert program.stdout is not None and program.stderr is not None
    if line := program.stdout.readline(MAX_OUTPUT_BYTES):
        return line.decode().split()
    errors = program.stderr.read(MAX_OUTPUT_BYTES)
    raise RunFailed(
        f"hierfl cannot start on {machine.name}:\n{quote_log_lines(errors[-1000:])}",
        "This Python environment and the run folder must exist under the same paths on all "
        "machines of the job.",
    )
