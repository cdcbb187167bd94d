"""The union of the devices' sets of texts as a secure sum, which hides who has which text.

A device cuts its texts into pieces, and adds each piece to three cells of a table, multiplied by a
secret random weight, modulo 2^64. The edge reads a cell that holds only one piece, subtracts that
piece from its other cells, and goes on until the table is empty: an invertible Bloom lookup table
(Goodrich and Mitzenmacher 2011, arXiv 1101.2245). A sum of random weights is as random as one
weight, so the table does not tell how many devices have a piece either.

A table that is too full is asked for again in two halves. These parts are numbered as in a binary
heap: part 1 has all pieces, and the halves of part p are 2p and 2p + 1.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Callable, Iterable

import numpy as np

from hierfl.errors import PayloadError
from hierfl.secure.masks import WordArray

_DIGEST_BYTES = 8
_HEADER_BYTES = _DIGEST_BYTES + 4
_TEXT_BYTES = 20
"""A piece has the digest of its text, its position in the text, and so many bytes of the text."""

_CELL_WORDS = 1 + (_HEADER_BYTES + _TEXT_BYTES) // 4
"""A cell has the weight, and a word for each 32 bits of a piece."""

_CELLS_PER_HASH = 32
_HASHES = 3
_MAX_PART_BITS = 24

TABLE_WORDS = _HASHES * _CELLS_PER_HASH * _CELL_WORDS


def encode_texts(texts: Iterable[str], part: int, secret: bytes) -> WordArray:
    """Return a device's table, uint64 [`TABLE_WORDS`], which must be masked before it is sent.

    Args:
        texts: the device's texts; none may be empty, or end with a NUL character.
        part: which of the pieces the table holds.
        secret: keys the weights; only the device may know it.
    """
    table = np.zeros((_HASHES * _CELLS_PER_HASH, _CELL_WORDS), np.uint64)
    for text in {*texts}:
        data = text.encode()
        for start in range(0, len(data), _TEXT_BYTES):
            piece = _hash_text(data) + start.to_bytes(4, "big")
            piece += data[start : start + _TEXT_BYTES].ljust(_TEXT_BYTES, b"\0")
            if _is_in_part(piece, part):
                weight = int.from_bytes(hmac.digest(secret, piece, "sha256")[:8], "big")
                table[_find_cells(piece)] += _make_cell(piece, weight)
    return table.ravel()


def collect_union(sum_tables: Callable[[int], WordArray]) -> list[str]:
    """Return the sorted texts of all devices.

    Args:
        sum_tables: returns the sum of the devices' `encode_texts` for a part.

    Raises:
        PayloadError: if a device has sent something else than a table of texts.
    """
    pieces: list[bytes] = []
    parts = [1]
    while parts:
        part = parts.pop()
        found = _read_pieces(sum_tables(part))
        if found is not None:
            pieces += found
        elif part.bit_length() < _MAX_PART_BITS:
            parts += [2 * part, 2 * part + 1]
        else:
            raise PayloadError("a sum of names that cannot be read")
    texts: dict[bytes, bytearray] = {}
    for piece in sorted(pieces):
        texts.setdefault(piece[:_DIGEST_BYTES], bytearray()).extend(piece[_HEADER_BYTES:])
    joined = {digest: bytes(data).rstrip(b"\0") for digest, data in texts.items()}
    if any(_hash_text(data) != digest for digest, data in joined.items()):
        raise PayloadError("a sum of names with an incomplete name")
    return sorted(data.decode(errors="replace") for data in joined.values())


def _read_pieces(total: WordArray) -> list[bytes] | None:
    """Return the pieces in a sum of tables; None if too many of them share cells."""
    table = total.reshape(-1, _CELL_WORDS).copy()
    pieces: list[bytes] = []
    unread = [*range(len(table))]
    # Each piece empties a cell, so only a dishonest table could yield more pieces than cells.
    while unread and len(pieces) < len(table):
        cell = table[unread.pop()].copy()
        if piece := _read_cell(cell):
            pieces.append(piece)
            table[_find_cells(piece)] -= cell
            unread += _find_cells(piece)
    if table.any():
        return None
    return pieces


def _read_cell(cell: WordArray) -> bytes:
    """Return the piece in a cell; b"" if it holds none, or several."""
    weight, *words = cell.tolist()
    if not weight:
        return b""
    # Only odd numbers have an inverse, so the weight's power of two is divided out first.
    power = weight & -weight
    inverse = pow(weight // power, -1, 1 << 32)
    piece = np.array([word // power * inverse % (1 << 32) for word in words], "<u4").tobytes()
    if (_make_cell(piece, weight) != cell).any():
        return b""
    return piece


def _make_cell(piece: bytes, weight: int) -> WordArray:
    return np.array([1, *np.frombuffer(piece, "<u4").tolist()], np.uint64) * np.uint64(weight)


def _find_cells(piece: bytes) -> list[int]:
    digest = hashlib.sha256(piece).digest()
    return [i * _CELLS_PER_HASH + digest[i] % _CELLS_PER_HASH for i in range(_HASHES)]


def _is_in_part(piece: bytes, part: int) -> bool:
    leaf = int.from_bytes(b"\1" + hashlib.sha256(piece).digest()[-4:], "big")
    return leaf >> (leaf.bit_length() - part.bit_length()) == part


def _hash_text(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:_DIGEST_BYTES]
