from __future__ import annotations

import io
import json
import logging
import re
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console
from rich.text import Text

from hierfl.cloud.exporters.metric_definitions import collect_exported_metrics
from hierfl.cloud.status import StatusFileWriter
from hierfl.cloud.views.base import (
    EdgePresence,
    EdgeProgress,
    ErrorIsolatingView,
    Event,
    Listening,
    Problem,
    RoundEvaluated,
    RunFinished,
    TrainingStarted,
    View,
)
from hierfl.cloud.views.factory import open_console_view
from hierfl.cloud.views.lines import PlainTextView
from hierfl.cloud.views.live import TerminalView
from hierfl.cloud.views.state import RunState
from hierfl.cloud.views.summary import format_metrics, format_title, format_traffic_lines
from hierfl.config import Config, load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.link.vote_counts import VoteCounts
from hierfl.numerics.layout import Layout
from hierfl.planning.forecast import forecast_traffic
from hierfl.planning.plan import make_plan, resolve_config
from hierfl.records.metrics import RoundMetrics
from hierfl.records.summary import Summary
from hierfl.runs.status import read_status
from hierfl.telemetry.progress import DevicesAttached, StepDone

CONFIG = resolve_config(
    load_config(
        None, ["algorithm.name=hier-signsgd", "algorithm.rounds=10", "algorithm.edge_steps=4"]
    )
)
FORECAST = forecast_traffic(CONFIG, make_plan(CONFIG, Layout(("w",), ((80_000,),)), 0))
FOLDER = Path("runs/one[red]")  # brackets are no markup


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def terminal(width: int = 80) -> Console:
    return Console(
        file=io.StringIO(), force_terminal=True, force_interactive=True, width=width, height=30
    )


def step(
    edge: str, round_: int, step: int, voters: int = 3, payload: int = 1_234_567
) -> EdgeProgress:
    return EdgeProgress(edge, StepDone(round_, step, 23.44, voters, payload))


def here(edge: str, devices: int) -> EdgeProgress:
    names = CONFIG.tree.clusters[edge]
    return EdgeProgress(edge, DevicesAttached(devices, 3, names[devices:]))


def evaluated(round_: int) -> RoundEvaluated:
    return RoundEvaluated(
        RoundMetrics(
            round=round_,
            steps=4 * round_,
            wall_s=0.5 * round_,
            figures={"loss": 0.45678, "accuracy": 0.8123},
            train_loss=0.5,
            lr=0.1,
            bytes=FORECAST.sum_payload_bytes(),
            quorum={"east": 3, "west": 3},
        )
    )


def finished(**faults: int) -> RunFinished:
    return RunFinished(
        Summary(
            algorithm="hier-signsgd",
            model="cnn",
            parameters=80_000,
            devices=6,
            edges=2,
            figures={"loss": 0.3456, "accuracy": 0.8731},
            rounds=10,
            steps=40,
            wall_s=83.4,
            steps_per_s=0.48,
            model_sha256="ab" * 32,
            bytes=FORECAST.sum_payload_bytes(),
            float32=FORECAST.sum_float32_bytes(),
            messages=FORECAST.sum_payload_bytes(),
            faults={"reconnects": 0, "late": 0, **faults},
        )
    )


def written(console: Console) -> str:
    """Return all that a console has printed."""
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


def opened(config: Config, console: Console, clock: Callable[[], float] = time.time) -> RunState:
    """Return the state of a run that a console shows."""
    state = RunState(config, clock=clock)
    state.add_views(open_console_view(state, FOLDER, console))
    return state


def drawn(state: RunState, width: int = 80) -> list[str]:
    """The lines that the terminal shows now, without colours."""
    view = state._views[0]._view
    assert isinstance(view, TerminalView)
    console = Console(file=io.StringIO(), width=width)
    console.print(view._render())
    return [text.rstrip() for text in written(console).splitlines()]


# -- without a terminal ---------------------------------------------------------------------------


def test_plain_lines(clock: Clock) -> None:
    file = io.StringIO()
    view = RunState(CONFIG, clock=clock)
    view.add_views(PlainTextView(view, FOLDER, file))
    view.handle(Listening("127.0.0.1:4711"))
    view.handle(EdgePresence("east", True))
    view.handle(TrainingStarted(FORECAST))
    clock.now += 10
    view.handle(step("east", 2, 4))
    view.handle(step("west", 2, 4))
    view.handle(evaluated(1))
    view.handle(finished(reconnects=2, restarts=1))
    view.close()
    # 240 ballots, 180 decisions and 60 changes on the devices' links, 20 reports of 3 planes;
    # 10,000 bytes a plane, 4 bytes a scale, 320,000 bytes a model.
    assert file.getvalue().splitlines() == [
        "listening at 127.0.0.1:4711, waiting for east, west",
        "hier-signsgd trains cnn (80,000 parameters) on 2 edges and 6 devices; "
        "writing to runs/one[red]",
        "round  1/10  accuracy 81.23%  loss 0.4568  8.0 steps/s  0:40 left",
        "",
        "How good is the model?",
        "  It reaches accuracy 87.31%, loss 0.3456.",
        "Did federating help?",
        "  This run did not compare with training alone; `adapt: {alone: true}` does.",
        "What did it cost?",
        "  Training took 1:23 for 10 rounds (40 steps).",
        "  The payload was 6.24 MB, 27x less than the same messages in float32 (167 MB).",
        "  faults: 2 reconnects, 1 restart",
        "What next?",
        "  Apply it to new data: hierfl predict 'runs/one[red]' FILE",
        "  See charts and details: runs/one[red]/report.html",
        "",
        "This SHA-256 of the final weights shows whether two runs have ended the same:",
        f"model {'ab' * 32}",
        "results: runs/one[red]",
    ]


def test_the_title_has_a_name_that_the_user_has_given() -> None:
    named = CONFIG.model_copy(update={"name": "garden"})
    assert format_title(named, None) == "garden: hier-signsgd trains cnn on 2 edges and 6 devices"


def test_the_traffic_of_a_flower_app_has_a_line_per_link() -> None:
    summary = finished().summary
    assert format_traffic_lines(replace(summary, plain_bytes=summary.float32))[1:] == [
        "device up     2.40 MB  (plain: 76.8 MB, 32x)",
        "device down   2.40 MB  (plain: 76.8 MB, 32x)",
        "edge up        600 kB  (plain: 6.40 MB, 11x)",
        "edge down      840 kB  (plain: 7.04 MB, 8.4x)",
        "total         6.24 MB  (plain: 167 MB, 27x)",
        "1.20 bits per coordinate",
    ]


def test_votes_that_add_bytes_are_shown_as_no_saving() -> None:
    summary = replace(finished().summary, optimizer_votes=VoteCounts(1, 8).to_json())
    assert "total         6.24 MB" in format_traffic_lines(summary), "as stored by 0.9.0"
    plain = {link: size // 4 for link, size in summary.bytes.items()}
    assert format_traffic_lines(replace(summary, plain_bytes=plain))[5:8] == [
        "total         6.24 MB  (plain: 1.56 MB, 0.25x)",
        "no saving: that is 4.0 times the plain app's payload",
        "votes: 8 votes of all nodes, with 0 B of payload",
    ]


def test_a_model_without_numbers_is_not_compared_with_float32() -> None:
    """Such as the trees of XGBoost, which a Flower app sends as bytes."""
    summary = finished().summary
    summary = replace(summary, float32=dict.fromkeys(summary.float32, 0))
    assert format_traffic_lines(summary)[1] == "device up     2.40 MB"


def test_plain_lines_are_whole_in_a_narrow_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    console = Console(file=io.StringIO(), force_terminal=False)
    view = opened(CONFIG, console)
    view.handle(TrainingStarted(FORECAST))
    view.handle(finished())
    assert f"model {'ab' * 32}\n" in written(console)
    assert "\x1b" not in written(console)


# -- on a terminal --------------------------------------------------------------------------------


def test_live_from_the_start_to_the_end(clock: Clock) -> None:
    console = terminal()
    view = opened(CONFIG, console, clock)
    try:
        title = "hier-signsgd trains cnn on 2 edges and 6 devices"
        assert drawn(view)[:3] == [title, "runs/one[red]", "starting"]
        view.handle(Listening("127.0.0.1:4711"))
        view.handle(EdgePresence("east", True))
        view.handle(here("east", 2))
        assert drawn(view)[2:] == [
            "listening at 127.0.0.1:4711, waiting for west",
            "edge           devices",
            "east     here      2/3",
            "west  missing      0/3",
        ]
        view.handle(EdgePresence("west", True))
        view.handle(here("west", 3))
        assert drawn(view)[2] == "all edges are here"
        view.handle(TrainingStarted(FORECAST))
        assert drawn(view)[4] == "east      -     -          -       -        -  1 missing"
        clock.now += 30
        view.handle(step("east", 3, 2))
        view.handle(step("west", 3, 2, voters=2, payload=999))
        view.handle(EdgePresence("west", False))
        view.handle(evaluated(2))
        first, _, progress, result, *table = drawn(view)
        assert first == "hier-signsgd trains cnn (80,000 parameters) on 2 edges and 6 devices"
        assert progress.startswith("round 3/10  ━━━━━━━")
        assert progress.endswith("  25%  0:30  1:30 left")
        assert result == "accuracy 81.23%, loss 0.4568 after round 2; 8.0 steps/s"
        assert table == [
            "edge  round  step  step time  voters  payload",
            "east      3   2/4    42.7 ms     3/3  1.23 MB  1 missing",
            "west      3   2/4    42.7 ms     2/3    999 B    missing",
        ]
        view.handle(finished())
    finally:
        view.close()
    shown = Text.from_ansi(written(console)).plain
    assert "The payload was 6.24 MB, 27x less" in shown
    assert "faults" not in shown
    assert shown.rstrip().endswith("results: runs/one[red]")
    raw = written(console)
    assert raw.count("\x1b[?25l") == raw.count("\x1b[?25h") == 1  # the cursor is back


def test_a_round_that_is_not_evaluated_keeps_the_last_metrics(clock: Clock, tmp_path: Path) -> None:
    last = evaluated(3).metrics
    events: list[Event] = [
        TrainingStarted(FORECAST),
        evaluated(2),
        RoundEvaluated(replace(last, figures={})),
    ]
    view = opened(CONFIG, terminal(), clock)
    for event in events:
        view.handle(event)
    assert drawn(view)[3] == "accuracy 81.23%, loss 0.4568 after round 2; 8.0 steps/s"
    view.close()
    found = {figure.name: figure.value for figure in collect_exported_metrics(view)}
    assert found["hierfl_round"] == 3
    assert found["hierfl_metric"] == {"loss": 0.45678, "accuracy": 0.8123}
    StatusFileWriter(view, tmp_path)._update_status()
    assert read_status(tmp_path)["figures"] == "accuracy 81.23%  loss 0.4568"


def test_no_color_leaves_cursor_and_weight_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    console = Console(file=io.StringIO(), force_terminal=True, width=100)
    view = opened(CONFIG, console)
    for event in (
        EdgePresence("west", False),
        TrainingStarted(FORECAST),
        step("west", 3, 2, voters=2),
        evaluated(2),
        Problem("metrics.otlp failed"),
    ):
        view.handle(event)
    view.close()
    text = written(console)
    assert "west" in text and "metrics.otlp failed" in text
    assert not re.search(r"\x1b\[[\d;]*(3[0-7]|4[0-7]|9[0-7]|38|48)[\d;]*m", text)


def test_live_draws_by_itself_and_stops() -> None:
    class Noticing(io.StringIO):
        seen = threading.Event()

        def write(self, text: str) -> int:
            if "all edges are here" in text:
                self.seen.set()
            return super().write(text)

    file = Noticing()
    console = Console(file=file, force_terminal=True, force_interactive=True, width=80)
    view = opened(CONFIG, console)
    view.handle(Listening("127.0.0.1:1"))
    view.handle(EdgePresence("east", True))
    view.handle(EdgePresence("west", True))
    assert file.seen.wait(30)
    view.close()
    after = file.getvalue()
    view.handle(EdgePresence("east", False))
    view.close()
    assert file.getvalue() == after


def test_long_names_are_truncated_but_numbers_are_not() -> None:
    name = "the-edge-in-the-attic-of-the-house-by-the-lake"
    config = resolve_config(load_config(None, [f"edges=[{{name: {name}, devices: 3}}]"]))
    view = opened(config, terminal())
    assert drawn(view, 40)[-1] == "the-edge-in-the-attic…  missing      0/3"
    view.handle(TrainingStarted(FORECAST))
    view.handle(step(name, 3, 2))
    assert drawn(view, 60)[-1] == "the-edge-in-the…      3  2/15    42.7 ms     3/3  1.23 MB"
    view.close()


@pytest.mark.medium
def test_many_edges_fit_into_the_terminal() -> None:
    edges = ", ".join(f"{{name: e{n}, devices: 1}}" for n in range(100))
    config = resolve_config(load_config(None, [f"edges=[{edges}]"]))
    console = terminal()
    view = opened(config, console)
    view.handle(TrainingStarted(FORECAST))
    first = written(console)
    assert len(Text.from_ansi(first).plain.splitlines()) <= 30
    view.close()


def test_a_terminal_that_has_gone_stops_nothing() -> None:
    class Gone(io.StringIO):
        def write(self, text: str) -> int:
            raise OSError(5, "Input/output error")

    console = Console(file=Gone(), force_terminal=True, force_interactive=True, width=80)
    view = opened(CONFIG, console)
    view.handle(TrainingStarted(FORECAST))
    view.handle(finished())
    view.close()
    assert not console._buffer


# -- which of them, and what harm they may do -----------------------------------------------------


@pytest.mark.parametrize(
    ("is_terminal", "is_interactive", "kind"),
    [(True, True, TerminalView), (True, False, PlainTextView), (False, None, PlainTextView)],
)
def test_the_right_kind_of_view_is_chosen(
    is_terminal: bool, is_interactive: bool | None, kind: type[View]
) -> None:
    console = Console(
        file=io.StringIO(), force_terminal=is_terminal, force_interactive=is_interactive
    )
    view = open_console_view(RunState(CONFIG), FOLDER, console)
    assert isinstance(view, kind)
    view.close()


def test_a_log_file_is_no_terminal_whatever_the_environment_says(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setattr(sys, "stdout", io.StringIO())
    assert isinstance(open_console_view(RunState(CONFIG), FOLDER), PlainTextView)


class Broken(View):
    def handle(self, event: Event) -> None:
        raise SystemExit(1) if isinstance(event, Listening) else OSError("no space left")

    def close(self) -> None:
        raise KeyError("nothing to close")


def test_a_broken_view_harms_nobody_and_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    view = ErrorIsolatingView(Broken())
    view.handle(Listening("a:1"))
    view.handle(EdgePresence("east", True))
    view.handle(TrainingStarted(FORECAST))
    view.handle(finished())
    view.close()
    assert [record.getMessage() for record in caplog.records] == ["the view failed: SystemExit: 1"]


def test_progress_of_an_edge_that_does_not_exist_changes_nothing() -> None:
    view = opened(CONFIG, terminal())
    before = drawn(view)
    view.handle(step("nowhere", 1, 1))
    assert drawn(view) == before
    view.close()


@pytest.mark.medium
def test_a_view_of_ones_own_sees_a_whole_run_in_order(tmp_path: Path) -> None:
    class Seen(View):
        def __init__(self) -> None:
            self.events: list[Event] = []

        def handle(self, event: Event) -> None:
            self.events.append(event)

    config = resolve_config(
        load_config(
            None,
            [
                "runtime=memory",
                "data.dataset=digits",
                "model=mlp",
                "algorithm.rounds=2",
                "algorithm.edge_steps=3",
            ],
        )
    )
    seen = Seen()
    run_in_memory(config, tmp_path, seen)
    first, last = seen.events[0], seen.events[-1]
    assert isinstance(first, TrainingStarted) and isinstance(last, RunFinished)
    steps = [event for event in seen.events if isinstance(event, EdgeProgress)]
    assert {event.edge for event in steps} == {"east", "west"}
    progress = [event.progress for event in steps if isinstance(event.progress, StepDone)]
    assert max(done.round for done in progress) == 2
    rounds = [event.metrics for event in seen.events if isinstance(event, RoundEvaluated)]
    lines = [json.loads(line) for line in (tmp_path / "metrics.jsonl").open()]
    assert [metrics.to_json() for metrics in rounds] == lines
    assert [*lines[0]][:7] == ["round", "steps", "wall_s", "loss", "accuracy", "train_loss", "lr"]
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert last.summary.to_json() == summary
    assert "wire" not in summary


def test_spaces_in_the_name_of_a_metric_stay() -> None:
    assert format_metrics({"loss": 0.5, "error  5": 0.25}) == "error  5 0.2500, loss 0.5000"


def test_the_table_misses_a_device_that_need_not_come_only_after_it_has_joined():
    config = load_config(None, ["edges.0.devices=4", "edges.0.least=3"])
    view = opened(config, terminal(), Clock())
    try:
        view.handle(EdgePresence("east", True))
        view.handle(EdgeProgress("east", DevicesAttached(3, 4, ("east-3",))))
        view.handle(TrainingStarted(FORECAST))
        view.handle(step("east", 1, 1))
        assert drawn(view)[-2].endswith("3/3  1.23 MB")
        view.handle(EdgeProgress("east", DevicesAttached(4, 4, ())))
        view.handle(EdgeProgress("east", DevicesAttached(3, 4, ("east-3",))))
        assert drawn(view)[-2].endswith("3/4  1.23 MB  1 missing")
    finally:
        view.close()
