"""A run keeps its test samples: 0.9.0 ignored a test loader's `drop_last`, and 0.10.0 does not."""

import subprocess
import sys

import pytest

from tests.released.history import unpack_release
from tests.support.machines.ports import reserve_address
from tests.support.nodes.harness import ENVIRONMENT, hierfl, metrics, started

pytestmark = [pytest.mark.system, pytest.mark.slow(cases=None), pytest.mark.timeout(600)]

RELEASES = {"0.9.0": "d77c58e0", "0.10.0": "f0fd1e17"}

LOADER = """
import torch
from torch.utils.data import DataLoader, TensorDataset

def load():
    inputs = torch.randn(25, 4, generator=torch.Generator().manual_seed(3))
    samples = TensorDataset(inputs, (inputs[:, 0] > 0).long())
    return samples, DataLoader(samples, batch_size=10, drop_last=True)
"""

TOPOLOGY = """
model: mlp
data: {dataset: "rows:load"}
evaluate: {at: %s}
algorithm: {rounds: 1, edge_steps: 2, batch_size: 4, schedule: constant}
edges: [{name: east, devices: 1}]
"""


@pytest.fixture
def type_in(tmp_path, tmp_path_factory):
    (tmp_path / "rows.py").write_text(LOADER)

    def run(line, release=None):
        python = sys.executable
        environment = ENVIRONMENT
        if release:
            python = unpack_release(RELEASES[release], tmp_path_factory).python
            environment = ENVIRONMENT | {"PYTHONPATH": ""}
        command = [python, "-m", "hierfl", *line.split()]
        subprocess.run(command, cwd=tmp_path, env=environment, check=True)

    return run


@pytest.mark.parametrize(
    ("place", "releases", "samples"),
    [
        ("cloud", ["0.9.0", None, None], [25, 25, 25]),
        ("devices", ["0.9.0", None], [25, 25]),
        ("cloud", ["0.10.0", None], [20, 20]),
        ("cloud", ["0.9.0", "0.10.0", None, None], [25, 20, 20, 20]),
    ],
)
def test_a_resumed_run_keeps_its_test_samples(tmp_path, type_in, place, releases, samples):
    (tmp_path / "tree.yaml").write_text(TOPOLOGY % place)
    type_in("run tree.yaml --out run", releases[0])
    for rounds, release in enumerate(releases[1:], 2):
        type_in(f"run --resume --out run --set algorithm.rounds={rounds}", release)
    assert [line["evaluated_on"]["samples"] for line in metrics(tmp_path / "run")] == samples


def test_a_new_run_from_such_a_model_drops_the_short_batch(tmp_path, type_in):
    (tmp_path / "tree.yaml").write_text(TOPOLOGY % "cloud")
    type_in("run tree.yaml --out run", "0.9.0")
    type_in("run tree.yaml --out next --set start_from=run")
    assert metrics(tmp_path / "next")[0]["evaluated_on"]["samples"] == 20


def test_a_device_that_would_drop_samples_is_told_the_setting(tmp_path, type_in):
    (tmp_path / "tree.yaml").write_text(TOPOLOGY % "devices")
    type_in("run tree.yaml --out run", "0.9.0")
    (tmp_path / "run/summary.json").unlink()
    sets = [f"--set={key}.address={reserve_address()}" for key in ("cloud", "edges.0")]
    with (
        started("cloud", "tree.yaml", "--out=run", *sets, cwd=tmp_path),
        started("edge", "tree.yaml", "--name=east", *sets, cwd=tmp_path),
    ):
        device = hierfl("device", "tree.yaml", "--name=east-0", *sets, cwd=tmp_path)
    assert device.returncode and "--set data.short_test_batch=evaluated" in device.stderr
