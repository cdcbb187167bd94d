"""Shows the results of a load test as a table and as a plot."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from typing import IO

from rich.console import Console
from rich.table import Table

from hierfl.cloud.views.summary import format_faults
from hierfl.deploy.loadtest.results import LoadTestLogs, LoadTestResults
from hierfl.report.plot import PlotCurve, PlotPanel, write_panels
from hierfl.units import format_bytes, format_count, format_latency

TABLE_WIDTH_CHARS = 100


def build_table_rows(results: LoadTestResults) -> list[tuple[str, str, str]]:
    """Return a load test's results as table rows of text: (quantity, value, remark)."""
    ballot = (results.parameters + 7) // 8
    faults = format_faults(results.faults)
    first, *others = results.shares.items()
    return [
        ("all connected", format_latency(results.there_s), "from the first connection attempt"),
        (
            "first base",
            format_latency(results.first_base_s),
            "from then until all devices have the model",
        ),
        (
            "step, median",
            format_latency(results.step_s),
            f"{results.votes_per_s:,.0f} votes/s in total",
        ),
        ("step, 95th percentile", format_latency(results.step_p95_s), ""),
        ("CPU at the edge", format_latency(results.edge_cpu_s), "per device and step"),
        ("", format_latency(results.edge_round_cpu_s), "per device and round, outside of steps"),
        ("CPU at the cloud", format_latency(results.cloud_cpu_s), "per edge and round"),
        (
            "CPU at the device",
            format_latency(results.child_cpu_s),
            "per step, without a gradient",
        ),
        (
            "memory at the edge",
            format_bytes(results.edge_memory),
            f"per device; ballot: {format_bytes(ballot)}",
        ),
        ("", format_bytes(results.edge_peak), "peak"),
        ("memory at the device", format_bytes(results.child_memory), "per device of a process"),
        ("", format_bytes(results.child_peak), "peak"),
        ("total memory", format_bytes(results.memory), "peak of all processes"),
        ("votes lost", f"{results.lost:,}", faults or "no faults"),
        ("saturates first", f"{first[1]:.0%}", first[0]),
        *(("", f"{share:.0%}", what) for what, share in others),
    ]


def print_results_table(results: LoadTestResults, file: IO[str]) -> None:
    """Write the results of a load test to a file as a table."""
    console = Console(
        file=file, width=None if file.isatty() else TABLE_WIDTH_CHARS, highlight=False
    )
    console.print(
        f"{format_count(results.devices, 'device')} on {format_count(results.edges, 'edge')}, "
        f"{format_count(results.parameters, 'parameter')}: {format_count(results.steps, 'step')} "
        f"in {results.run_s:.1f} s"
    )
    table = Table(box=None, pad_edge=False, show_header=False)
    table.add_column(no_wrap=True)
    table.add_column(justify="right", no_wrap=True)
    table.add_column()
    for row in build_table_rows(results):
        table.add_row(*row)
    console.print(table)
    console.print(f"hash of the model: {results.hash}")


def plot_load_test(measured: LoadTestLogs, file: Path) -> str:
    """Plot step times, CPU use and memory over time; return a line that names the file."""
    start = measured.start
    times = sorted(measured.step_times)
    steps = [PlotCurve("", [at - start for at, _ in times], [1000 * s for _, s in times])]
    cpu = []
    memory = []
    for log in measured.all_logs:
        at = []
        busy = []
        memory_mb = []
        for samples in log.split_by_restart():
            for previous, current in pairwise(samples):
                at.append(current["at"] - start)
                busy.append(
                    (current["cpu"] - previous["cpu"]) / max(current["at"] - previous["at"], 1e-9)
                )
                memory_mb.append(current["rss"] / 1e6)
        cpu.append(PlotCurve(log.name, at, busy))
        memory.append(PlotCurve(log.name, at, memory_mb))
    panels = {"step (ms)": steps, "CPU (cores)": cpu, "memory (MB)": memory}
    x = "time from the first step (s)"
    rows = [[PlotPanel(drawn, x, y, from_zero=True)] for y, drawn in panels.items()]
    return write_panels(rows, file) or f"plot: {file}"
