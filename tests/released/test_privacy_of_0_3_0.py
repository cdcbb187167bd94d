"""A private run of 0.3.0 keeps its noise, which that release computed in another way."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

from tests.released.history import unpack_release
from tests.support.machines.ports import reserve_ports
from tests.support.nodes.harness import hierfl, started, summary
from tests.support.waiting.events import LIMIT_S, line_with

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(600)]

TOPOLOGY = """
task: regression
model: linear
weights: equal
data:
  root: "{{name}}"
  dataset: {{csv: {{target: heat}}}}
  partition: {{kind: own}}
  standardize: none
  validation: 0.2
algorithm: {{edge_steps: 3, rounds: 60}}
privacy: {}
cloud: {{address: "127.0.0.1:{}"}}
edges: [{{name: hall, address: "127.0.0.1:{}", devices: [a, b, c]}}]
"""
CLOUD = ["cloud", "tree.yaml", "--out", "run"]
EDGE = ["edge", "tree.yaml", "--name", "hall"]
DEVICES = ["device", "tree.yaml", "--name=a", "--name=b", "--name=c"]


@pytest.fixture
def earlier(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> dict[str, str]:
    """Write the devices' data into a new current folder; return the environment of 0.3.0."""
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate("abc"):
        Path(name).mkdir()
        rows = np.random.default_rng(seed).normal(size=(200, 3))
        np.savetxt(f"{name}/rows.csv", rows, "%.3f", ",", header="light,soil,heat", comments="")
    return {"PYTHONPATH": str(unpack_release("01ac878", tmp_path_factory).source)}


def test_an_interrupted_run_ends_with_its_own_noise(earlier: dict[str, str]) -> None:
    Path("tree.yaml").write_text(TOPOLOGY.format("{epsilon: 4, delta: 1.0e-5}", *reserve_ports(2)))
    with started(*EDGE, **earlier), started(*DEVICES, **earlier), started(*CLOUD, **earlier) as old:
        line_with(old, "2/60")
    assert not Path("run/summary.json").exists() and any(Path("run").rglob("cloud.?.state"))
    (noise,) = re.findall(r"noise_multiplier: ([\d.]+)", Path("run/config.yaml").read_text())
    with started(*CLOUD) as cloud:
        assert f"start it with --set privacy.noise_multiplier={noise}" in hierfl(*EDGE).stderr
        advice = cloud.stderr.readline() + cloud.stderr.readline()
        options = [f"--set={override}" for override in re.findall(r"--set (\S+)", advice)]
        with started(*EDGE, *options), started(*DEVICES, *options):
            assert cloud.wait(3 * LIMIT_S) == 0
    spent = summary(Path("run"))["privacy"]
    assert spent["noise_multiplier"] == float(noise) and spent["epsilon"] <= 4
