"""Reads lines of text without ever holding a line that is much longer than the limit."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TextIO

from hierfl.errors import DataError
from hierfl.limits import MAX_LINE_CHARS


def check_length(line: str, source: object, number: int, kind: type[DataError] = DataError) -> None:
    """Raise the error class `kind` if a line has more than `MAX_LINE_CHARS` characters."""
    if len(line) - line.endswith("\n") > MAX_LINE_CHARS:
        raise kind(
            f"{source}, line {number}: it is longer than the limit of {MAX_LINE_CHARS:,} "
            "characters",
            "Write each sample into a line of its own.",
        )


class LineReader:
    """Reads a text stream's lines, keeping their line breaks; refuses overly long lines.

    Args:
        stream: the stream.
        source: the stream's name, for messages.
        kind: the error that is raised for a line that is too long.
    """

    def __init__(self, stream: TextIO, source: object, kind: type[DataError] = DataError) -> None:
        self._stream = stream
        self._source = source
        self._kind = kind
        self._count = 0

    def __iter__(self) -> Iterator[str]:
        """Yield each of the next lines as soon as it has arrived."""
        while line := self._stream.readline(MAX_LINE_CHARS + 1):
            self._count += 1
            check_length(line, self._source, self._count, self._kind)
            yield line

    def read(self, characters: int) -> list[str]:
        """Read about `characters` characters as whole lines; [] at the end of the stream."""
        # Within the limit, only the last line can be too long.
        text = self._stream.read(min(characters, MAX_LINE_CHARS))
        *whole, last = text.split("\n")
        lines = [f"{line}\n" for line in whole]
        if last:
            lines.append(last + self._stream.readline(MAX_LINE_CHARS + 1))
            check_length(lines[-1], self._source, self._count + len(lines), self._kind)
        self._count += len(lines)
        return lines
