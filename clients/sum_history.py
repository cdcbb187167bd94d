"""Records the sums for which a device has masked its ballots, to refuse sums that reveal a vote."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from hierfl.errors import CheckpointError
from hierfl.process.replace_file import replace_file
from hierfl.secure.keys import (
    bitmap_to_positions,
)


class MaskedSumHistory:
    """A device's record on disk of who was in its secure aggregations of the last two rounds.

    Args:
        file: the file of the record, which need not exist; None: keep the record only in memory.

    Attributes:
        voters_by_step: the bitmap of the voters, by (round, step).
        revealed: (round, position) of each device whose vote the difference of two sums can reveal.
    """

    def __init__(self, file: Path | None) -> None:
        self.voters_by_step: dict[tuple[int, int], bytes] = {}
        self.revealed: set[tuple[int, int]] = set()
        self._file = file
        self._lines: list[str] = []
        text = file.read_text(encoding="utf-8") if file is not None and file.exists() else ""
        for line in text.splitlines():
            with suppress(ValueError):  # a crash may have cut off the last line
                round_, step, voters = line.split()
                self._remember_sum((int(round_), int(step)), bytes.fromhex(voters))

    @classmethod
    def open(cls, notes: Path | None, label: str) -> MaskedSumHistory:
        """Return the record in the file NOTES.LABEL, or in the file `notes` if the label is "".

        If `notes` is None, the record is kept only in memory.
        """
        return cls(notes and (notes.with_name(f"{notes.name}.{label}") if label else notes))

    def find_revealed_votes(
        self, round_and_step: tuple[int, int], voters: bytes
    ) -> set[tuple[int, int]]:
        """Return (round, position in the cluster) of devices whose votes a repeated step exposes.

        These devices are either in the bitmap `voters` or in the step's previous masked sum, but
        not in both. The edge could learn their votes by subtracting one sum from the other.
        """
        differing = {*bitmap_to_positions(voters)} ^ {
            *bitmap_to_positions(self.voters_by_step.get(round_and_step, voters))
        }
        return {(round_and_step[0], position) for position in differing}

    def record_sum(self, round_and_step: tuple[int, int], voters: bytes) -> None:
        """Record which devices are in a step's masked sum, before this device sends its ballot.

        Raises:
            CheckpointError: if the file cannot be written.
        """
        is_first = round_and_step[0] > max((round_ for round_, _ in self.voters_by_step), default=0)
        if is_first:  # keep only the previous round, which can still be repeated
            self.voters_by_step = {
                key: value
                for key, value in self.voters_by_step.items()
                if key[0] == round_and_step[0] - 1
            }
            self.revealed = {key for key in self.revealed if key[0] == round_and_step[0] - 1}
            self._lines = [
                line for line in self._lines if line.startswith(f"{round_and_step[0] - 1} ")
            ]
        self._remember_sum(round_and_step, voters)
        if self._file is None:
            return
        try:
            if is_first:
                replace_file(self._file, "".join(self._lines).encode(), mode=0o600)
            else:
                with self._file.open("a", encoding="utf-8") as file:
                    file.write(self._lines[-1])
                    file.flush()
                    os.fsync(file.fileno())
        except OSError as error:
            raise CheckpointError(f"cannot write {self._file}: {error.strerror}") from error

    def _remember_sum(self, round_and_step: tuple[int, int], voters: bytes) -> None:
        self.revealed |= self.find_revealed_votes(round_and_step, voters)
        self.voters_by_step[round_and_step] = voters
        self._lines.append(f"{round_and_step[0]} {round_and_step[1]} {voters.hex()}\n")
