"""The step after the last round, with processes that are slow or die."""

from __future__ import annotations

import pytest

from tests.system.harness import hierfl, summary
from tests.truth.sites import draw_rows, make_site_topology, read_description

TASK = """
import os, signal, threading, time
from pathlib import Path
import hierfl

class Troubled(hierfl.Classification):
    def load(self, node):
        self.name = node.name
        return super().load(node)

    def loss(self, model, batch):
        if threading.current_thread().name.startswith("adaptation"):
            if self.name == "killed":
                os.kill(os.getpid(), signal.SIGKILL)
            while self.name == "slow" and not Path({summary!r}).exists():
                time.sleep(0.1)
        return super().loss(model, batch)
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("failover", [None, {"after": 30}])
def test_a_run_ends_without_a_slow_and_a_killed_device(failover, tmp_path):
    out = tmp_path / "run"
    (tmp_path / "troubled.py").write_text(TASK.format(summary=str(out / "summary.json")))
    names = ["quick", "slow", "killed"]
    devices = {name: draw_rows(seed, 100, [1, 1]) for seed, name in enumerate(names)}
    make_site_topology(tmp_path, devices).replace(
        "algorithm.rounds=2",
        "quorum.step_timeout=5",
        task="troubled:Troubled",
        runtime="process",
        failover=failover,
        edges=[{"name": "east", "devices": names[:2]}, {"name": "west", "devices": names[2:]}],
    ).save(tmp_path / "tree.yaml")
    done = hierfl("run", "tree.yaml", "--out", str(out), cwd=tmp_path, timeout=500)
    assert done.returncode == 0, done.stderr
    assert "adapting: " in done.stdout and "no comparison from 2 of 3 devices" in done.stdout
    assert read_description(out, "killed")["model_sha256"] == summary(out)["model_sha256"]
    assert "adaptation" in read_description(out, "slow")  # it has finished after the run
