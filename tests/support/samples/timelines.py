"""Makes up the timeline of a run, and renders the report that shows it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from hierfl.config import Config, make_config
from hierfl.report.page import render_report
from hierfl.runs.node_table import NodeRow, format_node_rows
from hierfl.runs.results import Metrics, RunResult

CONFIG = make_config({"edges": [{"name": "east", "devices": ["a", "b", "c"]}]})
FAST = (0.1, 0.01)


def make_rows(
    devices: Mapping[str, tuple[float, float]],
    number: int = 1,
    length: float = 1.0,
    phase: str = "train",
) -> list[NodeRow]:
    """Return the rows of a phase, in which each device has (computing, transfer)."""
    return [
        NodeRow(number, "cloud", "cloud", phase, 0.01, None, length - 0.01),
        NodeRow(number, "east", "edge", phase, 0.01, 0.01, length - 0.02, parent="cloud"),
        *(
            NodeRow(number, name, "device", phase, *times, length - sum(times), parent="east")
            for name, times in devices.items()
        ),
    ]


def make_run(
    folder: Path, rows: Sequence[NodeRow] | None, config: Config = CONFIG, **costs: Any
) -> RunResult:
    folder.mkdir(exist_ok=True)
    if rows is not None:
        (folder / "nodes.csv").write_bytes(format_node_rows(rows, with_header=True))
    sent = dict.fromkeys(("device_up", "device_down"), 1)
    line = {"round": 1, "steps": 1, "wall_s": 1, "bytes": sent, "node_costs": {"nodes": costs}}
    return RunResult(folder, config, Metrics([line]), None, label=folder.name)


def render(folder: Path, rows: Sequence[NodeRow] | None, **arguments: Any) -> str:
    return render_report([make_run(folder, rows, **arguments)])
