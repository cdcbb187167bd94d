"""A `next-token` run of 0.7.0 keeps its vocabulary and its loss, which ignored the targets."""

import subprocess
import sys

import pytest

from hierfl.runs.stored_model import parse_model_json
from tests.released.history import unpack_release
from tests.support.machines.ports import reserve_address
from tests.support.nodes.harness import ENVIRONMENT, hierfl, started, summary

pytestmark = [pytest.mark.system, pytest.mark.slow(cases=None)]

LOADER = """
import torch

def load():
    tokens = (torch.arange(24)[:, None] + torch.arange(6)) % 5
    targets = torch.cat([tokens[:, 1:], torch.full((24, 1), 5)], 1)
    return (tokens, targets), (tokens, targets)
"""

TOPOLOGY = """
task: next-token
model: {transformer: {width: 8, heads: 1, layers: 1}}
data: {dataset: "texts:load", partition: {kind: %s}}
algorithm: {rounds: 2, edge_steps: 2, batch_size: 4, schedule: constant}
edges: [{name: east, devices: 2}]
"""


@pytest.mark.parametrize("partition", ["iid", "own"])
def test_the_run_goes_on_to_the_model_of_its_release(tmp_path, tmp_path_factory, partition):
    (tmp_path / "texts.py").write_text(LOADER)
    (tmp_path / "tree.yaml").write_text(TOPOLOGY % partition)
    former = unpack_release("d4f9bb24", tmp_path_factory).python
    for options in ("--out run", "--out whole --set algorithm.rounds=4"):
        command = [former, "-m", "hierfl", "run", "tree.yaml", *options.split()]
        subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT | {"PYTHONPATH": ""}, check=True)
    for line in (
        "run --resume --out run --set algorithm.rounds=3",
        "run --resume --out run --set algorithm.rounds=4",
        "replay whole",
        *(["evaluate whole"] if partition == "iid" else []),  # else the cloud has no data
        "export run --out model",
    ):
        done = hierfl(*line.split(), cwd=tmp_path)
        assert done.returncode == 0, done.stderr
    resumed, whole = (summary(tmp_path / name) for name in ("run", "whole"))
    assert resumed["model_sha256"] == whole["model_sha256"]
    # A device with batches of 4 now evaluates 16 samples at a time, which changes float32's sums.
    tolerance = 1e-7 if partition == "own" else 0
    assert resumed["loss"] == pytest.approx(whole["loss"], rel=tolerance, abs=0)
    config, _ = parse_model_json(tmp_path / "model/model.json")
    assert config.data.token_targets == "ignored"


@pytest.fixture
def type_in(tmp_path, tmp_path_factory):
    (tmp_path / "texts.py").write_text(LOADER)
    (tmp_path / "tree.yaml").write_text(TOPOLOGY % "iid")

    def run(line, commit=None):
        python = unpack_release(commit, tmp_path_factory).python if commit else sys.executable
        environment = ENVIRONMENT | ({"PYTHONPATH": ""} if commit else {})
        command = [python, "-m", "hierfl", *line.split()]
        subprocess.run(command, cwd=tmp_path, env=environment, check=True)

    return run


def test_a_run_that_0_8_0_has_continued_keeps_the_model_of_that_release(tmp_path, type_in):
    type_in("run tree.yaml --out run", "d4f9bb24")
    (tmp_path / "run/summary.json").unlink()
    type_in("run --resume --out run", "ce81d056")
    parameters = summary(tmp_path / "run")["parameters"]
    type_in("run --resume --out run --set algorithm.rounds=3")
    assert summary(tmp_path / "run")["parameters"] == parameters


def test_a_sweep_with_trials_of_both_releases_goes_on(tmp_path, type_in):
    sweep = "sweep tree.yaml --out out --grid algorithm.lr=0.005,0.01"
    type_in(sweep, "d4f9bb24")
    type_in(f"{sweep},0.02", "ce81d056")
    type_in(f"{sweep},0.02,0.03")
    assert len([*tmp_path.glob("out/*/summary.json")]) == 4


def test_a_device_without_the_kept_setting_is_refused(tmp_path, type_in):
    (tmp_path / "texts.py").write_text(LOADER.replace("1), 5)", "1), -100)"))  # no further token
    type_in("run tree.yaml --out run", "d4f9bb24")
    (tmp_path / "run/summary.json").unlink()
    sets = [f"--set={key}.address={reserve_address()}" for key in ("cloud", "edges.0")]
    sets.append("--set=algorithm.name=hier-signsgd")  # these nodes have no checkpoints of the run
    with (
        started("cloud", "tree.yaml", "--out=run", *sets, cwd=tmp_path),
        started("edge", "tree.yaml", "--name=east", *sets, cwd=tmp_path),
        started("device", "tree.yaml", "--name=east-1", *sets, cwd=tmp_path),
    ):
        device = hierfl("device", "tree.yaml", "--name=east-0", *sets, cwd=tmp_path)
    assert device.returncode and "data.token_targets=ignored" in device.stderr
