"""A cloud with a Flower strategy is killed, and ends with the model of an undisturbed run."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.nodes.harness import ENVIRONMENT, TINY_DATA, hierfl, metrics, summary
from tests.support.nodes.killed_run import run_sabotaged
from tests.support.waiting.events import LIMIT_S

pytestmark = pytest.mark.system

AFTER_ROUND_3 = "hierfl.cloud.training:CloudTraining._on_round_trained@3:after"
"""The strategy has aggregated this round, but no checkpoint has the result yet."""


@pytest.mark.slow(cases=2)
@pytest.mark.parametrize(
    "strategy",
    [
        "{FedAvgM: {server_momentum: 0.5}}",
        "FedMedian",
        "tests.federation.strategy_project:DecayingAdam",
    ],
)
def test_the_demo_survives_a_killed_cloud(strategy: str, tmp_path: Path) -> None:
    sets = [*TINY_DATA, "model=mlp", "algorithm.rounds=5", f"cloud.strategy={strategy}"]
    calm = tmp_path / "calm"
    done = hierfl("run", *(f"--set={key}" for key in (*sets, "runtime=memory")), f"--out={calm}")
    assert done.returncode == 0, done.stderr
    killed = tmp_path / "killed"
    run_sabotaged(killed, ["cloud", AFTER_ROUND_3, "cloud"], ["restart=always", *sets])
    assert summary(killed)["faults"]["restarts"] == 1
    assert summary(killed)["model_sha256"] == summary(calm)["model_sha256"]
    returned = [[line["strategy_metrics"] for line in metrics(run)] for run in (killed, calm)]
    assert returned[0] == returned[1]
    replayed = hierfl("replay", str(killed))
    assert replayed.returncode == 0, replayed.stderr


SCRIPT_WITH_OBJECT = """
import sys, hierfl, counting
from flwr.serverapp.strategy import FedAdam

class InScript(FedAdam):
    pass

strategy = InScript(train_metrics_aggr_fn=counting.count_replies)
hierfl.run(hierfl.Topology(sets=sys.argv[1:], cloud={"strategy": strategy}), out="run")
"""


@pytest.mark.slow
def test_a_scripts_object_reaches_the_clouds_process_and_a_replay(tmp_path: Path) -> None:
    (tmp_path / "counting.py").write_text("def count_replies(rs, key): return {'n': len(rs)}")
    (tmp_path / "script.py").write_text(SCRIPT_WITH_OBJECT)
    command = [sys.executable, "script.py", *TINY_DATA, "model=mlp", "algorithm.rounds=2"]
    subprocess.run(command, cwd=tmp_path, timeout=LIMIT_S, env=ENVIRONMENT, check=True)
    assert metrics(tmp_path / "run")[-1]["strategy_metrics"] == {"n": 2}
    replayed = hierfl("replay", "run", cwd=tmp_path)
    assert replayed.returncode == 0, replayed.stderr
