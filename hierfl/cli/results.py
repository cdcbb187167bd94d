"""The commands `hierfl report`, `status`, `replay` and `plot`, which read run folders."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from hierfl.cli.options import Sets, out_option
from hierfl.cli.parts import configuration
from hierfl.errors import ConfigError
from hierfl.learning.torch_settings import configure_torch
from hierfl.process.log_throttle import quiet_flower

Runs = Annotated[list[Path], typer.Argument(metavar="RUN...", help="Run folders.")]


def report(
    runs: Runs,
    out: Annotated[
        Path | None,
        out_option("The file. Default: RUN/report.html, or ./report.html for several runs."),
    ] = None,
) -> None:
    """Write a report of one or several runs as one HTML file.

    Example: hierfl report runs/first runs/second -o comparison.html
    """
    from hierfl.report.page import report as page
    from hierfl.runs.results import load_runs

    file = out or (runs[0] / "report.html" if len(runs) == 1 else Path("report.html"))
    text = page(load_runs(runs))
    try:
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(
            "--out", f"cannot write {file}: {error.strerror}", "Give another file with --out."
        ) from None
    print(f"report: {file}")


def status(
    run: Annotated[
        Path, typer.Argument(metavar="RUN", help="The run folder on the cloud's machine.")
    ],
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """Show the state of a run: its round, and which nodes are connected, absent or refused.

    Example: hierfl status runs/first
    """
    from hierfl.runs.lines import dumps
    from hierfl.runs.repeated import history, runs_in
    from hierfl.runs.status import lines, read

    if runs := runs_in(run):  # of a federation with `repeat`
        if not as_json:
            print(*history(run), sep="\n")
        run = runs[-1]
    state = read(run)
    print(dumps(state) if as_json else "\n".join(lines(state)))


def replay(
    run: Annotated[Path, typer.Argument(metavar="RUN", help="The folder of a finished run.")],
    sets: Sets = [],  # noqa: B006
) -> None:
    """Repeat the steps of a run in this process, and check that the results are bit-identical.

    The data of all devices must be on this machine. If the results differ,
    the first different step is reported.

    Example: hierfl replay runs/first

    Example: hierfl replay runs/first --set data.root=copies/{name}
    """
    from hierfl.runs.results import no_run

    file = run / "config.yaml"
    if not file.is_file():
        raise no_run(run)
    config = configuration(file, [*sets, "runtime=memory"])
    quiet_flower()
    configure_torch()
    from hierfl.deploy.replay.main import replay

    replay(config, run)


def plot(
    runs: Runs,
    x: Annotated[
        str, typer.Option(help="round, steps, time, bytes (of one device) or bytes_all.")
    ] = "bytes",
    y: Annotated[
        str | None,
        typer.Option(help="A column of metrics.jsonl. Default: the main metric, such as accuracy."),
    ] = None,
    out: Annotated[Path, out_option("The file: .png, .pdf or .svg.")] = Path("plot.png"),
) -> None:
    """Plot one metric of several runs in one figure (needs the extra `plots`).

    Example: hierfl plot runs/first runs/second --x bytes --y accuracy -o figure.pdf
    """
    from hierfl.report.plot import save
    from hierfl.runs.results import load_runs

    results = load_runs(runs)
    for run in results:
        for line in run.damaged:
            print(f"warning: {run.label}: {line}", file=sys.stderr)
    save(results, x, y or results[0].main_metric, out)
    print(f"figure: {out}")
