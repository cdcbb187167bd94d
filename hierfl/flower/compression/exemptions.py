"""The arrays that a user has exempted from rounding."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from numbers import Integral

from flwr.app import RecordDict

from hierfl.errors import ConfigError

ExactArrays = Iterable[str | int] | str | int
"""Names of arrays, or their positions in a record: 0 is the first, and -1 the last."""


def parse_exact_arrays(given: ExactArrays | None) -> tuple[str, ...]:
    """Return names and positions as texts; raise ConfigError for anything else."""
    if given is None:
        return ()
    entries = [*given] if isinstance(given, Iterable) and not isinstance(given, str) else [given]
    for entry in entries:
        if isinstance(entry, bool) or not isinstance(entry, str | Integral):
            raise ConfigError(
                "exact_arrays",
                f"expected names or positions of arrays, not a {type(entry).__name__}",
                'Write, for example, exact_arrays=["centres", 0].',
            )
    return tuple(map(str, entries))


def find_exempt_places(content: RecordDict, entries: Collection[str]) -> dict[str, set[str]]:
    """Return the entries that name each exempt array of a message, by its key in `list_arrays`."""
    return {
        f"{number}/{name}": matches
        for number, record in enumerate(content.array_records.values() if entries else ())
        for position, name in enumerate(record)
        if (matches := {name, str(position), str(position - len(record))}.intersection(entries))
    }
