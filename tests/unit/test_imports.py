"""An edge and a link import no torch, which needs much memory; a launcher nothing that is slow."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.medium
@pytest.mark.parametrize("package", ["edge", "hierfl.config", "hierfl.numerics", "hierfl.link"])
def test_importing_it_all_brings_no_torch(package: str) -> None:
    files = (ROOT / package.replace(".", "/")).rglob("*.py")
    names = [".".join(file.relative_to(ROOT).with_suffix("").parts) for file in files]
    assert names
    program = "\n".join(["import sys", *(f"import {name}" for name in names)])
    program += "\nsys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


LAUNCHER = (
    "hierfl.cli.main",
    "hierfl.cli.federation",
    "hierfl.deploy.launcher.local",
    "hierfl.process.fork_server",
    "hierfl.runs.folder",
    "hierfl.planning.plan",
)
SLOW = {"flwr", "grpc", "torch", "cryptography", "rich.console"}
"""What the process from which nodes are forked imports meanwhile."""


def test_a_launcher_imports_nothing_slow() -> None:
    """It is on the way to the first vote, as is each command that only reads a configuration."""
    program = f"import sys, {', '.join(LAUNCHER)}; print(*sorted({SLOW} & {{*sys.modules}}))"
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True
    )
    assert done.stdout.split() == []


@pytest.mark.medium
def test_a_run_on_a_built_in_data_set_imports_no_code_for_tables_or_sound(tmp_path: Path) -> None:
    program = """
import re, sys
import hierfl, hierfl.cli.roles, hierfl.clients.main, hierfl.cloud.main, hierfl.edge.main
settings = ["data.dataset=digits", "model=linear", "algorithm.rounds=1", "algorithm.edge_steps=1"]
hierfl.run(hierfl.load_config(None, settings), runtime="memory")
unused = re.compile("hierfl.*(tables|scaffold|sound|log_mel|csv)")
sys.exit(" ".join(filter(unused.match, sys.modules)) or None)
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
