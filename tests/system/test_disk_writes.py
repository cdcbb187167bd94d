"""The bytes that `validate` expects on each card, against the files that a run writes."""

from __future__ import annotations

import re
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from tests.support.nodes.harness import ENVIRONMENT, TINY, command, hierfl
from tests.support.waiting.events import LIMIT_S

pytestmark = [pytest.mark.system, pytest.mark.medium]

# Except for logs, each file is written under another name, and then renamed.
RECORDER = """
import os, sys

def record_rename(event, arguments):
    if event == "os.rename" and os.path.isfile(arguments[0]):
        with open(os.path.join(os.path.dirname(__file__), "written"), "a") as log:
            log.write(f"{os.path.getsize(arguments[0])} {arguments[1]}\\n")

sys.addaudithook(record_rename)
"""

TIERS = {"pump": "device", "east": "edge", "north": "region", "cloud": "cloud", "model": "cloud"}
EDGES = "[{name: east, devices: [pump]}]"


@pytest.mark.parametrize(
    "settings",
    [
        [],
        *(
            pytest.param(settings, marks=pytest.mark.slow)
            for settings in (
                ["algorithm.name=ef-muon", f"edges=[{{name: north, rounds: 2, edges: {EDGES}}}]"],
                ["algorithm.name=hier-sgd", "overlap.rounds=1"],
            )
        ),
    ],
)
def test_validate_says_what_a_run_writes(settings: list[str], tmp_path: Path) -> None:
    topology = tmp_path / "tree.yaml"
    topology.write_text(f"edges: {EDGES}\nalgorithm: {{rounds: 20}}\n")
    arguments = [str(topology), *TINY, *(f"--set={key}" for key in settings)]
    text = " ".join(hierfl("validate", *arguments).stdout.split())
    printed = {
        tier: float(number) * {"kB": 1e3, "MB": 1e6}[unit]
        for number, unit, tier in re.findall(r"([\d.]+) ([kM]B) at (?:an?|the) (\w+)", text)
    }
    (tmp_path / "sitecustomize.py").write_text(RECORDER)
    out = tmp_path / "run"
    subprocess.run(
        command("run", *arguments, "--out", str(out)),
        env={**ENVIRONMENT, "PYTHONPATH": str(tmp_path)},
        check=True,
        timeout=LIMIT_S,
    )
    written = Counter[str]()
    for line in (tmp_path / "written").read_text().splitlines():
        size, _, path = line.partition(f" {out}")
        if owner := re.search(rf"\b({'|'.join(TIERS)})\.", path):
            written[TIERS[owner[1]]] += int(size)
    assert len(printed) >= 3 and printed == pytest.approx(dict(written), rel=0.05)
