"""Runs a whole federation on this machine or in a Slurm job, one supervised process per node."""

from __future__ import annotations

import json
import secrets
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from math import inf
from pathlib import Path

from hierfl.cloud.views.base import View
from hierfl.cloud.views.relay import receive_events
from hierfl.config import CLOUD, Config
from hierfl.config.boards import list_boards, list_gateway_addresses
from hierfl.config.conflicts import check_conflicts
from hierfl.config.features import RunMode
from hierfl.config.hosts import list_process_nodes, list_process_roles
from hierfl.deploy.launcher.dead_nodes import mark_dead_nodes, record_death_events
from hierfl.deploy.launcher.job import (
    MachineLostError,
    assign_gpus,
    place_on_job_machines,
    write_job_marker,
)
from hierfl.deploy.launcher.supervisor import MAX_NODE_RESTARTS, NodePlacement, ProcessSupervisor
from hierfl.errors import RunFailed
from hierfl.file_names import RunFiles
from hierfl.membership.policy import can_fail_over, can_run_without
from hierfl.process import slurm
from hierfl.process.core_shares import build_share_environment
from hierfl.process.manager import ProcessManager, ProcessSpec
from hierfl.process.ports import PortReservations
from hierfl.process.program import RUN_SECRET_VARIABLE, run_in_subprocess
from hierfl.process.resources import count_usable_cores, read_available_memory
from hierfl.quoting import format_path_argument
from hierfl.runs.code_folder import build_code_environment
from hierfl.runs.outcome import FailureCause, RunOutcome
from hierfl.units import join_names

DEVICE_PROCESS_BYTES = 60 << 20
"""Bytes of a forked device process with a small model; a device in a shared process takes 2 MB."""

UNFORKED_DEVICE_PROCESS_BYTES = 283 << 20
"""Bytes of a device process without the fork server, where each process imports PyTorch itself."""

CommandBuilder = Callable[[str, str, Sequence[str]], Sequence[str]]

PlacementFactory = Callable[[Config, Path], AbstractContextManager[NodePlacement]]
"""A function (config, run folder) -> a context manager that yields the nodes' placement."""

_MAX_RESTARTS_BY_POLICY = {"never": 0, "on-failure": MAX_NODE_RESTARTS, "always": inf}


def run_local(
    config: Config,
    *,
    out: Path,
    processes: ProcessManager | None = None,
    build: CommandBuilder | None = None,
    view: View | None = None,
    quiet: bool = False,
    place: PlacementFactory | None = None,
) -> None:
    """Run every node of `config` as a process until the cloud has finished.

    The nodes run on this machine, or within a batch job on all of its machines. The nodes read
    `out/config.yaml`, which must exist, and log to `out/logs/NAME.log`. The cloud inherits this
    process's standard output. Devices share processes if a process for each would not fit into
    memory. All nodes are stopped when the run ends, also if it ends with an exception or this
    process is killed.

    Args:
        config: the federation; addresses with port 0 get a free port.
        out: the run folder.
        processes: starts the nodes; None: a new instance for this call.
        build: (role, name, `--set` arguments with the addresses) -> a node's arguments after
            `python -P`; the default is `build_node_command`.
        view: receives the events, in another thread; None: events are ignored. A `RunState` also
            learns how processes have died.
        quiet: whether the cloud's standard output goes to its log, too.
        place: prepares another placement of the nodes, such as a testbed; None: this machine or
            job.

    Raises:
        ConfigError: an address with port 0 cannot be bound on this machine.
        HierflError: a node failed.
    """

    def build_commands(placement: NodePlacement, events: str) -> Iterator[ProcessSpec]:
        sets = [part for text in placement.overrides for part in ("--set", text)]
        environment = {**placement.environment, RUN_SECRET_VARIABLE: secrets.token_hex(16)}
        roles = list_process_roles(placement.config)
        environment |= build_code_environment(config, out)
        environment |= build_share_environment([*roles.values()].count("device"))
        for name, role in roles.items():
            arguments = (build or partial(build_node_command, out=out))(role, name, sets)
            yield ProcessSpec(
                role,
                name,
                [*arguments, *(["--events", events] if events and role == "cloud" else [])],
                out / RunFiles.LOGS / f"{name}.log",
                inherited_streams=(1,) if role == "cloud" and not quiet else (),
                namespace=placement.namespaces.get(name, ""),
                environment={**environment, **placement.process_environments.get(name, {})},
                remote_prefix=placement.launch_prefixes.get(name, ()),
            )

    def is_new(name: str) -> bool:
        return _read_write_time(out / name) not in (0, earlier_times[name])

    def can_go_on(placed: Config, dead: Collection[str]) -> bool:
        # Once the final model is written, only the comparison of `adapt` is left to do.
        is_adapting = config.adapt is not None and is_new(RunFiles.WEIGHTS)
        return (is_adapting and CLOUD not in dead) or _can_continue_without(placed, dead)

    def report_death(placed: Config, process: str, text: str, is_final: bool) -> None:
        names = list_process_nodes(placed, process)
        record_death_events(out, names, text)
        if is_final:
            ends.update(dict.fromkeys(names, text))
        show_death(names, text, is_final)

    def show_death(names: Sequence[str], text: str, is_final: bool) -> None:
        # Importing `RunState` would import gRPC, without which the launcher starts faster.
        if record_death := getattr(view, "record_death", None):
            record_death(names, text, is_final)

    ends: dict[str, str] = {}  # how the nodes have ended that stay dead
    earlier_times = {  # a finished run can be extended
        name: _read_write_time(out / name) for name in (RunFiles.WEIGHTS, RunFiles.SUMMARY)
    }
    write_job_marker(out)
    with slurm.requeue_at_time_limit():
        # Repeats only if a Slurm job has lost a machine: all nodes are then placed anew.
        while True:
            ends.clear()
            with (
                suppress(MachineLostError),
                (place or _place_nodes)(config, out) as placement,
                receive_events(view) if view else nullcontext("") as events,
                nullcontext(processes) if processes else ProcessManager() as started,
            ):
                supervisor = ProcessSupervisor(
                    started,
                    max_restarts=_MAX_RESTARTS_BY_POLICY[config.restart],
                    check=placement.check,
                    can_go_on=partial(can_go_on, placement.config),
                    can_survive_kill=partial(_can_fail_over, placement.config),
                    report_death=partial(report_death, placement.config),
                    is_over=partial(is_new, RunFiles.SUMMARY),
                    report_stop=getattr(view, "stop_clock", lambda: None),
                )
                try:
                    supervisor.run([*build_commands(placement, events)])
                except RunFailed:
                    failure = RunOutcome(out, None).failure
                    mark_dead_nodes(out, ends)
                    if failure is None or not failure.node:
                        raise
                    # The cloud has only passed on the error of a node, whose process lived on.
                    show_death([failure.node], "has failed", True)
                    raise _make_node_error(placement.config, out, failure) from None
                if warning := describe_cut_short(placement.config, out, supervisor.cut_short):
                    print(f"warning: {warning}", file=sys.stderr, flush=True)
                return


def check_run_fits(folder: Path, overrides: Sequence[str] = ()) -> None:
    """Raise a HierflError if the present code and data do not fit the run in a folder.

    Another process builds the model, since the launcher would keep PyTorch's memory for good.
    """
    run_in_subprocess("hierfl.cloud.stored_run:check_stored_run", folder, overrides)


def describe_cut_short(config: Config, out: Path, processes: Collection[str]) -> str:
    """Return what a finished run may lack because some processes have not reached their end.

    Devices save their own models after the cloud has written the summary. Other runs lose only the
    cloud's closing lines. The result is "" if nothing can be lost.
    """
    nodes = {node for process in processes for node in list_process_nodes(config, process)}
    sentences = []
    if CLOUD in nodes:
        sentences.append(f"the cloud has died after it had written the run's results to {out}")
    devices = [name for name in config.tree.devices if name in nodes]
    if devices and (config.has_device_models or config.adapt is not None):
        sentences.append(
            f"{join_names(devices)} did not end normally after the last round, and such a device "
            f"may lack its own model in {out / RunFiles.CHECKPOINTS}; see the logs in "
            f"{out / RunFiles.LOGS}"
        )
    return "; ".join(sentences)


def _make_node_error(config: Config, out: Path, failure: FailureCause) -> RunFailed:
    """Return the error of a run that a node's own error has ended, with that node's log."""
    error, _, advice = failure.cause.partition("\n")
    logs = [
        f"The whole log is {out / RunFiles.LOGS / process}.log."
        for process in list_process_roles(config)
        if failure.node in list_process_nodes(config, process)
    ]
    return RunFailed(error, "\n".join(filter(None, [advice, *logs])))


def _read_write_time(file: Path) -> int:
    """Return when a file was written, in nanoseconds; 0: never."""
    with suppress(OSError):
        return file.stat().st_mtime_ns
    return 0


def _can_continue_without(config: Config, processes: Collection[str]) -> bool:
    """Return whether a run has enough nodes without the nodes of the given processes."""
    nodes = {node for process in processes for node in list_process_nodes(config, process)}
    return can_run_without(config, nodes)


def _can_fail_over(config: Config, processes: Collection[str]) -> bool:
    """Return whether `failover` lets a run go on without the nodes of some processes."""
    nodes = {node for process in processes for node in list_process_nodes(config, process)}
    return can_fail_over(config, nodes)


@contextmanager
def _place_nodes(config: Config, out: Path) -> Iterator[NodePlacement]:
    """Yield the placement in the job, or on this machine with a free port for each port 0."""
    if machines := slurm.list_job_machines():
        check_conflicts(config, RunMode.SLURM)
        with place_on_job_machines(config, out, machines) as placement:
            yield placement
        return
    with PortReservations() as ports:
        overrides = []
        for key, address in (config.addresses() | list_gateway_addresses(config.tree)).items():
            if (fixed := ports.reserve_port(key, address)) != address:
                overrides.append(f"{key}={fixed}")
        if hosts := group_devices_into_processes(config, read_available_memory()[0]):
            config = config.model_copy(update={"hosts": hosts})
            overrides.append(f"hosts={json.dumps(hosts)}")
        environments = {
            name: slurm.build_gpu_environment(gpu)
            for name, gpu in assign_gpus(config, list_process_roles(config)).items()
        }
        yield NodePlacement(config, overrides, process_environments=environments)


def build_node_command(role: str, name: str, sets: Sequence[str], out: Path) -> list[str]:
    """Return the arguments after `python -P` that start one node of the run in `out`."""
    if role == "cloud":
        folder_options = ["--out", str(out), "--launched"]
    else:
        folder_options = ["--state", str(out / RunFiles.CHECKPOINTS), "--launched"]
    config = format_path_argument(out / RunFiles.CONFIG)
    return ["-m", "hierfl", role, config, "--name", name, *sets, *folder_options]


def group_devices_into_processes(config: Config, memory: int) -> Mapping[str, tuple[str, ...]]:
    """Return process name -> devices, with a process per CPU core, if memory is too scarce.

    The result is a value for the topology's key `hosts`. It is empty if one process per device fits
    into half of the memory. There are fewer processes than cores if these would not fit either.

    Args:
        config: the federation. If it has `hosts`, boards or a Flower app, nothing is changed.
        memory: the available memory, in bytes.
    """
    devices = [name for name, role in list_process_roles(config).items() if role == "device"]
    process_bytes = (
        DEVICE_PROCESS_BYTES if sys.platform == "linux" else UNFORKED_DEVICE_PROCESS_BYTES
    )
    max_processes = memory // (2 * process_bytes)
    if config.hosts or config.app or list_boards(config.tree) or len(devices) <= max_processes:
        return {}
    number = min(count_usable_cores(), max(1, max_processes), len(devices))
    return {f"devices-{i}": tuple(devices[i::number]) for i in range(number)}
