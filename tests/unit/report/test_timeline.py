"""The report draws a round from nodes.csv, and says which nodes hold it back and why."""

from __future__ import annotations

import re
from dataclasses import replace
from html import unescape
from pathlib import Path

import pytest

from hierfl.config import make_config
from hierfl.report.page import render_report
from hierfl.report.round_times import group_rounds
from hierfl.report.timeline import MAX_BARS, render_timeline
from hierfl.runs.node_table import NodeRow, format_node_rows
from tests.support.samples.timelines import FAST, make_rows, make_run, render
from tests.unit.conftest import Run


def read_bars(html: str) -> dict[str, list[tuple[str, float]]]:
    """Return the parts of each node's bar, as (class, percent of its phase), in drawn order."""
    lanes = re.findall(r'<div class="lane[ "].*?<span[^>]*>(.*?)</span>(.*?)</div>', html, re.S)
    part = re.compile(r'<i class="(.*?)" style="width:(.*?)%"')
    return {
        unescape(name): [(kind, float(width)) for kind, width in part.findall(bar)]
        for name, bar in lanes
    }


def test_a_late_device_does_not_lengthen_the_round(tmp_path: Path) -> None:
    late = NodeRow(1, "c", "device", "train", 6.0, 2.0, 0.0, parent="east")
    html = render(tmp_path, [*make_rows({"a": FAST, "b": FAST}, length=2.0), late])
    assert "Round 1: 2 s" in html and "from earlier rounds: c." in html
    assert read_bars(html)["c"] == [("compute", 75.0), ("transfer", 25.0)]


def test_the_wait_for_late_nodes_at_the_end_makes_no_longest_round(tmp_path: Path) -> None:
    rows = [row for number in range(1, 5) for row in make_rows({"a": FAST}, number)]
    rows += make_rows({"a": FAST}, 4, length=5.0, phase="evaluate")
    assert "The longest round" not in render(tmp_path, rows)


def test_rows_that_are_left_out_are_named(tmp_path: Path) -> None:
    html = render(tmp_path, [*make_rows({"a": FAST}), NodeRow(1, "b", "sum")])
    assert "nodes.csv: 1 row is left out: line 5 (role" in html


def test_bars_are_to_scale_and_the_straggler_comes_first(tmp_path: Path) -> None:
    html = render(tmp_path, make_rows({"a": FAST, "b": (1.5, 0.25), "c": FAST}, length=2.0))
    bars = read_bars(html)
    assert [*bars] == ["cloud", "east", "b", "a", "c"]
    assert bars["b"] == [("compute", 75.0), ("transfer", 12.5), ("wait", 12.5)]
    assert bars["cloud"] == [("compute", 0.5), ("wait", 99.5)]
    assert re.findall('class="lane slow" title="(.)', html) == ["b"]
    assert "Round 1: 2 s" in html and "it is the only round" in html


def test_a_slow_link_and_a_slow_cpu_are_told_apart(tmp_path: Path) -> None:
    html = render(tmp_path, make_rows({"a": FAST, "b": (0.5, 0.01), "c": (0.1, 0.8)}))
    assert (
        "The slowest device is c, because of its link: it computes for 100 ms and transfers for "
        "800 ms, the others for 100 ms and 10 ms (median). What would help: a faster link"
    ) in html
    assert "b is slow too, because of its computing" in html


def test_the_cause_is_where_a_device_differs_from_the_others(tmp_path: Path) -> None:
    html = render(tmp_path, make_rows({"a": (0.5, 0.01), "b": (0.5, 0.3), "c": (0.5, 0.01)}))
    assert "b, because of its link" in html


def test_equally_fast_devices_have_no_straggler(tmp_path: Path) -> None:
    html = render(tmp_path, make_rows({"a": FAST, "b": (0.11, 0.01), "c": FAST}))
    assert "No device stands out. The slowest device is b" in html and "lane slow" not in html


def test_no_link_is_blamed_if_all_devices_transfer_alike(tmp_path: Path) -> None:
    html = render(tmp_path, make_rows({"a": (0.06, 0.09), "b": (0.05, 0.11), "c": (0.06, 0.09)}))
    assert "No device stands out" in html
    assert "faster link" not in html and "its link" not in html


@pytest.mark.parametrize(("slow_devices", "is_blamed"), [("abcab", False), ("abbbc", True)])
def test_a_link_is_blamed_only_if_it_is_slow_in_most_rounds(
    tmp_path: Path, slow_devices: str, is_blamed: bool
) -> None:
    rows = []
    for number, name in enumerate(slow_devices, 1):
        rows += make_rows(dict.fromkeys("abc", FAST) | {name: (0.1, 0.5)}, number)
    html = render(tmp_path, rows)
    assert "The slowest device is" in html
    assert ("because of its link" in html) == ("faster link" in html) == is_blamed


def test_an_edge_with_a_slow_link_is_named(tmp_path: Path) -> None:
    rows = make_rows({"a": FAST, "b": FAST, "c": FAST})
    rows[1] = replace(rows[1], transfer_s=0.8, wait_s=0.19)
    html = render(tmp_path, rows)
    assert "east takes longer than any device: it computes for 10 ms and transfers for 800" in html
    assert "What would help" not in html


def test_throttling_is_named_and_the_report_has_one_explanation(tmp_path: Path) -> None:
    rows = make_rows({"a": FAST, "b": (0.9, 0.01), "c": FAST})
    rows[3] = replace(rows[3], throttled="heat")
    costs = {"a": {"answer_s": 0.2, "gradient_s": 0.1}}
    html = render(tmp_path / "with", rows, **costs)
    assert re.findall("The slowest device is (.)", html) == ["b"] and "a heat sink" in html
    without = render(tmp_path / "without", None, **costs)
    assert "The slowest device is a" in without and "Timeline" not in without


def test_a_busy_machine_is_the_cause_only_if_the_others_are_not_busy(tmp_path: Path) -> None:
    rows = make_rows({"a": FAST, "b": (0.9, 0.01), "c": FAST})
    busy = {"crowded": True}
    assert "other processes keep busy" in render(tmp_path, rows, b=busy)
    assert "other processes keep busy" not in render(tmp_path, rows, a=busy, b=busy, c=busy)


def test_devices_that_share_a_process_are_slow_together(tmp_path: Path) -> None:
    edges = [{"name": "east", "devices": [*"abc"]}]
    config = make_config({"edges": edges, "hosts": {"laptop": ["a", "b"]}})
    html = render(tmp_path, make_rows(dict.fromkeys("abc", FAST)), config=config)
    assert "the host laptop compute one after the other, for 200 ms in all" in html
    html = render(tmp_path, make_rows({"a": FAST, "b": FAST, "c": (0.5, 0.0)}), config=config)
    assert "the host laptop" not in html


def test_the_median_round_is_drawn_and_a_much_longer_one_is_offered(tmp_path: Path) -> None:
    lengths = {1: 9.0, 2: 1.0, 3: 5.0, 4: 1.2}
    devices = {"a": FAST, "b": (0.5, 0.01), "c": FAST}
    rows = [
        row for round_and_length in lengths.items() for row in make_rows(devices, *round_and_length)
    ]
    html = render(tmp_path, rows)
    assert re.findall("<figcaption>Round (.*?)<", html) == ["4: 1.2 s", "3: 5 s"]
    assert "Round 4 is drawn because it has the median length" in html
    assert "<summary>The longest round, 3, took 5 s" in html and "slowest in 4 of 4 rounds" in html


def test_the_phases_of_a_flower_app_follow_each_other(tmp_path: Path) -> None:
    train = make_rows({"a": FAST, "b": (1.5, 0.0), "c": FAST}, length=3.0)
    evaluate = make_rows({"a": FAST, "b": (0.5, 0.0)}, phase="evaluate")
    config = make_config({"app": {"path": "."}, "edges": [{"name": "east", "devices": [*"abc"]}]})
    html = render(tmp_path, [*evaluate, *train], config=config)
    assert "train 3 s, then evaluate 1 s" in html and "it computes for 2 s" in html
    assert read_bars(html)["b"] == [("compute", 50.0), ("wait", 50.0)] * 2
    assert re.findall(r'<span style="width:(.*?)%', html)[:2] == ["75.00", "25.00"]
    assert "less work in a round" in html and "quorum.devices" not in html


def test_unknown_times_and_estimates_are_not_shown_as_measurements(tmp_path: Path) -> None:
    rows = make_rows({"a": FAST, "b": (0.9, 0.0), "c": FAST})
    rows[2] = replace(rows[2], estimated=("transfer_s",))
    rows[3] = replace(rows[3], transfer_s=None, estimated=("compute_s",))
    rows[4] = NodeRow(1, "c", "device", parent="east")
    html = render(tmp_path, rows)
    bars = read_bars(html)
    assert bars["b"] == [("response", 90.0), ("wait", 10.0)] and bars["c"] == []
    assert ("transfer estimate", 1.0) in bars["a"] and "<span>unknown</span>" in html
    assert "The slowest device is b: it answers in 900 ms; the others answer in 110 ms" in html
    assert "because of its" not in html and "an estimate</li>" in html


def test_a_minority_that_reports_its_computing_does_not_stand_for_all(tmp_path: Path) -> None:
    rows = make_rows({"a": FAST, "b": (0.1, 0.8), "c": (0.5, 0.01)})
    rows[2] = replace(rows[2], transfer_s=None, estimated=("compute_s",))
    html = render(tmp_path, rows)
    assert "b, because of its link" in html and "the others answer in 305 ms (median)" in html


def test_nodes_without_a_row_are_named(tmp_path: Path) -> None:
    assert "have not reported it: b." in render(tmp_path, make_rows({"a": FAST, "c": FAST}))


def test_with_privacy_no_device_is_called_absent(tmp_path: Path) -> None:
    config = make_config({"edges": [{"name": "east", "devices": 3}], "privacy": {"epsilon": 8}})
    html = render(tmp_path, make_rows({}), config=config)
    assert "With privacy, devices report no times." in html and "were absent" not in html


@pytest.mark.parametrize(
    "rows",
    [
        [],
        [NodeRow(1, "a", "device")],
        [NodeRow(1, "a", "device", compute_s=-1.0, wait_s=0.0)],
    ],
)
def test_without_any_time_there_is_no_timeline(tmp_path: Path, rows: list[NodeRow]) -> None:
    assert "Timeline" not in render(tmp_path, rows)


def test_names_stay_text_and_parents_may_be_unknown_or_circular(tmp_path: Path) -> None:
    name = '"><script>alert(1)</script>'
    rows = [
        NodeRow(1, name, "device", name, 0.9, 0.0, 0.1, parent="nobody"),
        NodeRow(1, "x", "edge", "train", 0.1, parent="y"),
        NodeRow(1, "y", "edge", "train", 0.1, parent="x"),
        NodeRow(1, "x", "device", "empty", 0.0, parent="x"),
    ]
    html = render(tmp_path, rows)
    assert "<script>" not in html and {*read_bars(html)} == {name, "x", "y"}


def test_of_very_many_nodes_the_slowest_devices_and_their_parents_are_drawn(tmp_path: Path) -> None:
    html = render(tmp_path, make_rows({f"d{i}": (0.1 + i / 1e4, 0.0) for i in range(1000)}))
    bars = [*read_bars(html)]
    assert len(bars) == MAX_BARS and bars[:3] == ["cloud", "east", "d999"]
    assert f"Not drawn: {1002 - MAX_BARS} faster nodes" in html


def test_each_of_several_runs_has_its_own_timeline_if_it_has_the_file(tmp_path: Path) -> None:
    slow = (0.9, 0.01)
    html = render_report(
        [
            make_run(tmp_path / "one", make_rows({"a": slow, "b": FAST})),
            make_run(tmp_path / "none", None),
            make_run(tmp_path / "two", make_rows({"a": FAST, "b": slow})),
        ]
    )
    found = re.findall("open><summary>(.*?)</summary><p[^>]*>The slowest device is (.)", html)
    assert found == [("one", "a"), ("two", "b")]


def test_the_command_draws_the_files_of_scripts(hierfl: Run) -> None:
    rows = [replace(row, parent="cloud") for row in make_rows({"a": FAST, "b": (0.1, 0.8)})[2:]]
    for name in ("one.csv", "two.csv"):
        Path(name).write_bytes(format_node_rows(rows, with_header=True))
    assert hierfl("report", "one.csv").out == "report: report.html\n"
    html = Path("report.html").read_text("utf-8")
    assert [*read_bars(html)] == ["b", "a"] and "a faster link, or smaller messages" in html
    assert hierfl("report", "one.csv", "two.csv", "--out", "both.html").code == 0
    assert Path("both.html").read_text("utf-8").count("<figure") == 2


def test_the_command_refuses_another_table(hierfl: Run) -> None:
    Path("table.csv").write_text("algorithm,accuracy\nef-lion,0.9\n")
    done = hierfl("report", "table.csv")
    assert done.code == 2 and "table.csv has no times of nodes" in done.err
    assert not Path("report.html").exists()


def test_more_tiers_than_python_has_frames_are_drawn() -> None:
    rows = [NodeRow(1, f"e{n + 1}", "edge", compute_s=1.0, parent=f"e{n}") for n in range(2000)]
    html = render_timeline(group_rounds(rows))
    assert html.index(">e1<") < html.index(">e2<") < html.index(">e100<")
