"""With `privacy`, markers in a device's data reach neither the network nor another node's files."""

from __future__ import annotations

import struct
from pathlib import Path

import numpy as np
import pytest

from hierfl.errors import DataError, HierflError
from hierfl.link.responder import withhold_error_text
from tests.support.nodes.harness import hierfl

MARKER = "QZMARK"
VALUE = 7.654321
TRACES = [MARKER.encode(), b"7.65432", struct.pack("<f", VALUE), struct.pack("<d", VALUE)]

# Each node imports the task, and so records what it sends in each kind of gRPC call.
TASK = """
import functools, os, pathlib, dataclasses
import grpc, hierfl.link.deflate
from hierfl.learning.training.tasks import Classification

HERE = pathlib.Path(__file__).parent
SECRET = "qzmark".upper()

def record_requests(original):
    @functools.wraps(original)
    def serialize(message, serializer):
        data = original(message, serializer)
        with (HERE / f"sent-{os.getpid()}").open("ab") as file:
            file.write(data or b"")
        return data
    return serialize

grpc._common.serialize = record_requests(grpc._common.serialize)
hierfl.link.deflate.FrameDeflater.deflate = lambda self, frame: frame  # it would hide a marker

class Failing(Classification):
    def load(self, node):
        self.is_marked = node.name == "pi-b"
        return dataclasses.replace(super().load(node), remarks=[f"{SECRET}-remark"])

    def fail(self, where):
        # `hierfl run` tries the task before it starts the nodes.
        rounds = HERE / "run/metrics.jsonl"
        has_begun = rounds.exists() and rounds.stat().st_size
        if has_begun and (HERE / where).exists() and getattr(self, "is_marked", False):
            raise OSError(f"{SECRET}-error")

    def loss(self, model, batch):
        self.fail("loss")
        return super().loss(model, batch)

    def metrics(self, model, batch):
        self.fail("metrics")
        return super().metrics(model, batch)
"""


def write_visits(folder: Path, seed: int) -> None:
    """Write a table with markers in its name, identifiers, largest value and a damaged row."""
    values = np.random.default_rng(seed).normal(size=(200, 2)).round(2)
    values[5, 0] = VALUE
    rows = [
        f"{MARKER}{i % 25:03},{a},{b},{'nsw'[i % 3]},{'pq'[i % 25 % 2]}"
        for i, (a, b) in enumerate(values)
    ]
    folder.mkdir(parents=True)
    lines = ["patient_id,iron,urea,ward,label", *rows, f"{MARKER}001,1"]
    (folder / f"{MARKER}.csv").write_text("\n".join(lines))


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.parametrize("failure", ["none", "loss", "metrics"])
def test_markers_stay_on_the_device(tmp_path, failure):
    for seed, name in enumerate(["pi-a", "pi-b", "pi-c"]):
        write_visits(tmp_path / "data" / name, seed)
    output = hierfl("init", ".", "--data", "data", "--privacy", "secure-sum", cwd=tmp_path).stdout
    assert "the words in `ward` are disclosed" in output and "classes in `label`" in output
    (tmp_path / "marked.py").write_text(TASK)
    (tmp_path / failure).touch()
    sets = ["task=marked:Failing", "algorithm.rounds=4", "algorithm.edge_steps=2"]
    sets += ["evaluate.every=1", "adapt={steps: 4}"]
    options = [f"--set={override}" for override in sets]
    result = hierfl("run", "topology.yaml", "--out", "run", *options, cwd=tmp_path)
    assert result.returncode == 0 or failure != "none", result.stderr

    run = tmp_path / "run"
    files = {str(f.relative_to(run)): f.read_bytes() for f in run.rglob("*") if f.is_file()}
    own = b"".join(files.pop(name) for name in [*files] if "pi-" in name)
    assert f"{MARKER}-remark".encode() in own
    assert (f"{MARKER}-error".encode() in own) == (failure != "none")
    sent = files["sent"] = b"".join(file.read_bytes() for file in tmp_path.glob("sent-*"))
    assert b"ward=n" in sent and b"something is unusual" in sent
    assert (b"UserCodeError; with privacy" in sent) == (failure != "none")
    assert not [(name, trace) for name in files for trace in TRACES if trace in files[name]]


@pytest.mark.parametrize("error", [KeyError(MARKER), DataError("a bad row", MARKER)])
def test_flowers_engine_gets_only_the_kind_of_an_error(error, caplog):
    with pytest.raises(HierflError) as caught, withhold_error_text(is_private=True):
        raise error
    assert type(error).__name__ in caught.value.message
    assert MARKER not in f"{caught.value} {caught.value.hint}" and MARKER in caplog.text
