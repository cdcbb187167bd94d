"""A run of which nodes are killed, beside the same one in which nobody is."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from hierfl.cloud.views.base import View
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.planning.plan import resolve_config
from tests.support.nodes.harness import ENVIRONMENT, LIMIT_S, summary

WAIT_FOR_REPORTS = "hierfl.rounds.runner:RoundRunner.request_reports"


def killed_run(sets: Sequence[str], kills: Mapping[int, str], folder: Path) -> Path:
    """Run a federation of processes; see that it ends in the model of an undisturbed one in memory.

    Args:
        sets: `key=value` of its topology.
        kills: whom to kill once so many rounds are done.
        folder: where both runs are put.

    Returns:
        The run folder.
    """
    undisturbed, out = folder / "undisturbed", folder / "run"
    undisturbed.mkdir()
    run_in_memory(resolve_config(load_config(None, [*sets, "runtime=memory"])), undisturbed, View())

    # The cloud kills, so the run cannot have gone on or ended by the time of a kill.
    points = ",".join(f"{WAIT_FOR_REPORTS}@{done + 1}:before" for done in kills)
    arguments = [out, "cloud", points, ",".join(kills.values()), *sets, "restart=always"]
    run = subprocess.run(
        [sys.executable, Path(__file__).with_name("sabotaged_run.py"), *arguments],
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        env=ENVIRONMENT,
    )
    assert run.returncode == 0, run.stderr
    assert summary(out)["faults"]["restarts"] == len(kills)
    assert summary(out)["model_sha256"] == summary(undisturbed)["model_sha256"]
    return out
