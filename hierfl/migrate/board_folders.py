"""Recognizes what an earlier release has written into a board's folder.

`hierfl micro` writes the client and the settings anew, but keeps `main.py`, the log and the model.
The log and the model need no step: a model of 0.3.0 only lacks keys of its description that are
optional, and the client reads it on the board, where this package is not installed.
"""

from __future__ import annotations

import hashlib

_FORMER_MAIN_HASHES = (
    "2371a0e7f41f07372c2c68eca8553281b8bfbfee2aaeca4d8dfa81dbb56b3fbc",
    "dda8e72085b74fc32512b9f49e301aba0322ef4f2703f6664a3ba0905812207f",
    "3f84fb9f618b15a5174e3e513a2981391fb063f3ba22e4bd3a49cbec2e3ad31e",
)
"""The SHA-256 of each `main.py` of earlier releases that differs from today's."""


def is_replaceable_main_program(content: bytes) -> bool:
    """Return whether a `main.py` is that of an earlier release, without changes of its owner."""
    with_unix_line_ends = content.replace(b"\r\n", b"\n")
    return hashlib.sha256(with_unix_line_ends).hexdigest() in _FORMER_MAIN_HASHES
