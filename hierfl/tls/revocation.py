"""The list of revoked certificates: a file, which a parent reads at each new connection.

The file is written by hand, and `hierfl certs --rekey` appends to it. A line that revokes nobody
could admit a stolen device, so such a line is an error if the topology names all nodes.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from difflib import get_close_matches
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from hierfl.encoding import UTF_8, detect_unicode_encoding
from hierfl.errors import ConfigError, LinkError

REVOCATION_FILE_NAME = "revoked"
"""The name of the revocation list in the certificate folder."""

MIN_SERIAL_DIGITS = 4
"""The minimum number of hexadecimal digits of a serial number."""

_HYPHENS = dict.fromkeys(range(0x2010, 0x2016), "-")

_MIN_SIMILARITY = 0.7
"""The `difflib` similarity from which an unknown word is reported as a mistyped node name."""

_MIN_DIGITS_AMONG_WORDS = 15
"""The minimum digits for a number after other words to count as a serial number, not a date."""

_WORD = re.compile(
    r"""(?<![\w.-])(?:
    (?P<number>(?:0x)?(?:[0-9a-f]{2}(?:(?::[0-9a-f]{2})+|(?:\ [0-9a-f]{2})+)|[0-9a-f]{4,49}))
        (?![.]?[\w-])
    |\w[\w.-]*)""",
    re.VERBOSE,
)
"""A serial number (with colons, spaces or neither), or another word."""

_IGNORED_WORDS = {"serial", "number", "serialnumber", "and"}
"""What OpenSSL and Windows print before a serial number, and a separator."""

_SEPARATOR_PATTERN = re.compile(r"[^\w/():]*(?:[,;&]|\band\b)[^\w/():]*")
"""What separates two entries of a line. Two nodes without it, as "pi-1 for pi-2", are an error."""


class RevokedEntries(NamedTuple):
    """A parsed revocation list: its lower-case words, including node names, and serial numbers."""

    words: frozenset[str]
    serials: frozenset[int]


@dataclass(frozen=True)
class RevocationList:
    """A file that lists revoked nodes and certificate serial numbers; `#` starts a comment.

    A name revokes all certificates of its node, a serial number only one. Serial numbers are
    written as OpenSSL, Windows or Python print them.

    Args:
        file: the file.
        required: whether the file must exist.
        nodes: the names of the federation's nodes, as far as they are known.
        complete: whether `nodes` has all nodes; then each line must have a node or a serial number.
        min_digits: the minimum number of digits of the federation's serial numbers.
    """

    file: Path
    required: bool
    nodes: frozenset[str] = frozenset()
    complete: bool = False
    min_digits: int = MIN_SERIAL_DIGITS

    def is_revoked(self, name: str, serial: int | None) -> bool:
        """Return whether a peer is revoked.

        Args:
            name: the name in the peer's certificate, or in the peer's hello.
            serial: the serial number of the peer's certificate; None: the peer has no certificate.

        Raises:
            LinkError: see `read`. Then no child can be admitted.
        """
        revoked = self.read()
        return _normalize_name(name) in revoked.words or serial in revoked.serials

    def read(self) -> RevokedEntries:
        """Read and parse the file; a missing file is empty unless it is `required`.

        Raises:
            LinkError: if the file cannot be read, or if it is not clear whom a line revokes.
        """
        try:
            data = self.file.read_bytes()
        except FileNotFoundError:
            if not self.required:
                return RevokedEntries(frozenset(), frozenset())
            raise LinkError(f"{self.file}, the list of revoked certificates, is missing") from None
        except OSError as error:
            raise LinkError(
                f"{self.file}, the list of revoked certificates: {error.strerror}"
            ) from None
        # Only comments can have accents, so bytes that cannot be decoded do no harm.
        text = data.decode(detect_unicode_encoding(data), "replace")
        revoked = _parse_revocations(text, self.nodes, self.complete, self.min_digits)
        if isinstance(revoked, str):
            raise LinkError(
                f"{self.file}, {revoked}",
                "Write each node's name, or its certificate's serial number, on its own line, and\n"
                "comments after #. Remove nodes that are not in the topology: they are refused.",
            )
        return revoked


@lru_cache(maxsize=8)
def _parse_revocations(
    text: str, nodes: frozenset[str], complete: bool, digits: int
) -> RevokedEntries | str:
    """Return the entries of a revocation list, or an error text that names the unclear line."""
    if "\0" in text:
        return "line 1: it is not UTF-8 text"
    known = {_normalize_name(name) for name in nodes}
    words: set[str] = set()
    serials: set[int] = set()
    lines = normalize("NFKC", text).translate(_HYPHENS).lower().splitlines()
    for number, line in enumerate((line.partition("#")[0] for line in lines), 1):
        try:
            serials |= _parse_line(line, known, complete, digits)
        except ValueError as error:
            return f"line {number}: {error}"
        words |= _split_words(line)
    return RevokedEntries(frozenset(words), frozenset(serials))


def _parse_line(line: str, known: set[str], complete: bool, digits: int) -> set[int]:
    """Return the serial numbers that a line revokes, after a check of its names.

    Raises:
        ValueError: if it is not clear whom the line revokes.
    """
    serials: set[int] = set()
    words = _find_words(line)
    last_entry: re.Match[str] | None = None  # a name, or a number that cannot be a date
    for before, word in zip([None, *words], words, strict=False):
        role = _classify_word(line, word, before, last_entry, known, digits)
        if role.is_comment:
            continue
        if role.is_serial:
            # A serial number has at most 40 hexadecimal digits; a longer one is Python's decimal.
            serials.add(int(role.number, 16 if len(role.number) <= 40 else 10))
        elif complete and role.may_be_mistyped:
            _refuse_mistyped_name(word[0], known)
        if role.is_entry:
            if role.follows_entry:
                raise ValueError(f"is {word[0]} revoked, or part of a comment?")
            last_entry = word
    if complete and words and last_entry is None and not serials:
        raise _unknown_word_error(words[0][0])
    return serials


def _find_words(line: str) -> list[re.Match[str]]:
    """Return the words and numbers of a line, without `_IGNORED_WORDS`."""
    return [word for word in _WORD.finditer(line) if word[0] not in _IGNORED_WORDS]


class _WordRole(NamedTuple):
    """What a word means at its place in a line of a revocation list.

    Attributes:
        number: the word's digits, without "0x", colons and spaces; "" if the word is no number.
        is_comment: whether the word is a long number that follows a node's name without a
            separator. The number adds nothing, since the name revokes all the node's certificates.
        is_serial: whether the word is a serial number, unless `is_comment` is set.
        is_entry: whether the word is a node's name, or a number that is too long for a date.
        follows_entry: whether the line has an earlier entry, and the text between that entry and
            the word is not just a separator.
        may_be_mistyped: whether the word is no node's name, but stands where a name is expected.
    """

    number: str
    is_comment: bool
    is_serial: bool
    is_entry: bool
    follows_entry: bool
    may_be_mistyped: bool


def _classify_word(
    line: str,
    word: re.Match[str],
    before: re.Match[str] | None,
    last_entry: re.Match[str] | None,
    known: set[str],
    digits: int,
) -> _WordRole:
    """Return what a word means in a line of a revocation list.

    Args:
        line: the line, without its comment.
        word: the word to classify.
        before: the previous word of the line; None for the first word.
        last_entry: the last name or long number before the word; None if the line has none.
        known: the normalized names of the federation's nodes.
        digits: the minimum number of digits of a serial number.
    """
    begins_item = before is None or _is_separated(line, before, word)
    follows_entry = last_entry is not None and not _is_separated(line, last_entry, word)
    last_entry_is_name = last_entry is not None and not last_entry["number"]
    number = re.sub("^0x|[: ]", "", word["number"] or "")
    is_long = len(number) >= max(digits, _MIN_DIGITS_AMONG_WORDS)
    is_name = bool(_split_words(word[0]) & known)
    return _WordRole(
        number,
        is_comment=is_long and follows_entry and last_entry_is_name,
        is_serial=is_long or (len(number) >= digits and begins_item and not follows_entry),
        is_entry=is_name or is_long,
        follows_entry=follows_entry,
        may_be_mistyped=not is_name and (begins_item or last_entry is None),
    )


def _is_separated(line: str, first: re.Match[str], second: re.Match[str]) -> bool:
    """Return whether only a separator of entries stands between two words of a line."""
    return _SEPARATOR_PATTERN.fullmatch(line, first.end(), second.start()) is not None


def _refuse_mistyped_name(word: str, known: set[str]) -> None:
    """Raise a ValueError if a word resembles the name of a node, and is not just a part of it."""
    similar = get_close_matches(_normalize_name(word), known, 3, _MIN_SIMILARITY)
    if similar and not any(word in name for name in similar):
        raise _unknown_word_error(f"{word} (did you mean {' or '.join(similar)}?)")


def _unknown_word_error(word: str) -> ValueError:
    return ValueError(
        f"{word} is neither a node of this federation nor a serial number of its certificates"
    )


def _split_words(text: str) -> set[str]:
    return {_normalize_name(word) for word in re.findall(r"\w[\w.-]*", text)}


def _normalize_name(name: str) -> str:
    """Return a name as TLS compares it: without case and a trailing dot."""
    return name.lower().rstrip(".")


def append_revocation(file: Path, serial: int, name: str) -> None:
    """Append a serial number to a revocation list, on a new line with the node's name.

    Raises:
        OSError: if the file cannot be written.
        ConfigError: if the file mixes encodings, so that a further line would revoke nobody.
    """
    data = file.read_bytes() if file.exists() else b""
    # The line must have the file's encoding: in a list that PowerShell has saved as UTF-16, a line
    # of UTF-8 would revoke nobody.
    encoding = detect_unicode_encoding(data)
    try:  # in UTF-16 and UTF-32, a stray byte would shift all that follows
        text = data.decode(encoding, "replace" if encoding == UTF_8 else "strict")
    except UnicodeDecodeError:
        problem = "its last lines have another encoding than its first"
        raise ConfigError(str(file), problem, "Write them again, and save it as UTF-8.") from None
    addition = f"{format_serial(serial)}  # {name}\n"
    if text and not text.endswith("\n"):  # an editor may have left the last line open
        addition = "\n" + addition
    if encoding == UTF_8:
        encoding = "utf-8"
    elif encoding in ("utf_16", "utf_32"):  # keep the byte order of the file's mark
        encoding += "_le" if data.startswith(b"\xff") else "_be"
    with file.open("a", encoding=encoding) as stream:
        stream.write(addition)


def format_serial(serial: int) -> str:
    """Return a serial number as OpenSSL prints it.

    >>> format_serial(0xabc)
    '0ABC'
    """
    text = f"{serial:X}"
    return text if len(text) % 2 == 0 else f"0{text}"
