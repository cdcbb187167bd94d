"""What a reader has left out or could not check, and how many devices' remarks fit on a screen."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from hierfl.units import join_names

LOST_CLASS_PREFIX = "no sample is left of the class"

MIN_MERGED_NODES = 3
"""So many nodes with the same remark share a line."""


class DataNote(NamedTuple):
    """Something that a reader has left out or could not check, and has logged.

    Attributes:
        details: the text for the node's own machine, with numbers of rows.
        remarks: warnings for the user who watches the run, which pass other nodes and therefore
            have only shares; empty if the matter is ordinary.
    """

    details: str
    remarks: tuple[str, ...] = ()


def condense_remarks(lines: Iterable[str], max_lines: int) -> list[str]:
    """Return at most `max_lines` lines "NODE: TEXT", with equal texts merged, lost classes first.

    >>> condense_remarks(["a: late", "b: late", "b: slow", "c: late"], 5)
    ['a, b, c: late', 'b: slow']
    """
    lines_by_text: dict[str, list[str]] = {}
    for line in lines:
        lines_by_text.setdefault(line.partition(": ")[2] or line, []).append(line)
    merged = []
    for text, equal in lines_by_text.items():
        nodes = join_names([line.partition(": ")[0] for line in equal])
        merged += [f"{nodes}: {text}"] if len(equal) >= MIN_MERGED_NODES else equal
    merged.sort(key=lambda line: LOST_CLASS_PREFIX not in line)
    if len(merged) > max_lines:
        more = len(merged) - max_lines + 1
        merged[max_lines - 1 :] = [f"{more} more warnings about data are in the nodes' logs"]
    return merged
