"""The record of an edge's steps: the voters and decisions of each step, one line per round.

`hierfl replay` repeats the steps from this record, and finds the first step that differs.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from hierfl.checkpoint.store import make_private_folder
from hierfl.file_names import NodeFiles
from hierfl.records.json_files import JsonRow, append_record_line, iterate_record_lines

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class StepVoters:
    """The devices whose votes an edge counts, from some step of a round onward.

    Attributes:
        examples: the sample count of each device that has the round's base model, in the order in
            which the ballots are added.
        absent: the devices that should have voted but got no request.
        late: the devices that did not reply in time.
    """

    examples: Mapping[str, int]
    absent: tuple[str, ...] = ()
    late: tuple[str, ...] = ()


class LateBallot(NamedTuple):
    """A ballot that has missed its step, in a run with `quorum.late: count`.

    Attributes:
        device: the sender.
        asked: the step for which the ballot was computed.
        counted: the step in which it has counted; 0: it has missed the round's last step, too.
    """

    device: str
    asked: int
    counted: int


@dataclass(frozen=True)
class RoundRecord:
    """A log of one round at one edge: which devices voted, and a checksum of each step's result.

    Attributes:
        round: the round number.
        base: the first digits of the `model_hash` of the round's base model.
        voters_by_step: each set of voters by the first step to which it applies; step 1 is always
            present. If some devices got the base after the round's start but in time for step 1,
            step 0 has the voters without those devices.
        decisions: the CRC-32 of each step's decision; empty if the edge and its devices had the
            base, but were not asked to run the round.
        has_other_attempt: whether the file has an earlier attempt at the round with another result.
        sampled: the devices that were drawn, if that depended on who was connected; else empty.
        late_ballots: the late ballots that have left a trace in their devices' state; None if late
            ballots do not count. A device takes back a ballot that is lost with its connection.
        resets: the `BaseAck.reset_round` of the devices that have one.
        openers: in a region's record, see `RoundResult`.
    """

    round: int
    base: str
    voters_by_step: Mapping[int, StepVoters]
    decisions: Sequence[int]
    has_other_attempt: bool = field(default=False, compare=False)
    sampled: tuple[str, ...] = ()
    late_ballots: Sequence[LateBallot] | None = None
    resets: Mapping[str, int] = field(default_factory=dict)
    openers: Sequence[str] | None = None

    @property
    def initial_voters(self) -> StepVoters:
        """The devices that held the round's starting model when the round began."""
        return self.voters_by_step.get(0) or self.get_voters(1)

    def get_voters(self, step: int) -> StepVoters:
        """Return the devices whose votes the edge counted in a step."""
        return self.voters_by_step[max(first for first in self.voters_by_step if first <= step)]

    def find_first_difference(self, other: RoundRecord) -> int | None:
        """Return the first step at which two records have different vote results (decisions).

        The result is 0 if the rounds started from different models, and None if no step that both
        records have differs.
        """
        if self.base != other.base:
            return 0
        pairs = zip(self.decisions, other.decisions, strict=False)
        return next((step for step, (a, b) in enumerate(pairs, start=1) if a != b), None)


def compute_decision_crc(decision: bytes) -> int:
    """Return the CRC-32 of an edge's decision: the result of one step's vote."""
    return zlib.crc32(decision)


class StepRecordWriter:
    """Appends an edge's voters and decisions to a file in its checkpoint folder, round by round.

    A round that is repeated after a restart gets a second line; the last line is valid. If the
    record cannot be written, an error is logged, and the run continues.
    """

    def __init__(self, state: Path, edge: str) -> None:
        self._state_folder = state
        self._edge = edge
        self._examples: list[tuple[str, int]] | None = None  # of the last line

    def write_round(self, run: str, record: RoundRecord) -> None:
        """Append one round's record to the file of the run with the id `run`."""
        path = NodeFiles(self._state_folder / run, self._edge).step_record
        try:
            make_private_folder(path.parent)
            append_record_line(path, self._encode_round(record))
        except OSError as error:
            log.error("round %d is missing in %s: %s", record.round, path, error.strerror)
            self._examples = None

    def _encode_round(self, record: RoundRecord) -> dict[str, Any]:
        changes = {
            step: self._encode_voter_change(voters)
            for step, voters in record.voters_by_step.items()
        }
        return {
            "round": record.round,
            "base": record.base,
            **({} if changes == {1: {}} else {"from": changes}),
            **({"sampled": record.sampled} if record.sampled else {}),
            **({} if record.late_ballots is None else {"late_ballots": record.late_ballots}),
            **({"resets": record.resets} if record.resets else {}),
            **({} if record.openers is None else {"openers": record.openers}),
            "decisions": "".join(f"{checksum:08x}" for checksum in record.decisions),
        }

    def _encode_voter_change(self, voters: StepVoters) -> dict[str, Any]:
        change: dict[str, Any] = {"absent": voters.absent, "late": voters.late}
        # Sample counts are written only when they change; the reader carries them forward.
        if self._examples != (examples := [*voters.examples.items()]):
            self._examples = examples
            change["examples"] = dict(examples)
        return {key: value for key, value in change.items() if value}


def read_step_record(path: Path) -> dict[int, RoundRecord]:
    """Return the rounds of an edge's record, each from its last line.

    Damaged lines are left out.

    Raises:
        OSError: the file cannot be read.
    """
    rounds: dict[int, RoundRecord] = {}
    for record in iterate_record_lines(path, _RoundParser().parse_line):
        earlier = rounds.get(record.round, record)
        differs = earlier.has_other_attempt or (bool(earlier.decisions) and earlier != record)
        rounds[record.round] = replace(record, has_other_attempt=differs)
    return rounds


class _RoundParser:
    """Converts the lines of a record in their order, and carries the sample counts forward."""

    def __init__(self) -> None:
        self._examples: Mapping[str, int] = {}

    def parse_line(self, line: JsonRow) -> RoundRecord:
        voters_by_step = {
            int(step): self._parse_voters(change)
            for step, change in line.get("from", {"1": {}}).items()
        }
        digits = str(line["decisions"])
        return RoundRecord(
            int(line["round"]),
            str(line["base"]),
            voters_by_step,
            decisions=[int(digits[i : i + 8], 16) for i in range(0, len(digits), 8)],
            sampled=tuple(map(str, line.get("sampled", ()))),
            late_ballots=_parse_late_ballots(line),
            resets={str(name): int(number) for name, number in line.get("resets", {}).items()},
            openers=[*map(str, line["openers"])] if "openers" in line else None,
        )

    def _parse_voters(self, change: JsonRow) -> StepVoters:
        examples = change.get("examples", self._examples)
        self._examples = {str(device): int(count) for device, count in examples.items()}
        absent, late = (tuple(map(str, change.get(key, ()))) for key in ("absent", "late"))
        return StepVoters(self._examples, absent, late)


def _parse_late_ballots(line: JsonRow) -> list[LateBallot] | None:
    if "late_ballots" not in line:
        return None
    return [
        LateBallot(str(device), int(asked), int(counted))
        for device, asked, counted in line["late_ballots"]
    ]
