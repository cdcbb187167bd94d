"""Decodes users' text files, and converts paths to valid text.

charset_normalizer lists the readings that some bytes allow. Its ranking of them is made for prose:
in a table of numbers and units, it can prefer a wrong reading. So a reading is taken only if it is
unambiguous. All other text counts as UTF-8, and its reader reports the bytes that are not.
"""

import codecs
import math
import os
import re
from collections.abc import Sequence

from charset_normalizer import CharsetMatches, from_bytes

UTF_8 = "utf-8-sig"
"""UTF-8, with or without a byte order mark."""

_WIDE_ENCODINGS = ("utf_16", "utf_16_le", "utf_16_be", "utf_32", "utf_32_le", "utf_32_be")

_LATIN_CODE_PAGES = ("cp1252", "cp1250", "cp1254")
"""The Western, Central European and Turkish code pages of Windows, which differ in some letters."""

_START_BYTES = 4
"""The bytes of the longest byte order mark, and of one character in UTF-32."""

_OPEN_END_PATTERN = re.compile(rb"[\xc0-\xff][\x80-\xbf]{0,2}\Z")
"""Matches last bytes that can be the beginning of a character in UTF-8."""


def _list_readings(data: bytes, encodings: Sequence[str]) -> CharsetMatches:
    """Return each text that the bytes are in some of the encodings, however little it is prose."""
    return from_bytes(
        data, cp_isolation=[*encodings], threshold=math.inf, preemptive_behaviour=False
    )


def detect_unicode_encoding(first_bytes: bytes) -> str:
    r"""Return the encoding of a text that starts with these bytes: UTF-8, UTF-16 or UTF-32.

    PowerShell and some spreadsheet programs write UTF-16 or UTF-32. Without a byte order mark, such
    a text must begin with Latin characters.

    >>> tuple(map(detect_unicode_encoding, (b"\xff\xfen\0a\0m\0e\0", b"n\0a\0", b"name")))
    ('utf_16', 'utf_16_le', 'utf-8-sig')
    """
    # In UTF-16, these bytes begin a character that the cut would leave incomplete.
    start = re.sub(rb"[\xd8-\xdb]", b"?", first_bytes[:_START_BYTES])
    for reading in _list_readings(start, _WIDE_ENCODINGS):
        if reading.bom or re.fullmatch("[\x01-\xff]+", str(reading)):
            return reading.encoding
    return UTF_8


def detect_code_page(data: bytes) -> str:
    r"""Return cp1252 if the bytes are unambiguous Western Windows text, and otherwise UTF-8.

    >>> [detect_code_page(word.encode("cp1250")) for word in ("Größe", "Łódź")]
    ['cp1252', 'utf-8-sig']
    """
    # One character of UTF-8 decides, since a power cut or a noisy cable may have damaged others.
    if data.isascii() or not data.decode("utf-8", "ignore").isascii():
        return UTF_8
    # Chinese and Japanese characters can look like two Latin letters or signs. Most Japanese ones
    # begin with a byte of this range; without one, "März" would pass for Japanese.
    encodings = [*_LATIN_CODE_PAGES, "gb2312"]
    if re.search(rb"[\x81-\x9f]", data):
        encodings.append("shift_jis")
    # The library examines only a few places of a long text, which numbers would fill.
    words = {word for word in re.findall(rb"[A-Za-z\x80-\xff]+", data) if not word.isascii()}
    best = _list_readings(b" ".join(sorted(words)), encodings).best()
    if best is not None and {*_LATIN_CODE_PAGES} <= {*best.could_be_from_charset}:
        return "cp1252"
    return UTF_8


class DetectingDecoder(codecs.IncrementalDecoder):
    """Decodes a text of unknown encoding, piece by piece.

    The first bytes tell UTF-16 and UTF-32. In other texts, the first byte that is not ASCII can
    come at any time, so each piece is detected by itself. A byte that cannot be decoded there
    becomes a surrogate, as with the error handler `surrogateescape`.

    Attributes:
        has_windows_text: whether a piece has been read as cp1252.
    """

    def __init__(self) -> None:
        super().__init__()
        self.has_windows_text = False
        self._has_start = False
        self._wide_decoder: codecs.IncrementalDecoder | None = None
        self._pending = b""

    def decode(self, piece: bytes, final: bool = False) -> str:  # type: ignore[override]
        """Return the text that the next bytes complete; `final` says that no more follow."""
        data = self._pending + piece
        self._pending = b""
        if not self._has_start:
            if len(data) < _START_BYTES and not final:
                self._pending = data
                return ""
            self._has_start = True
            if (encoding := detect_unicode_encoding(data)) != UTF_8:
                self._wide_decoder = codecs.getincrementaldecoder(encoding)("replace")
        if self._wide_decoder is not None:
            return self._wide_decoder.decode(data, final)
        # Half a character of UTF-8 would pass for a letter of cp1252, so it waits for its rest.
        if not final and (open_end := _OPEN_END_PATTERN.search(data[-_START_BYTES:])):
            self._pending = open_end[0]
            data = data.removesuffix(self._pending)
        encoding = detect_code_page(data)
        self.has_windows_text |= encoding != UTF_8
        return data.decode(encoding, "surrogateescape")


def format_path(path: str | os.PathLike[str]) -> str:
    r"""Return a path as text; bytes that are not valid UTF-8 are escaped.

    >>> format_path(os.fsdecode(b"M\xfcller"))
    'M\\xfcller'
    """
    return os.fsencode(path).decode(errors="backslashreplace")
