"""Refuses workbooks beyond the limits, before python-calamine allocates memory for their cells.

That library fills the rectangle around a sheet's values, and aborts the process if memory is short.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path, PurePosixPath
from typing import IO
from xml.etree import ElementTree
from zipfile import ZipFile

from hierfl.limits import MAX_WORKBOOK_BYTES, MAX_WORKBOOK_CELLS
from hierfl.tables.table_source import UnreadableTableError

_READ_BYTES = 1 << 20

_TAG_PATTERN = re.compile(
    rb"<(?:\w+:)?(row|c)(?=[\s/>])"
    rb"""(?:[^<>]*?\sr\s*=\s*["']([A-Za-z]{0,7})(\d{1,10}))?[^<>]*>"""
    rb"(\s*<(?:\w+:)?(?:v|is|f)\b)?"
)
"""A row or a cell: its tag, the letters and digits of its place, and the start of its value."""


def check_unpacked_size(path: Path) -> None:
    """Raise an UnreadableTableError if a workbook unpacks to more bytes than the limit."""
    with ZipFile(path) as archive:
        size = sum(member.file_size for member in archive.infolist())
    if size > MAX_WORKBOOK_BYTES:
        raise UnreadableTableError(
            f"{path}: it unpacks to {size:,} bytes, and the limit is {MAX_WORKBOOK_BYTES:,}",
            "Save the sheet as CSV.",
        )


def check_sheet_size(path: Path, sheet: str) -> None:
    """Raise an UnreadableTableError if a sheet has too many cells from A1 to its last values.

    The size that the sheet declares is not used: it is optional, and some writers get it wrong.
    """
    with ZipFile(path) as archive:
        for member in _find_sheet_members(archive, sheet):
            with archive.open(member) as stream:
                height = 0
                width = 0
                for row, column in _iter_filled_cells(stream):
                    if row <= height and column <= width:
                        continue
                    height = max(height, row)
                    width = max(width, column)
                    if height * width > MAX_WORKBOOK_CELLS:
                        raise UnreadableTableError(
                            f"{path}: a sheet reaches to cell {_format_column(width)}{height}, "
                            f"and the limit is {MAX_WORKBOOK_CELLS:,} cells",
                            f"Delete the rows and columns beyond the table in {sheet}, or save "
                            "the sheet as CSV.",
                        )


def _find_sheet_members(archive: ZipFile, sheet: str) -> list[str]:
    """Return the archive's members that can be a sheet; all if its index does not say which."""
    members = archive.namelist()
    with suppress(KeyError, ElementTree.ParseError):
        sheets = ElementTree.fromstring(archive.read("xl/workbook.xml")).iterfind(".//{*}sheet")
        links = ElementTree.fromstring(archive.read("xl/_rels/workbook.xml.rels"))
        attributes = {sheet_tag.get("name"): sheet_tag.attrib for sheet_tag in sheets}[sheet]
        ids = {value for key, value in attributes.items() if key.endswith("}id")}
        names = {
            PurePosixPath(link.attrib["Target"]).name for link in links if link.get("Id") in ids
        }
        return [member for member in members if PurePosixPath(member).name in names] or members
    return members


def _iter_filled_cells(stream: IO[bytes]) -> Iterator[tuple[int, int]]:
    """Yield the row and the column, from 1 on, of each cell with a value in a sheet's XML."""
    # No XML parser is used, since it would refuse control characters that the library accepts.
    row = 0
    column = 0
    rest = b""
    while data := stream.read(_READ_BYTES):
        # No end tag lies between a cell's tag and its value, so the text can be cut there.
        text, end_tag, rest = (rest + data).rpartition(b"</")
        if not end_tag:  # only empty rows or cells, or a part of a long text
            text, _, rest = rest.rpartition(b"/>")
            text += b"/>"
            rest = rest[-_READ_BYTES:]
        for tag, letters, digits, value in _TAG_PATTERN.findall(text):
            # A row or cell without a place follows the one before it.
            if tag == b"row":
                row = int(digits) if digits else row + 1
                column = 0
                continue
            column = _parse_column(letters) if letters else column + 1
            if value:
                yield int(digits) if digits else row, column


@lru_cache(1 << 14)
def _parse_column(letters: bytes) -> int:
    """Return the number of a column: 1 for A, 27 for AA."""
    return sum((code - ord("A") + 1) * 26**i for i, code in enumerate(letters.upper()[::-1]))


def _format_column(number: int) -> str:
    before, letter = divmod(number - 1, 26)
    return (_format_column(before) if before else "") + chr(ord("A") + letter)
