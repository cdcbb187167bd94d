"""Run folders are read back: whole, unfinished, damaged."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from hierfl.config import make_config
from hierfl.errors import ConfigError
from hierfl.report.page import render_report
from hierfl.runs.results import Metrics, load_run_result, load_run_results
from hierfl.runs.status import format_status, read_status

LINKS = ("device_up", "device_down", "edge_up", "edge_down")


def row(round_: int, **more: object) -> dict[str, object]:
    sent = {link: 600 * round_ for link in LINKS}
    return {"round": round_, "steps": 5 * round_, "wall_s": 0.5 * round_, "bytes": sent, **more}


def folder(tmp_path: Path, rows: list[dict[str, object]], summary: object = None) -> Path:
    config = make_config({"name": "attic", "edges": [{"name": "east", "devices": 3}]})
    (tmp_path / "config.yaml").write_text(config.to_yaml())
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    if summary is not None:
        (tmp_path / "summary.json").write_text(json.dumps(summary))
    return tmp_path


def test_a_run_in_progress(tmp_path: Path) -> None:
    run = load_run_result(folder(tmp_path, [row(1, accuracy=0.5), row(2), row(3, accuracy=0.75)]))
    assert run.summary is None
    assert (run.devices, run.config.name, run.damaged) == (3, "attic", ())
    assert run.metrics.names() == ["round", "steps", "wall_s", "accuracy"]
    assert run.metrics.column("accuracy") == [0.5, None, 0.75]
    assert run.bytes == {link: 1800 for link in LINKS}


def test_the_status_of_a_run_in_one_process_is_that_of_its_results(tmp_path: Path) -> None:
    """Such a run writes no status."""
    folder(tmp_path, [row(1, accuracy=0.5, loss=0.0), row(2)])
    assert format_status(read_status(tmp_path)) == [
        "attic: stopped, round 2 of 40, accuracy 50.00%  loss 0.0000"
    ]
    (tmp_path / "summary.json").write_text(json.dumps({"bytes": dict.fromkeys(LINKS, 7)}))
    assert format_status(read_status(tmp_path))[0].startswith(
        "attic: finished, round 2 of 40, accuracy"
    )


def test_a_column_that_no_round_has_is_refused() -> None:
    """But not one that other rounds or runs have: a program may ask each of them."""
    metrics = Metrics([row(1, train_loss=2.0), row(2, loss=1.0, recall=0.5), row(3, recall=None)])
    assert metrics.column("recall") == [None, 0.5, None]
    assert metrics[:1].column("recall") == metrics[:1].column("mse") == [None]
    assert metrics.column("epsilon") == metrics.column("wire.device_up") == [None] * 3
    assert metrics.column("bytes.device_up") == [600, 1200, 1800]
    assert [metrics.column(name)[0] for name in metrics[0]] == [1, 5, 0.5, None, 2.0]
    for typo in ("recal", "bytes.up"):
        with pytest.raises(ConfigError, match=f"no column '{typo}'") as error:
            metrics.column(typo)
        assert "round, steps, wall_s, bytes.device_up, " in str(error.value.hint)
        assert "train_loss, loss, recall." in str(error.value.hint)
    assert Metrics([row(1, train_loss=2.0)]).column("recall") == [None], "not evaluated yet"


def test_metrics_are_shown_as_a_table() -> None:
    metrics = Metrics([row(1), *(row(i, loss=1 / i) for i in range(2, 1001))])
    lines = str(metrics).splitlines()
    assert len(lines) == 12 and len({*map(len, lines)}) == 1
    assert [line.split() for line in lines[:3]] == [
        ["round", "steps", "wall_s", "loss"],
        ["1", "5", "0.5", "-"],
        ["2", "10", "1", "0.5"],
    ]
    assert lines[-1].split() == ["1000", "5000", "500", "0.001"]
    assert str(Metrics([])) == "Metrics([])"


def test_a_curve_has_the_rounds_in_which_there_is_a_value(tmp_path: Path) -> None:
    run = load_run_result(folder(tmp_path, [row(1, accuracy=0.5), row(2), row(3, accuracy=0.75)]))
    assert run.curve("round", "accuracy") == ([1, 3], [0.5, 0.75])
    assert run.curve("bytes", "accuracy") == ([400, 1200], [0.5, 0.75])
    assert run.curve("bytes_all", "accuracy")[0] == [2400, 7200]
    assert run.curve("wall_s", "accuracy")[0] == [0.5, 1.5]


def test_the_bytes_of_a_run_that_is_done_are_the_summarys(tmp_path: Path) -> None:
    sent = dict.fromkeys(LINKS, 7)
    assert load_run_result(folder(tmp_path, [row(1)], {"bytes": sent})).bytes == sent


@pytest.mark.some(2)
@pytest.mark.parametrize("line", ["{", '{"round": 2}', "[]", "null", "\x00\x01", "[" * 100_000])
def test_damaged_lines_are_named_and_left_out(tmp_path: Path, line: str) -> None:
    metrics = folder(tmp_path, [row(1), row(3)]) / "metrics.jsonl"
    first, second = metrics.read_text().splitlines()
    metrics.write_text(f"{first}\n{line}\n{second}\n")
    run = load_run_result(tmp_path)
    assert [row["round"] for row in run.metrics] == [1, 3]
    assert run.damaged == ("line 2 of metrics.jsonl is damaged and is left out",)


def test_the_large_metrics_of_a_run_that_diverges_are_no_damage(tmp_path: Path) -> None:
    run = load_run_result(folder(tmp_path, [row(1, mse=1.0), row(2, mse=1e30), row(3, mse=1e300)]))
    assert (run.damaged, run.metrics.column("mse")) == ((), [1.0, 1e30, 1e300])
    assert "mse against round" in render_report([run])


@pytest.mark.parametrize("text", ["{", "[]", "{}"])
def test_a_damaged_summary_is_reported(tmp_path: Path, text: str) -> None:
    (folder(tmp_path, [row(1)]) / "summary.json").write_text(text)
    with pytest.raises(ConfigError, match=r"summary\.json is damaged"):
        load_run_result(tmp_path)


def test_a_folder_without_a_run_is_refused(tmp_path: Path) -> None:
    for place, why in ((tmp_path, "has no config.yaml"), (tmp_path / "moved", "does not exist")):
        with pytest.raises(ConfigError, match=f"is not a run folder: it {why}"):
            load_run_result(place)
    (tmp_path / "first").mkdir()
    folder(tmp_path / "first", [row(1)])
    with pytest.raises(ConfigError) as refused:
        load_run_result(tmp_path)
    assert refused.value.hint == f"Give a folder in it, such as {tmp_path / 'first'}."
    (tmp_path / "table.csv").touch()  # as in `hierfl report runs/sweep/*`
    with pytest.raises(ConfigError, match="is a file") as refused:
        load_run_result(tmp_path / "table.csv")
    assert refused.value.hint == f"For all runs beside it, give {tmp_path}/*/"
    with pytest.raises(ConfigError, match="is a file") as refused:
        load_run_result(tmp_path / "first" / "metrics.jsonl")
    assert refused.value.hint == f"Give the folder that has it, {tmp_path / 'first'}."


def test_a_configuration_of_another_version_is_refused_in_one_line(tmp_path: Path) -> None:
    (folder(tmp_path, [row(1)]) / "config.yaml").write_text("edgse: []\n")
    with pytest.raises(ConfigError, match="cannot be read by this version of hierfl"):
        load_run_result(tmp_path)


@pytest.mark.parametrize(("x", "y"), [("rounds", "accuracy"), ("round", "acuracy")])
def test_unknown_axes_and_columns_are_refused(tmp_path: Path, x: str, y: str) -> None:
    run = load_run_result(folder(tmp_path, [row(1, accuracy=0.5)]))
    with pytest.raises(ConfigError, match=r"rounds|acuracy"):
        run.curve(x, y)


@pytest.mark.medium
def test_runs_in_folders_of_the_same_name_have_different_labels(tmp_path: Path) -> None:
    folders = [tmp_path / name for name in ("a/first", "b/first", "b/second")]
    for run_folder in folders:
        run_folder.mkdir(parents=True)
        folder(run_folder, [row(1)])
    assert [run.label for run in load_run_results(folders[1:])] == ["first", "second"]
    assert [run.label for run in load_run_results(folders)] == ["a/first", "b/first", "b/second"]
    assert [run.label for run in load_run_results(folders[:1] * 2)] == ["first", "first"]


def test_metrics_are_a_sequence_of_rows() -> None:
    metrics = Metrics([row(1), row(2), row(3)])
    assert len(metrics) == 3
    assert [row["round"] for row in metrics[1:]] == [2, 3]
