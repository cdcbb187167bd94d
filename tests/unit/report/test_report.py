"""The report's figures come from the run folder; the page needs nothing from outside."""

from __future__ import annotations

import json
import os
import re
import shutil
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hierfl import Topology, run
from hierfl.config.sections import Evaluate
from hierfl.records.events import RunEvent
from hierfl.report.chart import ChartSeries, choose_ticks, render_legend, render_line_chart
from hierfl.report.headline import describe_result
from hierfl.report.page import render_report
from hierfl.report.plot import plot_runs
from hierfl.report.sections import list_metric_columns
from hierfl.runs.results import Metrics, load_run_result, load_run_results
from tests.unit.conftest import Run

EXAMPLE = Path(__file__).parents[3] / "examples" / "digits.yaml"


class Page(HTMLParser):
    """The text of a page's cells, and whatever it would load."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.cells: list[str] = []
        self.loads: list[str] = []
        self.open: list[str] = []
        self.feed(text)
        assert not self.open, "an element is not closed"

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.loads += [value or "" for name, value in attrs if name in ("src", "href")]
        if tag == "td":
            self.cells.append("")
        if tag not in ("meta",):
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        pass

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if "td" in self.open:
            self.cells[-1] += data


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with two finished runs, of which `runs` gives each test a copy."""
    folder = tmp_path_factory.mktemp("made")
    for out, name in {"signs": "hier-signsgd", "sgd": "hier-sgd"}.items():
        chosen = Topology(EXAMPLE).replace("algorithm.rounds=3", f"algorithm.name={name}")
        run(chosen, runtime="memory", out=folder / out, progress=False)
    return folder


@pytest.fixture
def runs(hierfl: Run, made: Path, tmp_path: Path) -> list[Path]:
    return [Path(shutil.copytree(made / name, tmp_path / name)) for name in ("signs", "sgd")]


def test_the_report_matches_the_run_folders(hierfl: Run, runs: list[Path]) -> None:
    assert hierfl("report", *runs, "--out", "both.html").code == 0
    text = Path("both.html").read_text()
    page = Page(text)
    assert page.loads == []
    assert "<script" not in text
    for folder in runs:
        last = json.loads((folder / "metrics.jsonl").read_text().splitlines()[-1])
        summary = json.loads((folder / "summary.json").read_text())
        assert f"{last['accuracy']:.2%}" in page.cells
        assert summary["model_sha256"][:12] in page.cells
        assert summary["algorithm"] in page.cells
    assert "algorithm.name" in page.cells  # what differs


def test_the_table_of_an_unfinished_run_has_its_last_evaluation(runs: list[Path]) -> None:
    (runs[0] / "summary.json").unlink()
    file = runs[0] / "metrics.jsonl"
    rows = [json.loads(line) for line in file.read_text().splitlines()]
    del rows[-1]["accuracy"], rows[-1]["loss"], rows[-1]["metrics"]
    file.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    assert f"{rows[-2]['accuracy']:.2%}" in Page(render_report([load_run_result(runs[0])])).cells


@pytest.mark.medium
def test_a_report_opens_with_the_result_and_the_main_chart(runs: list[Path]) -> None:
    summaries = [json.loads((folder / "summary.json").read_text()) for folder in runs]
    signs, sgd = (describe_result([load_run_result(folder)]) for folder in runs)
    found = re.fullmatch(
        r"After 3 rounds in .* s, the accuracy is (.*) and the network would carry about (.*) (.B)"
        r"\. The payload is (.*) (.B), instead of (.*) (.B) for the same messages in float32\.",
        signs,
    )
    assert found and found[1] == f"{summaries[0]['accuracy']:.2%}"
    units = {"kB": 1e3, "MB": 1e6}
    for key, number, unit in (
        ("network_bytes", found[2], found[3]),
        ("bytes", found[4], found[5]),
        ("float32", found[6], found[7]),
    ):
        assert float(number) * units[unit] == pytest.approx(sum(summaries[0][key].values()), 0.01)
    assert "float32" not in sgd

    opening = render_report([load_run_result(runs[0])]).partition("<h2>")[0]
    assert signs in opening and "accuracy against round" in opening and "<svg" in opening

    low, high = sorted(
        (run_summary["accuracy"], run.name)
        for run_summary, run in zip(summaries, runs, strict=True)
    )
    assert describe_result(load_run_results(runs)) == (
        f"The last accuracy ranges from {low[0]:.2%} ({low[1]}) to {high[0]:.2%} ({high[1]})."
    )


def test_the_result_names_the_round_of_an_earlier_evaluation(runs: list[Path]) -> None:
    whole = load_run_result(runs[0])
    last = {key: whole.metrics[-1][key] for key in ("round", "steps", "wall_s", "bytes")}
    unfinished = replace(whole, summary=None, metrics=Metrics([*whole.metrics[:2], last]))
    assert f"is {whole.metrics[1]['accuracy']:.2%} (in round 2)" in describe_result([unfinished])
    assert describe_result([replace(unfinished, metrics=Metrics([]))]) == "No round is done yet."


def test_a_warning_is_shown_below_the_result(runs: list[Path]) -> None:
    whole = load_run_result(runs[0])
    absences = "absent: west with its 3 devices in 2 of 3 rounds"
    text = render_report(
        [replace(whole, summary={**(whole.summary or {}), "warnings": [absences]})]
    )
    assert absences in text.partition("<svg")[0]


def test_moves_have_a_mark_of_their_own(runs: list[Path]) -> None:
    move = {"wall_s": 0.0, "node": "west-0", "what": "has moved from west to east", "bad": False}
    events = (RunEvent.from_json(move).to_json(),)
    text = render_report([replace(load_run_result(runs[0]), events=events)])
    assert text.count('<line class="move"') == text.count('<li class="mark move">') == 2
    assert "<td>west-0</td><td>has moved from west to east</td>" in text


def test_each_round_is_a_point_of_the_curve(runs: list[Path]) -> None:
    text = render_report([load_run_result(runs[0])])
    lines = re.findall(r'<polyline points="([^"]*)"', text)
    assert lines
    assert all(len(line.split()) == 3 for line in lines)


def test_every_run_leaves_its_report_and_what_float32_would_have_sent(runs: list[Path]) -> None:
    signs, sgd = (Page((run / "report.html").read_text()) for run in runs)
    summary = json.loads((runs[0] / "summary.json").read_text())
    assert 25 < summary["float32"]["device_up"] / summary["bytes"]["device_up"] < 32.1
    assert any("float32: " in cell for cell in signs.cells)
    assert summary["model_sha256"] in signs.cells
    summary = json.loads((runs[1] / "summary.json").read_text())
    assert summary["float32"]["device_up"] == summary["bytes"]["device_up"]
    assert any(", 1x)" in cell for cell in sgd.cells)


@pytest.mark.medium
def test_a_run_whose_report_fails_is_done_all_the_same(
    hierfl: Run,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def broken(runs: object) -> str:
        # If the cloud is killed now, it must end the run again: its edges still wait for that.
        assert not (tmp_path / "run" / "summary.json").exists()
        raise ZeroDivisionError("no figure")

    monkeypatch.setattr("hierfl.report.page.render_report", broken)
    sets = ["--set", "runtime=memory", "--set", "algorithm.rounds=1"]
    assert hierfl("run", EXAMPLE, *sets, "--out", tmp_path / "run").code == 0
    assert (tmp_path / "run" / "summary.json").is_file()
    assert not (tmp_path / "run" / "report.html").exists()
    assert "no report.html was written: ZeroDivisionError: no figure" in caplog.text


def test_a_report_of_one_run_lies_in_its_folder(hierfl: Run, runs: list[Path]) -> None:
    (runs[0] / "report.html").unlink()
    assert hierfl("report", runs[0]).code == 0
    assert (runs[0] / "report.html").is_file()


@pytest.mark.medium
@pytest.mark.parametrize("ending", ["png", "svg", "pdf"])
def test_plots_are_written_in_each_format(hierfl: Run, runs: list[Path], ending: str) -> None:
    pytest.importorskip("matplotlib")
    assert hierfl("plot", *runs, "--x", "bytes", "-o", f"f.{ending}").code == 0
    assert Path(f"f.{ending}").stat().st_size > 1000


def test_the_metric_of_the_topology_is_the_first(runs: list[Path]) -> None:
    result = load_run_result(runs[0])
    assert list_metric_columns([result])[0] == "accuracy"
    judged = result.config.model_copy(update={"evaluate": Evaluate(metric="recall", mode="max")})
    rows = Metrics(
        [{**row, "metrics": {**row["metrics"], "recall": 0.5}} for row in result.metrics]
    )
    names = list_metric_columns([replace(result, config=judged, metrics=rows, summary=None)])
    assert names[:2] == ["recall", "accuracy"]


@pytest.mark.medium
def test_a_plot_shows_the_main_metric(hierfl: Run, runs: list[Path]) -> None:
    """A task without accuracy has another one."""
    pytest.importorskip("matplotlib")
    for file in (runs[0] / "metrics.jsonl", runs[0] / "summary.json"):
        file.write_text(file.read_text().replace('"accuracy"', '"r2"'))
    assert hierfl("plot", runs[0], "-o", "f.svg").code == 0


def test_invalid_plot_requests_are_refused(hierfl: Run, runs: list[Path]) -> None:
    pytest.importorskip("matplotlib")
    assert hierfl("plot", runs[0], "--y", "acuracy").code == 2
    assert hierfl("plot", runs[0], "--x", "rounds").code == 2
    assert hierfl("plot", runs[0], "-o", "f.nonsense").code == 2
    assert hierfl("plot", "nowhere").code == 2
    for full in ("f.pdf", "f.png"):
        Path(full).symlink_to("/dev/full")
        assert "No space left on device" in hierfl("plot", runs[0], "-o", full).err


def test_many_runs_differ_in_colour_or_dashes() -> None:
    styles = re.findall('<li class="([^"]*)">', render_legend([str(i) for i in range(24)]))
    assert len(set(styles)) == 24


def test_a_run_has_the_colour_of_the_legend_also_beside_one_without_the_metric(
    runs: list[Path],
) -> None:
    metrics = runs[0] / "metrics.jsonl"
    metrics.write_text(metrics.read_text().replace('"accuracy"', '"recall"'))
    page = render_report([load_run_result(run) for run in runs])
    first, second = (run.name for run in runs)
    assert f'<li class="c1 d1">{second}</li>' in page
    assert set(re.findall(r'<g class="(c\d) d\d">.*?<title>(\w+): ', page)) == {
        ("c0", first),
        ("c1", second),
    }


def test_names_are_text_not_markup(runs: list[Path]) -> None:
    odd = runs[0].rename(runs[0].with_name("<script>alert(1)<"))
    assert "<script" not in render_report([load_run_result(odd), load_run_result(runs[1])])


@given(st.floats(-1e6, 1e6), st.floats(1e-3, 1e6))
def test_ticks_enclose_the_values_and_are_few(low: float, span: float) -> None:
    ticks = choose_ticks(low, low + span)
    assert len(ticks) <= 7
    assert ticks[0] <= low + span * 1e-6 and low - span * 1e-6 < ticks[1]
    assert ticks[-2] < low + span * (1 + 1e-6) and low + span * (1 - 1e-6) <= ticks[-1]


@given(st.lists(st.tuples(st.floats(1, 1e9), st.floats(-1e3, 1e3)), min_size=1, max_size=20))
def test_every_point_lies_within_the_chart(points: list[tuple[float, float]]) -> None:
    for axis in ("round", "bytes"):  # the second is logarithmic, unless all points are near 1
        svg = render_line_chart([ChartSeries("a", points), ChartSeries("b", [(1, 0)])], axis, "y")
        drawn = re.search(r'points="([^"]*)"', svg)
        assert drawn is not None
        for place in drawn[1].split():
            x, y = map(float, place.split(","))
            assert 0 <= x <= 560
            assert 0 <= y <= 280


@pytest.mark.medium
def test_names_arrive_as_they_are(runs: list[Path], tmp_path: Path) -> None:
    """Metrics and folders may be named like rows of a table, formulas, or not in Unicode."""
    names = ["_old", "$5 or $6", os.fsdecode(b"M\xfcller")]
    for name in names:
        folder = shutil.copytree(runs[0], tmp_path / name)
        rows = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
        odd = {"time": 0.125, "a_b": 0.25, "a b": 0.375, "<b>": 0.5}
        (folder / "metrics.jsonl").write_text("".join(json.dumps(r | odd) + "\n" for r in rows))
    found = load_run_results([tmp_path / name for name in names])
    cells = Page(render_report(found)).cells
    for name, value in odd.items():
        assert [*cells[cells.index(name) :][:2]] == [name, f"{value:.4f}"]
    assert cells.count("time") == 2
    texts = plot_runs(found, "round", "a_b").axes[0].get_legend().get_texts()
    assert [text.get_text() for text in texts] == ["_old", "$5 or $6", r"M\xfcller"]
    assert not any(text.get_parse_math() for text in texts)


def test_the_comparison_with_training_alone_has_bars_from_zero(made: Path) -> None:
    result = load_run_result(made / "signs")
    values = {"alone": -0.25, "common": 0.5, "adapted": None, "used": 0.75}
    metrics = {kind: {"r2": value} for kind, value in values.items()}
    record = {"devices": 2, "metric": "r2", "metrics": metrics, "uses": {"common": 2}}
    text = render_report([replace(result, summary={**result.summary, "adaptation": record})])
    bars = re.findall(r'<rect class="c." x="(.*?)" y=".*?" width="(.*?)"', text)
    (left, quarter), *others = [(float(x), float(width)) for x, width in bars]
    assert others == [(left + quarter, 2 * quarter), (left + quarter, 3 * quarter)]
    assert "higher is better" in text and not Page(text).loads


@pytest.mark.parametrize(("factor", "power", "charts"), [(1, 1, 1), (40, 1, 1), (1, 2, 2)])
def test_no_curve_is_drawn_twice(made: Path, factor: int, power: int, charts: int) -> None:
    result = load_run_result(made / "signs")
    for line in result.metrics:
        line["mse"] = line["metrics"]["mse"] = factor * line["loss"] ** power
    assert (
        len(re.findall("<figcaption>(mse|loss) against round", render_report([result]))) == charts
    )
