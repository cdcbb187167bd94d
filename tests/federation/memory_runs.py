"""Short runs of a small network with `runtime: memory`."""

from __future__ import annotations

from pathlib import Path

from hierfl.cloud.views.base import View
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.planning.plan import resolve_config
from hierfl.runs.results import RunResult, load_run_result

ROUNDS, STEPS = 3, 4
TINY = (
    "runtime=memory",
    "data.dataset=tests.support.samples.tiny:load",
    "model={mlp: {hidden: [8]}}",
    f"algorithm.rounds={ROUNDS}",
    f"algorithm.edge_steps={STEPS}",
    "edges=[{name: east, devices: 3}, {name: west, devices: 1}]",
)


def run(out: Path, *sets: str, view: View | None = None) -> RunResult:
    out.mkdir(exist_ok=True)
    run_in_memory(resolve_config(load_config(None, [*TINY, *sets])), out, view or View())
    return load_run_result(out)


def model(result: RunResult) -> str:
    assert result.summary is not None
    return str(result.summary["model_sha256"])
