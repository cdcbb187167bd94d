"""Each algorithm's model on digits, bit for bit: what is to keep the mathematics keeps the hash.

A change that is meant to alter the mathematics replaces the hash of its algorithm, and says why.
PyTorch rounds differently with other vector instructions, so the runs are made with those that
every x86-64 processor has. Builds with OpenBLAS instead of MKL, such as conda-forge's generic one,
round differently, too, and so can a new release of MKL. The default algorithm's bits depend on
NumPy's BLAS, so its losses are pinned instead, within a tolerance.
"""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import yaml

import hierfl

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples" / "digits.yaml"
HASHES = {
    "hier-signsgd": "a1ab71589abbb0a05dbc709531c3cf8efbcca45e71094651490d069f33b12329",
    "dc-hier-signsgd": "cd8cdcff3c060a622eb37e4cd9b3d004ef9df09d10e888cbfeca697ba1d67c4a",
    "ef-lion": "6c52152cb741658c2163b3529e551c35f1fb37573b29fab4330c18612df22b4e",
    "hier-sgd": "42ff4fb9f2c77697e55612c8821d1a5effcd2ffccc297aa9296b49cdd94ec4a1",
    "ef-signsgd": "d2db8fb0e8188c33085df6a880d50813478a0012efe056fc97a54d29f50ce1fe",
    "tally-corrected": "968545f1f813dc380c1d561a49fb653136e503c39ce03b457172a7a55827aed6",
    "sparse-signsgd": "b0126b54deaca9e55cac4acd1ed615c25dae01fe6d6fba82840a904ff7c47559",
    "hier-qsgd": "071bf36f448d1eb1b68f8f7b8a1188ae1b8d506a0729c03a1a65e97c74aff99b",
    "hier-fedavg": "1adccaaba31493351309374bd4d347f706230e8d7ea35c614619bf4357069e73",
    "ef-fedavg": "efce9c65f64c657309e79e468d31a6cbef058becc40c4cf45750c87cc0f4b703",
    "distributed-lion": "c206b8ccf7022cbd7128215cf438b0c2d82df0c00a05acc7c63a6fe091f0017b",
    "distributed-lion-mean": "6c5a57557711a19a8c881c344346ac0d9f41da613b1de1628a36d791608b4e4d",
    "z-signfedavg": "8cce57587158aee08771ec0331756564ef3322cdd15dcfb42db3322078d8673a",
    "sto-signsgd": "72c05075b80a159bf49ee96ab53163a584d65a6fdd8bea48d3b5d3b4eb69fabe",
    # Three devices that are trusted about alike: the weighted vote is hier-signsgd's majority.
    "signsgd-fv": "a1ab71589abbb0a05dbc709531c3cf8efbcca45e71094651490d069f33b12329",
    "sparseloco": "21d4d68301d7a80d5bdd821c73509e368483788c49dff62ad5413170c7f15d2a",
}

# Two biases do not move.
LARGEST_ONLY_HASH = "17c5293387c9e02ccb451b0c9f0d4572816972360e0961608d6f76897af711c3"

BASELINE = {
    "ATEN_CPU_CAPABILITY": "default",
    "ONEDNN_MAX_CPU_ISA": "SSE41",
    "MKL_CBWR": "COMPATIBLE",
}

TRAINING_SCRIPT = """
import json, sys
import hierfl

for out, topology in json.load(sys.stdin).items():
    hierfl.run(topology, out=out, runtime="memory", progress=False)
"""

needs_mkl_on_x86 = pytest.mark.skipif(
    platform.machine() != "x86_64" or not torch.backends.mkl.is_available(),
    reason="the hashes are those of a PyTorch with MKL on x86-64",
)


def make_topology(**algorithm) -> dict:
    topology = yaml.safe_load(EXAMPLE.read_text())
    topology["algorithm"] |= {"rounds": 6, **algorithm}
    return topology


def compute_hashes(topologies: dict[str, dict], folder: Path) -> dict[str, str]:
    """Train in one new Python, since PyTorch chooses its instructions when it is imported."""
    subprocess.run(
        [sys.executable, "-c", TRAINING_SCRIPT],
        input=json.dumps(topologies).encode(),
        env={**os.environ, **BASELINE},
        cwd=folder,
        check=True,
    )
    return {
        name: json.loads((folder / name / "summary.json").read_text())["model_sha256"]
        for name in topologies
    }


@needs_mkl_on_x86
def test_the_model_of_the_papers_method_keeps_its_bits(tmp_path: Path) -> None:
    hashes = compute_hashes({"paper": make_topology(name="hier-signsgd")}, tmp_path)
    assert hashes == {"paper": HASHES["hier-signsgd"]}


@pytest.mark.slow
@needs_mkl_on_x86
def test_the_models_of_all_algorithms_keep_their_bits(tmp_path: Path) -> None:
    topologies = {name: make_topology(name=name) for name in HASHES}
    topologies["largest-only"] = make_topology(name="sparseloco", largest_only=True)
    assert compute_hashes(topologies, tmp_path) == {**HASHES, "largest-only": LARGEST_ONLY_HASH}


def test_the_default_algorithm_keeps_its_losses(tmp_path: Path) -> None:
    # Other vector instructions move a training loss by 0.2%, and the test loss by 1.1%. A rate
    # that is a quarter higher, or leaving out the orthogonalization, moves each by 6% or more.
    run = hierfl.run(make_topology(), out=tmp_path / "run", runtime="memory", progress=False)
    training_losses = [line["train_loss"] for line in run.metrics]
    assert training_losses == pytest.approx([1.606, 0.685, 0.258, 0.162, 0.132, 0.118], rel=0.02)
    assert run.summary["loss"] == pytest.approx(0.119, rel=0.05)
    assert run.summary["accuracy"] == pytest.approx(0.964, abs=0.01)
