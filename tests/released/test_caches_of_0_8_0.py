"""Up to 0.8.0, a model kept what it had set up in the trial with zeros."""

import shutil
import subprocess
import sys

import pytest

from tests.released.history import unpack_release
from tests.support.nodes.harness import ENVIRONMENT, summary
from tests.truth import first_pass

pytestmark = [pytest.mark.system, pytest.mark.slow(cases=None)]

TOPOLOGY = """
model: first_pass:%s
data: {dataset: "first_pass:load", partition: {kind: iid}}
algorithm: {rounds: 4, edge_steps: 2, batch_size: 4, schedule: constant}
edges: [{name: east, devices: 1}]
"""


@pytest.fixture
def type_in(tmp_path, tmp_path_factory):
    shutil.copy(first_pass.__file__, tmp_path)
    former = unpack_release("ce81d056", tmp_path_factory).python

    def run(line, is_former=True):
        environment = ENVIRONMENT | ({"PYTHONPATH": ""} if is_former else {})
        command = [former if is_former else sys.executable, "-m", "hierfl", *line.split()]
        subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=120)

    return run


@pytest.mark.parametrize("model", ["Cached", "Projected"])
def test_the_run_goes_on_to_the_model_of_its_release(tmp_path, type_in, model):
    (tmp_path / "tree.yaml").write_text(TOPOLOGY % model)
    type_in("run tree.yaml --out whole")
    type_in("run tree.yaml --out run --set algorithm.rounds=2")
    type_in("run --resume --out run --set algorithm.rounds=4", is_former=False)
    resumed, whole = (summary(tmp_path / name) for name in ("run", "whole"))
    assert (resumed["model_sha256"], resumed["loss"]) == (whole["model_sha256"], whole["loss"])
