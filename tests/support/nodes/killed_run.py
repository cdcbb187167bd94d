"""Runs a federation whose nodes are killed at chosen moments."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from hierfl.cloud.views.base import View
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.planning.plan import resolve_config
from tests.support.nodes.harness import ENVIRONMENT, summary
from tests.support.waiting.events import LIMIT_S

WAIT_FOR_REPORTS = "hierfl.rounds.runner:RoundRunner.request_reports"


def run_sabotaged(out: Path, moment: Sequence[str], sets: Sequence[str]) -> None:
    """Run a federation of processes to its end, although a node is killed in it.

    Args:
        out: the run folder.
        moment: the node that kills, the point in its code at which it does, and its victim;
            `saboteur.py` describes them.
        sets: `key=value` of the topology.
    """
    done = subprocess.run(
        [sys.executable, Path(__file__).with_name("sabotaged_run.py"), out, *moment, *sets],
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        env=ENVIRONMENT,
        stdin=subprocess.DEVNULL,
    )
    assert done.returncode == 0, done.stderr
    assert (out / "sabotaged").exists(), "the moment never came"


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
    run_sabotaged(out, ["cloud", points, ",".join(kills.values())], [*sets, "restart=always"])
    assert summary(out)["faults"]["restarts"] == len(kills)
    assert summary(out)["model_sha256"] == summary(undisturbed)["model_sha256"]
    return out
