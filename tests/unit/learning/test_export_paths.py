"""An exported model does not show where hierfl, PyTorch or the user's project are."""

import sys
from pathlib import Path

import pytest

import hierfl
from hierfl.cli import main
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, allow_warnings

NETWORK = """
import torch

class Branching(torch.nn.Linear):
    def forward(self, images):
        outputs = super().forward(images.flatten(1))
        if torch.compiler.is_exporting():
            return torch.cond(outputs.sum() > 0, lambda x: x.sin(), lambda x: x.cos(), (outputs,))
        return outputs

def build():
    return Branching(64, 10)
"""


@pytest.mark.slow
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_an_onnx_file_has_no_paths(tmp_path, monkeypatch):
    onnx = pytest.importorskip("onnx")
    pytest.importorskip("onnxscript")
    monkeypatch.chdir(tmp_path)
    Path("branching.py").write_text(NETWORK)
    tree = hierfl.Topology(
        model="branching:build",
        data={"dataset": "digits"},
        algorithm={"rounds": 1, "edge_steps": 1},
        edges=[{"name": "east", "devices": 1}],
    )
    hierfl.run(tree, runtime="memory", out="run", progress=False)
    with pytest.raises(SystemExit, match="0"):
        main(["export", str(tmp_path / "run"), "--out", "model.onnx"])
    assert "If" in {node.op_type for node in onnx.load("model.onnx").graph.node}
    content = Path("model.onnx").read_bytes()
    for text in (sys.prefix, hierfl.__path__[0], str(tmp_path), "site-packages", '.py"'):
        assert text.encode() not in content
