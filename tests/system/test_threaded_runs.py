"""`threads` with real processes: a mix of threads, a restart on fewer cores, and a sweep."""

from __future__ import annotations

from pathlib import Path

import pytest

from hierfl.process.core_shares import PROCESSES_VARIABLE, count_own_cores
from tests.support.nodes.harness import ROOT, TINY_DATA, hierfl, kill_all, started, summary
from tests.support.waiting.events import wait_until

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.skipif(count_own_cores() < 2, reason="needs two cores"),
]

THREADED = [
    *(f"--set={key}" for key in TINY_DATA),
    "--set=algorithm.edge_steps=4",
    "--set=model=tests.support.samples.threaded_model:build",
    "--set=edges=[{name: east, devices: [a, b, c]}]",
]


def read_records(out: Path) -> dict[str, int]:
    return {file.stem: int(file.read_text()) for file in out.rglob("*.threads")}


def test_a_restart_on_fewer_cores_and_a_replay_keep_a_mix_of_threads(tmp_path: Path) -> None:
    out = tmp_path / "run"
    sets = ["--set=threads={a: auto, b: 3, cloud: auto}", "--set=hosts={all: [a, b, c]}"]
    with started("run", *THREADED, *sets, "--out", str(out)) as run:
        wait_until(lambda: any(out.glob("checkpoints/*/a.*.state")))
        kill_all(run, out)
    assert not (out / "summary.json").exists()
    one_core = {PROCESSES_VARIABLE: "1000"}
    resumed = hierfl("run", "--resume", "--out", str(out), **one_core)
    assert resumed.returncode == 0, resumed.stderr
    assert read_records(out) == {"a": 2, "b": 3, "cloud": 2}
    replayed = hierfl("replay", str(out), **one_core)
    assert f"{summary(out)['model_sha256']}: the same bits" in replayed.stdout, replayed.stderr


def test_the_jobs_of_a_sweep_divide_the_cores(tmp_path: Path) -> None:
    two_cores = {PROCESSES_VARIABLE: str(count_own_cores() // 2)}
    sets = [*THREADED, "--set=threads=auto", "--set=algorithm.rounds=1"]
    for jobs in (1, 2):
        out = tmp_path / str(jobs)
        options = ["--grid=seed=1,2", f"--jobs={jobs}", f"--out={out}"]
        done = hierfl("sweep", str(ROOT / "examples/demo.yaml"), *sets, *options, **two_cores)
        assert done.returncode == 0, done.stderr
        assert {*read_records(out).values()} == {2 // jobs}
