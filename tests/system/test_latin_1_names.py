"""Names from an old archive are not UTF-8. They stop no run, and a message shows them escaped."""

import json
import os

import numpy as np
import pytest
from PIL import Image

from tests.support.nodes.harness import hierfl

pytestmark = [pytest.mark.system, pytest.mark.medium]

LATIN_1_NAME = os.fsdecode(b"K\xe4se")

TOPOLOGY = """
model: "nets:build"
data: {dataset: {images: {folder: pictures}}, root: ., validation: 0.3}
algorithm: {rounds: 1, edge_steps: 2, batch_size: 4}
edges: [{name: east, devices: 2}]
"""

CODE = """
from torch import nn

def build():
    return nn.Sequential(nn.Flatten(), nn.Linear(3 * 8 * 8, 2))
"""


def test_the_project_and_a_class_may_have_such_a_folder(tmp_path):
    project = tmp_path / LATIN_1_NAME
    rng = np.random.default_rng(0)
    for label in ("Brot", LATIN_1_NAME):
        folder = project / "pictures" / label
        folder.mkdir(parents=True)
        for number in range(15):
            picture = Image.fromarray(rng.integers(0, 255, (8, 8, 3), dtype=np.uint8))
            picture.save(folder / f"{number}.png")
    (project / "nets.py").write_text(CODE)
    (project / "tree.yaml").write_text(TOPOLOGY)
    for line in ("run tree.yaml --out run", "predict run pictures --json --out answers.jsonl"):
        done = hierfl(*line.split(), cwd=project)
        assert done.returncode == 0, done.stderr
    baseline = json.loads((project / "run/baseline.json").read_text(encoding="utf-8"))
    assert baseline["classes"]["names"] == ["Brot", "K\\udce4se"]
    answers = (project / "answers.jsonl").read_text(encoding="utf-8").splitlines()
    assert len([json.loads(line) for line in answers]) == 30
