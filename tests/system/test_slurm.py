"""Jobs on a real Slurm with three machines, whose daemons run on this one: `make test-slurm`.

The tests kill a daemon and change the state of machines, so the cluster must be one for tests.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from tests.support.flower.superlink import EXAMPLE
from tests.support.nodes.harness import ENVIRONMENT, TINY, command, hierfl, summary
from tests.support.samples.edited_project import MISMATCH, write_network
from tests.support.waiting.events import wait_until

LIMIT_S = 600

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.timeout(3 * LIMIT_S),
    pytest.mark.skipif(not os.environ.get("HIERFL_TEST_SLURM"), reason="see `make test-slurm`"),
]

SLOW = """
import os, time
from hierfl import Classification

class Slow(Classification):
    def loss(self, model, batch):
        with open(f"gpu-{os.environ.get('SLURMD_NODENAME')}-{os.getpid()}", "w") as file:
            file.write(os.environ.get("CUDA_VISIBLE_DEVICES", ""))
        if int(os.environ.get("SLURM_RESTART_COUNT", 0)) < 2 and os.path.exists("slow"):
            time.sleep(0.3)
        return super().loss(model, batch)
"""


def slurm(*arguments: str) -> str:
    return subprocess.run(arguments, capture_output=True, text=True, check=True).stdout


class Job:
    """A submitted script, which runs in a folder."""

    def __init__(self, folder: Path, script: str, *options: str) -> None:
        self._folder = folder
        self.number = subprocess.run(
            ["sbatch", "--parsable", "--nodes=3", "--open-mode=append", "-o", "%A.out", *options],
            input=f"#!/bin/sh\n{script}\n",
            cwd=folder,
            env=ENVIRONMENT,
            text=True,
            check=True,
            stdout=subprocess.PIPE,
        ).stdout.strip()

    @property
    def output(self) -> str:
        return "".join(file.read_text() for file in sorted(self._folder.glob("*.out")))

    def told(self, key: str) -> list[str]:
        """Return what Slurm says of it, or of each job of its array."""
        return re.findall(rf"\b{key}=(\S+)", slurm("scontrol", "show", "job", self.number))

    def is_over(self) -> bool:
        """Whether it has ended. Slurm would let it wait for two minutes after a requeue."""
        if self.told("Reason") == ["BeginTime"] and self._can_start_again():
            subprocess.run(["scontrol", "update", f"job={self.number}", "StartTime=now"])
        return {*self.told("JobState")} <= {"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT"}

    def _can_start_again(self) -> bool:
        """Slurm kills a job that starts in the second of its requeue: its credential is revoked."""
        (requeued_at,) = map(datetime.fromisoformat, self.told("SubmitTime"))
        return datetime.now() - requeued_at > timedelta(seconds=2)

    def ends_with(self, code: int) -> str:
        wait_until(self.is_over, LIMIT_S)
        assert {*self.told("ExitCode")} == {f"{code}:0"}, self.output
        return self.output


@pytest.fixture
def submit(tmp_path: Path) -> Iterator[Callable[..., Job]]:
    (tmp_path / "mine.py").write_text(SLOW)
    (tmp_path / "tree.yaml").write_text(
        "task: mine:Slow\nedges: [{name: east, devices: 3}, {name: west, devices: 3}]\n"
    )
    jobs: list[Job] = []

    def submit(script: str, *options: str) -> Job:
        jobs.append(Job(tmp_path, script, *options))
        return jobs[-1]

    yield submit
    subprocess.run(["scancel", "--quiet", *(job.number for job in jobs)])


def line(*arguments: str) -> str:
    return shlex.join(command(*arguments))


def run(rounds: int, *more: str) -> list[str]:
    return ["run", "tree.yaml", *TINY, "--set", f"algorithm.rounds={rounds}", *more]


def hash_of_one_machine(folder: Path, rounds: int) -> str:
    (folder / "slow").unlink(missing_ok=True)
    done = hierfl(*run(rounds, "--out", "alone"), cwd=folder, timeout=LIMIT_S)
    assert done.returncode == 0, done.stderr
    return summary(folder / "alone")["model_sha256"]


def rounds_in(out: Path) -> int:
    file = out / "metrics.jsonl"
    return file.read_text().count("\n") if file.exists() else 0


def test_the_demo_has_the_hash_of_one_machine(submit: Callable[..., Job], tmp_path: Path) -> None:
    output = submit(line("run", "--out", "run")).ends_with(0)
    assert re.search(r"runs on n1: cloud, east, east-0, east-1; n2: .*; n3: west, ", output)
    assert hierfl("run", "--out", "alone", cwd=tmp_path, timeout=LIMIT_S).returncode == 0
    assert summary(tmp_path / "run")["model_sha256"] == summary(tmp_path / "alone")["model_sha256"]
    assert not [*(tmp_path / "run").glob(".certs*")]


def test_processes_share_the_gpus(submit: Callable[..., Job], tmp_path: Path) -> None:
    submit(f"CUDA_VISIBLE_DEVICES=4,7 {line(*run(1))}", "--ntasks-per-node=2").ends_with(0)
    for machine in ("n2", "n3"):
        assert sorted(file.read_text() for file in tmp_path.glob(f"gpu-{machine}-*")) == ["4", "7"]


@pytest.mark.parametrize("subcommand", ["run", "sweep"])
def test_a_job_on_one_machine_deals_out_its_gpus(
    submit: Callable[..., Job], tmp_path: Path, subcommand: str
) -> None:
    hierfl_line = line(*run(1)) if subcommand == "run" else sweep("0.001,0.002")
    submit(f"CUDA_VISIBLE_DEVICES=4,7 {hierfl_line}", "--nodes=1", "--ntasks=2").ends_with(0)
    seen = [file.read_text() for file in tmp_path.glob("gpu-*")]
    assert {*seen} - {"4,7"} == {"4", "7"} and seen.count("4,7") <= 1  # the cloud sees all


def test_a_job_that_is_submitted_from_a_step_uses_all_machines(
    submit: Callable[..., Job], tmp_path: Path
) -> None:
    """It inherits the variables of the step, and the other job's request for memory."""
    inner = ["sbatch", "--wait", "--nodes=2", "--cpus-per-task=2", "--mem=2G", "-o", "inner.out"]
    script = shlex.join(["srun", *inner, "--wrap", line(*run(1))])
    output = submit(script, "--nodes=1", "--mem-per-cpu=1G").ends_with(0)
    assert re.search(r"runs on n\d: cloud, east, .*; n\d: west, ", output)


def test_a_job_that_reaches_its_time_limit_twice(
    submit: Callable[..., Job], tmp_path: Path
) -> None:
    """Its script has a run before, which is not repeated; the second one has no --out."""
    (tmp_path / "slow").touch()
    script = f"set -e\n{line(*run(1, '--out', 'first'))}\n{line(*run(200))}"
    job = submit(script, "--time=3", "--signal=USR1@60", "--requeue")
    output = job.ends_with(0)
    restarts = int(job.told("Restarts")[0])  # a busy machine needs more than two
    assert restarts >= 2 and output.count("first is finished") == restarts
    (out,) = (tmp_path / "runs").iterdir()
    assert rounds_in(out) == 200 and output.count(" 1/200 ") == 1
    assert summary(out)["model_sha256"] == hash_of_one_machine(tmp_path, 200)


def test_a_requeued_job_refuses_an_edited_model(submit: Callable[..., Job], tmp_path: Path) -> None:
    (tmp_path / "tree.yaml").write_text("edges: [{name: east, devices: 2}]\n")
    write_network(tmp_path, max_gradients=7)
    job = submit(line(*run(3, "--set", "model=nets:Net", "--out", "out")))
    wait_until(lambda: rounds_in(tmp_path / "out"), LIMIT_S)
    before = (tmp_path / "out/metrics.jsonl").read_text()
    write_network(tmp_path, 8)
    slurm("scontrol", "requeue", job.number)
    assert MISMATCH in job.ends_with(2)
    write_network(tmp_path)
    submit(line("run", "--resume", "--out", "out")).ends_with(0)
    assert (tmp_path / "out/metrics.jsonl").read_text().startswith(before)


def setting(key: str, machine: str) -> Path:
    """Return a machine's path from Slurm's configuration."""
    path = re.findall(rf"{key} *= (\S+)", slurm("scontrol", "show", "config"))[0]
    return Path(path.replace("%n", machine))


def boot(machine: str, job: Job) -> None:
    """Bring back a machine whose daemon was killed, without the processes that the job had there.

    Otherwise Slurm would end them, and with them the steps of the job's next start.
    """
    marks = {f"SLURMD_NODENAME={machine}".encode(), f"SLURM_JOB_ID={job.number}".encode()}
    for file in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):  # it has ended
            if marks <= {*file.read_bytes().split(b"\0")}:
                os.kill(int(file.parent.name), signal.SIGKILL)
    spool = setting("SlurmdSpoolDir", machine)
    wait_until(lambda: not [*spool.glob(f"{machine}_{job.number}.*")], LIMIT_S)  # a socket a step
    subprocess.run(["slurmd", "-N", machine], check=True)
    subprocess.run(["scontrol", "update", f"node={machine}", "state=resume"])


@pytest.mark.parametrize("how", ["--requeue", "--no-kill"])
def test_a_job_survives_the_failure_of_a_machine(
    submit: Callable[..., Job], tmp_path: Path, how: str
) -> None:
    """The job is started again when it is back, or goes on with the other two."""
    (tmp_path / "slow").touch()
    job = submit(line(*run(30, "--set", "restart=always", "--out", "run")), how)
    wait_until(lambda: rounds_in(tmp_path / "run") >= 1, LIMIT_S)
    os.kill(int(setting("SlurmdPidFile", "n3").read_text()), signal.SIGKILL)
    try:
        slurm("scontrol", "update", "node=n3", "state=down", "reason=test")  # or after 5 minutes
        if how == "--no-kill":
            wait_until(lambda: job.output.count("runs on") == 2, LIMIT_S)
            assert "n3" not in job.output.rpartition("runs on")[2].partition("\n")[0]
    finally:
        (tmp_path / "slow").unlink()
        boot("n3", job)
    assert job.ends_with(0).count("runs on") == 2
    assert summary(tmp_path / "run")["model_sha256"] == hash_of_one_machine(tmp_path, 30)


def sweep(rates: str) -> str:
    sets = [*TINY, "--set", "algorithm.rounds=2", "--grid", "seed=1,2,3", "--out", "sweep"]
    return f"{line('sweep', 'tree.yaml', *sets)} --grid algorithm.lr={rates}"


def rows(folder: Path) -> list[tuple[str, int]]:
    """Return the learning rate of each row of the table, and its number of results."""
    table = json.loads((folder / "sweep" / "table.json").read_text())
    return [
        (row["setting"]["algorithm.lr"], sum(x is not None for x in row["accuracy"]["of_seeds"]))
        for row in table
    ]


def test_a_sweep_uses_all_machines_and_survives_scancel(
    submit: Callable[..., Job], tmp_path: Path
) -> None:
    rates = ["0.001", "0.002", "0.003", "0.004"]
    first = submit(sweep(",".join(rates)))
    wait_until(lambda: "3/12" in first.output, LIMIT_S)
    slurm("scancel", first.number)
    wait_until(first.is_over, LIMIT_S)
    done = {file: file.stat().st_mtime_ns for file in tmp_path.glob("sweep/*/summary.json")}
    assert 3 <= len(done) < 12
    submit(sweep(",".join(rates))).ends_with(0)
    assert done == {file: file.stat().st_mtime_ns for file in done}
    assert rows(tmp_path) == [(rate, 3) for rate in rates]
    assert {file.name.split("-")[1] for file in tmp_path.glob("gpu-*")} == {"n1", "n2", "n3"}


def test_a_requeued_sweep_keeps_its_code(submit: Callable[..., Job], tmp_path: Path) -> None:
    job = submit(sweep("0.001") + " --jobs 1")
    wait_until(lambda: "1/3" in job.output, LIMIT_S)
    (tmp_path / "mine.py").write_text(SLOW.replace("return super()", "return 1 / 0 * super()"))
    slurm("scontrol", "requeue", job.number)
    assert job.ends_with(0).count("1/3") == 2
    assert rows(tmp_path) == [("0.001", 3)]
    assert len({file.read_text() for file in tmp_path.glob("sweep/*/code.json")}) == 1


def test_an_array_writes_one_table(submit: Callable[..., Job], tmp_path: Path) -> None:
    submit(sweep("0.00$SLURM_ARRAY_TASK_ID"), "--array=1-2", "--nodes=1").ends_with(0)
    assert rows(tmp_path) == [("0.001", 3), ("0.002", 3)]


def test_a_flower_app_runs_as_a_slurm_job(submit: Callable[..., Job]) -> None:
    app = ["flower", "run", str(EXAMPLE), "--run-config", "num-server-rounds=1", "--nodes"]
    assert "n1: cloud, node-0; n2: node-1; n3: node-2" in submit(line(*app, "3")).ends_with(0)
    assert "sbatch --ntasks 4" in submit(line(*app, "4")).ends_with(2)
    assert "votes: 90 votes" in submit(line(*app, "3", "--vote")).ends_with(0)


@pytest.mark.parametrize(
    ("script", "told"),
    [
        (f"srun {line(*run(1))}", "Run the command without srun"),
        (f"PATH=/nowhere {line(*run(1))}", "srun: not found in PATH"),
        (
            line(
                *run(1, "--set", "cloud.address=192.0.2.1:4700", "--set", "security.insecure=true")
            ),
            "cloud.address: is 192.0.2.1:4700",
        ),
        (
            f"touch slow; {line(*run(999, '--out', 'a'))} &\n"
            f"until [ -d a/logs ]; do sleep 1; done; {line(*run(1))}",
            "another run of hierfl uses",
        ),
    ],
    ids=["with-srun", "without-srun", "addresses", "twice"],
)
def test_bad_input(submit: Callable[..., Job], script: str, told: str) -> None:
    output = submit(script).ends_with(2)
    assert told in output and "Traceback" not in output


def test_missing_data_are_named_before_the_start(submit: Callable[..., Job]) -> None:
    output = submit(line("run", "--set", "data.dataset=cifar10")).ends_with(1)
    assert "On the login machine, run: hierfl data get cifar10" in output
    assert "runs on" not in output
