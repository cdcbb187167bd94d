"""Slurm support: lists a job's machines, starts programs on them, and requeues the job.

Support for another scheduler needs the same three things; docs/deploy.md describes their use.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field

import psutil

from hierfl.errors import ConfigError, RunFailed
from hierfl.process.commands import run_command
from hierfl.process.program import build_python_command

SINGLE_MACHINE_HINT = "To use only this machine: env -u SLURM_JOB_ID hierfl ..."

TIME_LIMIT_SIGNALS = [number for number in signal.Signals if number.name in ("SIGUSR1", "SIGUSR2")]
"""The signals that `sbatch --signal` can send before the time limit."""

JOB_BINDING_VARIABLES = (
    # With these, `srun` ignores `--whole`, or binds a step to the machine's first cores.
    "SLURM_CPUS_PER_TASK",
    "SRUN_CPUS_PER_TASK",
    "SLURM_CPUS_PER_GPU",
    "SLURM_TRES_PER_TASK",
    "SLURM_HINT",
    "SLURM_THREADS_PER_CORE",
    "SLURM_NTASKS_PER_CORE",
    "SLURM_CPU_BIND",
    "SLURM_MEM_BIND",
    "SLURM_DISTRIBUTION",
    # These ask for the GPUs of the whole job or of one task, not for one machine's GPUs.
    "SLURM_GPUS",
    "SLURM_GPUS_PER_NODE",
    "SLURM_GPUS_PER_SOCKET",
    "SLURM_GPUS_PER_TASK",
    "SLURM_NTASKS_PER_GPU",
    "SLURM_NTASKS_PER_TRES",
    "SLURM_GPU_BIND",
    "SLURM_TRES_BIND",
    # A job that is submitted from another job can have two of these, which `srun` refuses.
    "SLURM_MEM_PER_CPU",
    "SLURM_MEM_PER_GPU",
    "SLURM_MEM_PER_NODE",
    # These contradict `--overlap --whole`, change the output, or mark a step as interactive.
    "SLURM_EXACT",
    "SLURM_EXCLUSIVE",
    "SLURM_LABELIO",
    "SLURM_PTY_PORT",
)
"""Variables that `srun` must not inherit, so that a step gets all that the job has on a machine."""

VISIBLE_GPUS_VARIABLE = "CUDA_VISIBLE_DEVICES"


@dataclass(frozen=True)
class SlurmMachine:
    """A machine that is allocated to the current Slurm job.

    Attributes:
        name: the node name in Slurm.
        host: the host name or IP address.
        cores: the number of CPUs that the job has on the machine.
        gres: the job's GPUs and other devices there, as the value of `srun --gres`, such as
            `gpu:2` or `none`; "" if the job has none on any machine.
        excluded: the names of the job's machines that have other `gres` than this one.
    """

    name: str
    host: str
    cores: int
    gres: str = field(default="", compare=False)
    excluded: tuple[str, ...] = field(default=(), compare=False)

    def build_command_prefix(self, gpu: int | None = None) -> list[str]:
        """Return the `srun` prefix that runs a command on this machine, forwarding its streams.

        Args:
            gpu: the index of the only GPU that the command sees, modulo the job's GPUs on the
                machine; None: all GPUs.
        """
        options = [f"--nodelist={self.name}", "--cpu-bind=none"]
        if self.gres:
            # Otherwise the step would repeat the job's request, such as 4 GPUs of two machines.
            options.append(f"--gres={self.gres}")
        if self.excluded:
            # Before 23.02, Slurm refuses a step if any other machine lacks the requested GPUs.
            options.append(f"--exclude={','.join(self.excluded)}")
        return [
            *_build_srun_command(*options),
            *build_python_command("slurm"),
            "" if gpu is None else f"{gpu}",
        ]


def get_job_id() -> str:
    """Return the id of the Slurm job whose script or shell started this process, or "".

    A process that `srun` has started on a single machine gets "", and so uses only that machine.

    Raises:
        ConfigError: if `srun` has started this process on several machines.
    """
    job_id = os.environ.get("SLURM_JOB_ID", "")
    step_machines = os.environ.get("SLURM_STEP_NUM_NODES")
    # An interactive shell (`srun --pty`) is a job step too, but may use the whole job.
    if not job_id or step_machines is None or "SLURM_PTY_PORT" in os.environ:
        return job_id
    if _has_inherited_step_variables():
        return job_id
    if step_machines == "1":
        return ""
    raise ConfigError(
        "srun",
        f"this command was started on {step_machines} machines of job {job_id}",
        "Run the command without srun: hierfl starts its processes on all machines itself.\n"
        f"{SINGLE_MACHINE_HINT}",
    )


def _has_inherited_step_variables() -> bool:
    """Return whether `SLURM_STEP_*` describe a step of another job, which submitted this job."""
    # The parent of each task and batch script is a daemon whose title names the job and the step.
    with suppress(KeyError, ValueError, OSError, psutil.Error):
        daemon = psutil.Process(psutil.Process(int(os.environ["SLURM_TASK_PID"])).ppid())
        if title := re.match(r"slurmstepd: \[(\d+)\.(\w+)", " ".join(daemon.cmdline())):
            job_id, step = title.groups()
            return step == "batch" or job_id != os.environ["SLURM_JOB_ID"]
    # A container or `hidepid` hides the daemon. A step sets both counts, and a job only the first.
    step_machines = os.environ["SLURM_STEP_NUM_NODES"]
    return os.environ.get("SLURM_NNODES", step_machines) != step_machines


def list_job_machines() -> list[SlurmMachine]:
    """Return the job's machines that are not down; empty without a job of several machines.

    Raises:
        ConfigError: if Slurm's commands are missing.
        RunFailed: if `scontrol` fails.
    """
    if not get_job_id() or os.environ.get("SLURM_JOB_NUM_NODES", "1") == "1":
        return []
    for needed in ("srun", "scontrol"):
        if not shutil.which(needed):
            raise ConfigError(
                needed,
                f"not found in PATH, but needed because job {get_job_id()} has several machines",
                "Load Slurm's module, or start hierfl outside of the container.\n"
                f"{SINGLE_MACHINE_HINT}",
            )
    nodes = os.environ["SLURM_JOB_NODELIST"]
    lines = _run_scontrol("--all", "--oneliner", "show", "node", nodes).splitlines()
    # The first match counts, since free text such as `Reason` and `Comment` comes later.
    field_pattern = re.compile(r"\b(NodeName|NodeAddr|State)=(\S+)")
    node_fields = [dict(reversed(field_pattern.findall(line))) for line in lines]
    gres_by_machine = _read_gres_by_machine()
    machines = []
    for node, cores in zip(node_fields, list_cores_per_machine(), strict=True):
        if "DOWN" not in node["State"]:
            gres = gres_by_machine.get(node["NodeName"], "")
            excluded = tuple(name for name, other in gres_by_machine.items() if other != gres)
            machines.append(SlurmMachine(node["NodeName"], node["NodeAddr"], cores, gres, excluded))
    return machines


def _read_gres_by_machine() -> dict[str, str]:
    """Return `SlurmMachine.gres` by the machine's name; empty if the job has no such devices."""
    job_id = get_job_id()
    # The id of an array's last job also stands for the whole array.
    jobs = _run_scontrol("--details", "--oneliner", "show", "job", job_id).splitlines()
    details = next((line for line in jobs if line.startswith(f"JobId={job_id} ")), "")
    requests = " ".join(re.findall(r" TresPer\w+=(\S+)", details))
    gres_by_nodes = {
        nodes: _format_step_gres(allocated, requests)
        for nodes, allocated in re.findall(r" Nodes=(\S+) CPU_IDs=\S* Mem=\S+ GRES=(\S*)", details)
    }
    if not any(gres_by_nodes.values()):
        return {}
    return {
        name: gres or "none"
        for nodes, gres in gres_by_nodes.items()
        for name in _run_scontrol("show", "hostnames", nodes).split()
    }


def _format_step_gres(allocated: str, requests: str) -> str:
    """Return the value of `srun --gres` for the devices that a job has on a machine.

    Slurm lets a step name a type of GPU only if the job has asked for that type. Resources that are
    only counted (`CNT`) have no device that a step would need.

    >>> _format_step_gres("gpu:a100:2(IDX:0-1),gpu:v100:1(IDX:2),disk(CNT:9)", "gres/gpu:3")
    'gpu:3'
    >>> _format_step_gres("gpu:a100:2(IDX:0,2)", "gres/gpu:a100=1")
    'gpu:a100:2'
    """
    counts = Counter[str]()
    for name_and_type, count in re.findall(r"(?:^|\),)([^(),]+):(\d+)(?=\()", allocated):
        is_type_requested = re.search(rf"\b{re.escape(name_and_type)}([:=, ]|$)", requests)
        name = name_and_type if is_type_requested else name_and_type.partition(":")[0]
        counts[name] += int(count)
    return ",".join(f"{name}:{count}" for name, count in counts.items())


def build_gpu_environment(gpu: int | None) -> dict[str, str]:
    """Return the variables that give a process on this machine one of the Slurm job's GPUs.

    Args:
        gpu: the index of the only GPU that the process sees, modulo the job's GPUs on this machine;
            None: all GPUs.

    Returns:
        The variables; empty outside a job, or in a job without GPUs.
    """
    visible = os.environ.get(VISIBLE_GPUS_VARIABLE)
    if gpu is None or not visible or "SLURM_JOB_ID" not in os.environ:
        return {}
    gpus = visible.split(",")
    return {VISIBLE_GPUS_VARIABLE: gpus[gpu % len(gpus)]}


def list_cores_per_machine() -> list[int]:
    """Return the number of CPUs that the current Slurm job has on each of its machines."""
    text = os.environ.get("SLURM_JOB_CPUS_PER_NODE", "") if get_job_id() else ""  # such as 8(x2),4
    runs = re.findall(r"(\d+)(?:\(x(\d+)\))?", text)
    return [int(number) for number, times in runs for _ in range(int(times or 1))]


def get_machine_name() -> str:
    """Return Slurm's name of this machine; "" on a login node."""
    return os.environ.get("SLURMD_NODENAME", "")


def is_requeued() -> bool:
    """Return whether the current Slurm job has been requeued, so that its script runs again."""
    return os.environ.get("SLURM_RESTART_COUNT", "0") != "0" and bool(get_job_id())


@contextmanager
def requeue_at_time_limit() -> Iterator[None]:
    """Requeue the current Slurm job if Slurm warns of the time limit during the block.

    Slurm sends the warning signal to the job's steps, so a step is started that waits for it. With
    `--signal=B:...` the signal goes to the batch script, which may have `exec`ed this process.
    """
    with ExitStack() as stack:
        if get_job_id() and shutil.which("srun") and shutil.which("scontrol"):
            command = [*_build_srun_command("--gres=none"), *build_python_command("slurm"), "watch"]
            stack.enter_context(  # the step exits when its input is closed
                subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)
            )
            if threading.current_thread() is threading.main_thread():
                for number in TIME_LIMIT_SIGNALS:
                    stack.callback(signal.signal, number, signal.signal(number, _requeue_job))
        yield


def _requeue_job(*_: object) -> None:
    number = os.environ["SLURM_JOB_ID"]
    print(f"job {number} is near its time limit, and is requeued to resume later", file=sys.stderr)
    subprocess.run(["scontrol", "requeue", number], check=False)  # prints its own errors


def _build_srun_command(*options: str) -> list[str]:
    """Return the `srun` prefix for a job step with one task.

    All steps on a machine share the job's CPUs and GPUs there.
    """
    return [
        "env",
        *(f"--unset={name}" for name in JOB_BINDING_VARIABLES),
        "srun",
        "--quiet",
        "--nodes=1",
        "--ntasks=1",
        "--ntasks-per-node=1",
        "--job-name=hierfl",
        "--overlap",
        "--whole",
        "--mpi=none",
        "--export=ALL",
        *options,
    ]


def _run_scontrol(*arguments: str) -> str:
    done = run_command(["scontrol", *arguments])
    if done.returncode:
        why = (done.stderr or done.stdout).strip()
        raise RunFailed(f"`scontrol {' '.join(arguments)}` has failed: {why}")
    return done.stdout


def main(arguments: Sequence[str]) -> None:
    """Run as a job step, for `requeue_at_time_limit` or `SlurmMachine.build_command_prefix`."""
    mode, *command = arguments
    for number in TIME_LIMIT_SIGNALS:
        # The warning would kill a node by default. An ignored signal stays ignored after `exec`.
        signal.signal(number, _requeue_job if mode == "watch" else signal.SIG_IGN)
    if mode == "watch":
        sys.stdin.buffer.read()
        return
    os.environ.update(build_gpu_environment(int(mode) if mode else None))
    os.execv(command[0], command)
