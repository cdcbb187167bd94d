"""Detects the encoding of users' text files, and converts paths to valid text."""

import os
from codecs import BOM_UTF16_BE, BOM_UTF16_LE, BOM_UTF32_BE, BOM_UTF32_LE


def detect_encoding(first_bytes: bytes) -> str:
    r"""Return the encoding of a text that starts with these bytes: UTF-8, UTF-16 or UTF-32.

    PowerShell and some spreadsheet programs write UTF-16 or UTF-32, with or without a BOM.

    >>> tuple(map(detect_encoding, (b"\xff\xfen\0a\0m\0e\0", b"n\0a\0", b"name")))
    ('utf-16', 'utf-16-le', 'utf-8-sig')
    >>> detect_encoding(b"n\0\0\0a\0\0\0")
    'utf-32-le'
    """
    # UTF-32 comes first, because its little-endian byte order mark begins like the mark of UTF-16.
    if first_bytes.startswith((BOM_UTF32_LE, BOM_UTF32_BE)):
        return "utf-32"
    if first_bytes.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        return "utf-16"
    # Without a byte order mark, the zero bytes of leading ASCII characters reveal the encoding.
    match [byte > 0 for byte in first_bytes[:4]]:
        case [True, False, True, False]:
            return "utf-16-le"
        case [False, True, False, True]:
            return "utf-16-be"
        case [True, False, False, False]:
            return "utf-32-le"
        case [False, False, False, True]:
            return "utf-32-be"
    return "utf-8-sig"


def format_path(path: str | os.PathLike[str]) -> str:
    r"""Return a path as text; bytes that are not valid UTF-8 are escaped.

    >>> format_path(os.fsdecode(b"M\xfcller"))
    'M\\xfcller'
    """
    return os.fsencode(path).decode(errors="backslashreplace")
