"""The study of examples/paper, shortened, goes from its topology to figures and a table."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.nodes.harness import ENVIRONMENT

STUDY = Path(__file__).parents[2] / "examples" / "paper" / "study.py"

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(960)]


def test_the_shortened_study_writes_figures_and_the_table_of_its_runs(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    sets = ["data.dataset=digits", "algorithm.rounds=4", "algorithm.edge_steps=5"]
    command = [sys.executable, STUDY, "--seeds=1", "--target=30", *(f"--set={s}" for s in sets)]
    done = subprocess.run(
        command, cwd=tmp_path, env=ENVIRONMENT, capture_output=True, text=True, timeout=900
    )
    assert done.returncode == 0, done.stderr
    out = tmp_path / "runs" / "paper"
    table = (out / "table.tex").read_text()
    hashes = set()
    for condition in ("ideal", "bit errors", "mobility", "attack"):
        folder = out / condition.replace(" ", "-")
        figure = folder.with_suffix(".pdf").read_bytes()
        assert figure.startswith(b"%PDF") and b"/Type3" not in figure
        for name, ballots in (("hier-signsgd", "one bit"), ("hier-sgd", "float32")):
            run = folder / f"{name}-1"
            summary = json.loads((run / "summary.json").read_text())
            hashes.add(summary["model_sha256"])
            rows = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
            times = [f"{row['wall_s']:.1f}" for row in rows if row.get("accuracy", 0) >= 0.3]
            cells = [condition, ballots, f"{100 * summary['accuracy']:.1f}", [*times, "--"][0]]
            assert " & ".join(cells) in table
    assert len(hashes) == 8, "each condition changes the training"
