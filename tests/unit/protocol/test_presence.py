"""How a parent's children are, and since when."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from hierfl.errors import PayloadError
from hierfl.link.roster import MAX_VIOLATIONS, ChildRoster
from hierfl.telemetry.presence import PresenceReporter
from hierfl.telemetry.progress import (
    DevicesAttached,
    DeviceStates,
    decode_progress_json,
    encode_progress_json,
)


class Tree:
    def __init__(self) -> None:
        self.now = 100.0
        self.missing: list[str] = []
        self.abstaining: dict[str, str] = {}
        self.roster = ChildRoster(["a", "b"], 1.0, 2)
        self.told: list[Any] = []
        grid: Any = SimpleNamespace(roster=self.roster, missing=lambda: self.missing)
        self.reporter = PresenceReporter(
            grid, self.told.append, lambda: self.abstaining, lambda: self.now
        )

    def a(self) -> tuple[str, float, str] | None:
        """Return the problem of the first child that is reported now; None: it has none."""
        self.told.clear()
        self.reporter.force_next_report()
        self.reporter.report_if_changed()
        _, problems = self.told
        assert all(name == "a" for name, *_ in problems.states)
        return problems.states[0][1:] if problems.states else None


def test_each_problem_its_reason_and_since_when() -> None:
    tree = Tree()
    assert tree.a() is None
    tree.missing = ["a"]
    assert tree.a() is None
    assert tree.told[0] == DevicesAttached(1, 2, ("a",))
    tree.now = 120.0
    tree.missing, tree.abstaining = [], {"a": "its gradient is not finite"}
    assert tree.a() == ("abstaining", 120.0, "its gradient is not finite")
    tree.now = 130.0
    tree.roster.missed("a")
    assert tree.a() == ("late", 130.0, "")
    tree.now = 140.0
    assert tree.a() == ("late", 130.0, ""), "it has not changed"
    tree.roster.missed("a")
    assert tree.a() == ("late", 140.0, "it is not waited for")
    tree.abstaining = {}
    tree.roster.in_time("a")
    assert tree.a() is None


def test_a_protocol_violation_has_priority_over_other_states() -> None:
    tree = Tree()
    tree.missing = ["a"]
    tree.roster.violation("a", "it sent\nnonsense")
    assert tree.a() == ("turned away", 100.0, "it sent | nonsense")
    tree.roster.readmit("a")
    assert tree.a() is None
    for _ in range(MAX_VIOLATIONS):
        tree.roster.readmit("a")
        tree.roster.violation("a", "repeat")
    assert (tree.a() or ())[0] == "turned away"


def test_only_changes_are_reported() -> None:
    tree = Tree()
    tree.reporter.report_if_changed()
    tree.reporter.report_if_changed()
    assert tree.told == [DevicesAttached(2, 2), DeviceStates(())]
    tree.missing = ["a"]
    tree.reporter.report_if_changed()
    assert tree.told[2:] == [DevicesAttached(1, 2, ("a",)), DeviceStates(())]
    tree.reporter.force_next_report()
    tree.reporter.report_if_changed()
    assert tree.told[4:] == tree.told[2:4]


def test_device_states_survive_the_round_trip() -> None:
    states = DeviceStates((("a", "late", 5.0, "why"), ("b", "attached", 7.5, "")))
    assert decode_progress_json(encode_progress_json(states)) == states


@pytest.mark.parametrize(
    "text",
    [
        b'{"states": 3}',
        b'{"states": [["a", "late", 5.0]]}',
        b'{"states": [["a", "late", "now", ""]]}',
        b'{"states": [["a", "late", -1, ""]]}',
        b'{"states": [[1, "late", 1.0, ""]]}',
        b'{"states": [["a", "late", 1e999, ""]]}',
        b'{"states": [["a", ["late"], 1.0, ""]]}',
    ],
)
def test_states_that_are_none(text: bytes) -> None:
    with pytest.raises(PayloadError):
        decode_progress_json(text)


def test_reasons_are_one_line_that_no_terminal_obeys() -> None:
    said = decode_progress_json(
        encode_progress_json(DeviceStates((("a", "abstaining", 1.0, "x\n\x1b[2J"),)))
    )
    assert isinstance(said, DeviceStates)
    assert said.states[0][3].isprintable()
