"""A model with a vocabulary as an attribute trains in processes as it does in memory."""

import pytest

from tests.support.nodes.harness import hierfl, summary

pytestmark = [pytest.mark.system, pytest.mark.medium]

CODE = """
import torch

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.positions = {f"wört-{number}": number for number in range(50_000)}

def load():
    inputs = torch.randn(40, 4, generator=torch.Generator().manual_seed(1))
    samples = inputs, (inputs[:, 0] > 0).long()
    return samples, samples
"""

TOPOLOGY = """
model: "words:Net"
data: {dataset: "words:load"}
algorithm: {rounds: 2, edge_steps: 2, batch_size: 4}
edges: [{name: east, devices: 2}]
"""


def test_processes_end_with_the_model_of_a_run_in_memory(tmp_path):
    (tmp_path / "words.py").write_text(CODE, encoding="utf-8")
    (tmp_path / "tree.yaml").write_text(TOPOLOGY)
    for runtime in ("memory", "process"):
        options = ("--out", runtime, "--set", f"runtime={runtime}")
        done = hierfl("run", "tree.yaml", *options, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
    in_memory = summary(tmp_path / "memory")
    assert summary(tmp_path / "process")["model_sha256"] == in_memory["model_sha256"]
