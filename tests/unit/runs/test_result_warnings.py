"""The list of warnings about a result: each once, bounded, and kept for a resumed run."""

from __future__ import annotations

import pytest

from hierfl.runs.result_warnings import (
    OVERFLOW_WARNING,
    ResultWarnings,
    derive_summary_warnings,
    list_result_warnings,
)


def test_a_warning_is_shown_and_kept_once_with_its_first_place(tmp_path):
    shown = []
    warnings = ResultWarnings(tmp_path, shown.append)
    warnings.add("few steps", "east")
    warnings.add("warning: few steps", "west")
    warnings.add("odd \x1b[2J name", is_shown=True)
    assert shown == ["warning: east: few steps"]
    assert warnings.lines == ["east: few steps", r"odd \x1b[2J name"]
    assert list_result_warnings(tmp_path, None) == warnings.lines


def test_a_recurring_fault_leaves_room_for_other_warnings(tmp_path):
    shown = []
    warnings = ResultWarnings(tmp_path, shown.append)
    for number in range(200):
        warnings.add(f"pi-1 has left the vote of round {number}")
    warnings.add("the saved model differs")
    assert len(shown) == 201
    assert warnings.lines[5:] == [OVERFLOW_WARNING, "the saved model differs"]


@pytest.mark.parametrize("has_rounds", [True, False])
def test_a_resumed_run_keeps_the_warnings_only_with_its_rounds(tmp_path, has_rounds):
    ResultWarnings(tmp_path, print).add("few steps", "round 1")
    (tmp_path / "metrics.jsonl").write_text("{}\n" * has_rounds)
    shown = []
    resumed = ResultWarnings(tmp_path, shown.append)
    resumed.show_earlier()
    assert (
        resumed.lines == list_result_warnings(tmp_path, None) == ["round 1: few steps"][:has_rounds]
    )
    assert len(shown) == has_rounds


@pytest.mark.parametrize("content", ["", "[1]", '{"a": 1}'])
def test_a_damaged_file_has_no_warnings(tmp_path, content):
    (tmp_path / "warnings.json").write_text(content)
    assert list_result_warnings(tmp_path, None) == []


def test_the_keys_of_a_summary_imply_warnings(tmp_path):
    summary = {
        "rounds": 2,
        "warnings": 0.5,  # a user's metric
        "conversions": ["note: scaled", "warning: the model returns probabilities"],
        "absences": "pi-1 missed a round",
        "failures": {"pi-2": "no memory"},
        "unchanged": ["head.bias"],
    }
    assert derive_summary_warnings(tmp_path, summary) == [
        "the model returns probabilities",
        "pi-1 missed a round",
        "pi-2 failed: no memory",
        "these parameters have not changed, as if they had no gradient: head.bias",
    ]


@pytest.mark.parametrize("value", [None, 3, [1], {"metric": 1}])
@pytest.mark.parametrize(
    "key", ["rounds", "absences", "conversions", "no_metric", "worse_than_former"]
)
def test_a_damaged_key_leaves_the_other_warnings(tmp_path, key, value):
    summary = {"failures": {"a": "full"}, "unchanged": 3, key: value}
    assert derive_summary_warnings(tmp_path, summary) == ["a failed: full"]


def test_failed_nodes_take_few_lines(tmp_path):
    failures = {"a": "full", "b": "full"} | {f"pi-{n}": f"no file {n}" for n in range(200)}
    lines = derive_summary_warnings(tmp_path, {"rounds": 1, "failures": failures})
    assert lines[0] == "a, b failed: full"
    assert len(lines) == 6 and "other reasons" in lines[-1]


def test_a_resumed_run_has_only_the_provisional_warnings_that_were_confirmed(tmp_path):
    (tmp_path / "metrics.jsonl").write_text("{}\n")
    warnings = ResultWarnings(tmp_path, print)
    warnings.add("a has left the vote", is_provisional=True)
    warnings.confirm()
    warnings.add("b has left the vote", is_provisional=True)
    warnings.add("a state is lost")
    assert len(warnings.lines) == 3
    assert ResultWarnings(tmp_path, print).lines == ["a has left the vote", "a state is lost"]
