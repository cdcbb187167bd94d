"""What an edge writes down of its steps is read back, also after a crash within a line."""

from __future__ import annotations

import json
from pathlib import Path

from hierfl.runs.step_record import RoundRecord, StepRecordWriter, StepVoters, read_step_record

ALL = {"a": 10, "b": 20}


def made(round_: int, *electorates: tuple[int, StepVoters], base: str = "ab") -> RoundRecord:
    return RoundRecord(
        round_, base, dict(electorates or [(1, StepVoters(ALL))]), [round_, 2**32 - 1]
    )


def test_rounds_are_read_back(tmp_path: Path) -> None:
    rounds = [
        made(1),
        made(2),
        made(3, (1, StepVoters(ALL, late=("b",))), (4, StepVoters({"a": 10}, absent=("b",)))),
        made(4, (1, StepVoters({"a": 10})), (2, StepVoters({"b": 20, "a": 10}))),
        made(5, (1, StepVoters(ALL))),
    ]
    record = StepRecordWriter(tmp_path, "east")
    for round_record in rounds:
        record.write_round("run", round_record)
    path = tmp_path / "run" / "east.steps.jsonl"
    assert read_step_record(path) == {record.round: record for record in rounds}
    assert [*read_step_record(path)[5].get_voters(1).examples] == ["a", "b"], (
        "the order of the sums"
    )
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert "from" not in lines[1], "only what has changed is written"


def test_a_device_that_came_before_the_first_ballots_had_no_base_at_the_start(
    tmp_path: Path,
) -> None:
    electorates = (0, StepVoters({"a": 10})), (1, StepVoters(ALL))
    StepRecordWriter(tmp_path, "east").write_round("run", made(1, *electorates))
    record = read_step_record(tmp_path / "run" / "east.steps.jsonl")[1]
    assert record.initial_voters.examples == {"a": 10}
    assert record.get_voters(1).examples == record.get_voters(2).examples == ALL
    assert made(2).initial_voters.examples == ALL


def test_a_line_that_was_cut_off_harms_no_other(tmp_path: Path) -> None:
    StepRecordWriter(tmp_path, "east").write_round("run", made(1))
    path = tmp_path / "run" / "east.steps.jsonl"
    with path.open("a") as file:
        file.write('{"round":2,"base":"0')
    StepRecordWriter(tmp_path, "east").write_round("run", made(2))
    assert read_step_record(path) == {1: made(1), 2: made(2)}


def test_a_round_that_was_taken_again_replaces_the_first(tmp_path: Path) -> None:
    for base in ("old", "new"):
        StepRecordWriter(tmp_path, "east").write_round("run", made(1, base=base))
    assert read_step_record(tmp_path / "run" / "east.steps.jsonl") == {1: made(1, base="new")}


def test_the_first_differing_step_is_found() -> None:
    record = RoundRecord(1, "ab", {1: StepVoters(ALL)}, [1, 2, 3])
    assert record.find_first_difference(record) is None
    assert record.find_first_difference(RoundRecord(1, "ab", record.voters_by_step, [1, 0, 0])) == 2
    assert record.find_first_difference(RoundRecord(1, "cd", record.voters_by_step, [1, 2, 3])) == 0
