"""Each algorithm's model on digits, bit for bit: what is to keep the mathematics keeps the hash.

The hashes were taken before the modules were moved. A change that is meant to alter the mathematics
replaces the hash of its algorithm, and says why. PyTorch rounds differently with other vector
instructions, so the runs are made with those that every x86-64 processor has. Builds with
OpenBLAS instead of MKL, such as conda-forge's generic one, round differently, too.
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

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples" / "digits.yaml"
HASHES = {
    "hier-signsgd": "a1ab71589abbb0a05dbc709531c3cf8efbcca45e71094651490d069f33b12329",
    "dc-hier-signsgd": "cd8cdcff3c060a622eb37e4cd9b3d004ef9df09d10e888cbfeca697ba1d67c4a",
    "ef-lion": "7a8881f3910736afae608575910e91f7eb0fb616ba3fae60a8f10a10a088fd09",
    "hier-sgd": "0173175cc37f3c1d8485d647a80abcd60b5f2925a986f0ea14d691b07e1a6149",
    "ef-signsgd": "1b2f6f4388b758f3c4ce836bbd86e088fd4f6307542e7403a50c7d8ef683a850",
    "tally-corrected": "968545f1f813dc380c1d561a49fb653136e503c39ce03b457172a7a55827aed6",
    "sparse-signsgd": "b0126b54deaca9e55cac4acd1ed615c25dae01fe6d6fba82840a904ff7c47559",
    "hier-qsgd": "44e11bcb4cc9964267fd1a85635544891e22448e188e643945596d4918fb33a8",
    "hier-fedavg": "89809522c2dbb44b9f398d774080b3ef368fabaec1a8ea12e20d142c2df240cb",
    "ef-fedavg": "752ad32f1befa089691eb171dd6976ab8bab9533ed7bcf9188172db324ce3533",
    "distributed-lion": "c206b8ccf7022cbd7128215cf438b0c2d82df0c00a05acc7c63a6fe091f0017b",
    "distributed-lion-mean": "6c5a57557711a19a8c881c344346ac0d9f41da613b1de1628a36d791608b4e4d",
    "z-signfedavg": "8cce57587158aee08771ec0331756564ef3322cdd15dcfb42db3322078d8673a",
    "sto-signsgd": "72c05075b80a159bf49ee96ab53163a584d65a6fdd8bea48d3b5d3b4eb69fabe",
    # Three devices that are trusted about alike: the weighted vote is hier-signsgd's majority.
    "signsgd-fv": "a1ab71589abbb0a05dbc709531c3cf8efbcca45e71094651490d069f33b12329",
    "sparseloco": "8dbbbac0aef4d7d645fc984d59ccaa9b49a4e391b1abb347a59ffd5c69f5703b",
}

CASES = [
    *((name, "largest_only=false", model) for name, model in HASHES.items()),
    # Two biases do not move.
    (
        "sparseloco",
        "largest_only=true",
        "c20b303460eae5ce1564304f8a8d63473787ce371b59dfc0d462c500a4e4ffcb",
    ),
]

BASELINE = {
    "ATEN_CPU_CAPABILITY": "default",
    "ONEDNN_MAX_CPU_ISA": "SSE41",
    "MKL_CBWR": "COMPATIBLE",
}


@pytest.mark.some(1)
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the hashes are those of x86-64")
@pytest.mark.skipif(not torch.backends.mkl.is_available(), reason="they need a PyTorch with MKL")
@pytest.mark.parametrize(("name", "key", "model"), CASES)
def test_the_models_are_those_of_old(name: str, key: str, model: str, tmp_path: Path) -> None:
    keys = [f"algorithm.name={name}", f"algorithm.{key}"]
    sets = ["runtime=memory", "algorithm.rounds=6", *keys]
    options = [option for key in sets for option in ("--set", key)]
    command = [sys.executable, "-m", "hierfl", "run", str(EXAMPLE), *options]
    subprocess.run(
        [*command, "--out", str(tmp_path)], env={**os.environ, **BASELINE}, cwd=ROOT, check=True
    )
    assert json.loads((tmp_path / "summary.json").read_text())["model_sha256"] == model
