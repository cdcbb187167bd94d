"""Recognizes columns of words that identify people or rows, such as names and record numbers.

The words of categories and classes are sent to all nodes, so such a column must be neither.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from statistics import median

import numpy as np

from hierfl.numerics.buffers import Array
from hierfl.tables.cells import parse_number

FREE_TEXT = "free text"
UNIQUE_TEXTS = "another text in nearly each row"

MIN_NAMES = 5
"""Fewer different words do not show by their form alone that they are names or notes."""

MIN_CODES = 20
"""So many codes with one prefix, such as P001 to P020, identify something, whatever the column is
called. Fewer are often kinds or zones."""

MIN_ROWS_OF_KIND = 10
"""Fewer than `MIN_CODES` words that typically fill so many rows are kinds, whatever their form."""

MIN_UNIQUE_WORDS = 11
"""In a smaller table, each row can have a category of its own."""

MAX_HEADER_CHARS = 40
"""Only so much of a column's name is matched, which bounds the time of the patterns."""

_QUALIFIERS = "first|last|full|given|family|middle|name|id|no|nr|num|number|code|key|s"
_NAMES = "(sur|nick|user|first|last|full|fore|vor|nach)name|nom|prénom|nombre|apellido|cognome"
_PEOPLE = f"patient|person|participant|volunteer|{_NAMES}"
_ROLES = (
    "subject|user|customer|client|employee|student|member|owner|doctor|physician|nurse|operator"
    "|driver|author|resident|occupant|manager"
)
_RECORDS = (
    "account|household|(e ?)?mail|(tele)?phone|mobile|address|street|ssn|mrn|iban|passport|record"
)
_NAME_HEADER_PATTERN = re.compile(rf"(({_QUALIFIERS}) )*({_NAMES}|name) ?({_QUALIFIERS}| )*")
_PERSON_HEADER_PATTERN = re.compile(rf"(.* )?({_PEOPLE}|{_ROLES}) ?({_QUALIFIERS}|label| )*")
"""Matches the names of columns whose last word, apart from qualifiers, is a person."""

_ROLE_HEADER_PATTERN = re.compile(
    rf"((({_QUALIFIERS}) )*({_PEOPLE}|{_ROLES}|{_RECORDS}) ?)+({_QUALIFIERS}| )*"
)
_NOTE_HEADER_PATTERN = re.compile(r"(.* )?(note|comment|remark)s?")
_KIND_HEADER_PATTERN = re.compile(
    r"\b(\w*type|kind|class|category|label|target|group|mode|state|status|activity|gesture|fault"
    r"|error|event|diagnosis|disease|condition|weather|sky|outlook|summary|species|breed|variety"
    r"|product|item|model|brand|version|firmware|department|job|occupation|education|city|town"
    r"|country|county|region|district|zone|site|station|location|room|origin|destination|zip"
    r"|postcode|device|sensor|node|machine|engine|unit|meter|pump|hour|day|week|month)s?"
    rf"( ({_QUALIFIERS}|description))*$"
)
"""Matches the names of columns whose last word is a kind, a place, a machine or a time."""

_EMAIL_PATTERN = re.compile(r"[^\s@]@[\w-]+\.[^\W\d]{2}")
_ANSWERS = {
    "yes",
    "no",
    "true",
    "false",
    "male",
    "female",
    "other",
    "none",
    "unknown",
    "present",
    "absent",
}


def count_words(words: Collection[str], indices: Array) -> Counter[str]:
    """Return how many rows have each word, given each row's index in `words` or NaN, [n]."""
    counts = np.bincount(indices[~np.isnan(indices)].astype(np.int64), minlength=len(words))
    return +Counter(dict(zip(words, counts.tolist(), strict=True)))


def describe_identifying_words(
    column: str, counts: Mapping[str, int], is_target: bool = False
) -> str:
    """Return what a column has, such as "e-mail addresses", if it identifies rows; otherwise "".

    The result never quotes a cell.

    Args:
        column: the name of the column.
        counts: the number of rows with each word.
        is_target: whether the user has named the column as the target.

    >>> describe_identifying_words("PatientName", {"Ana": 20, "Ben": 12})
    'names or numbers of people'
    >>> describe_identifying_words("weather", {"Light Rain": 20, "Fog": 1})
    ''
    """
    column = column[:MAX_HEADER_CHARS]
    header = " ".join(re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", column))).lower()
    words = [word for word in counts if word.casefold() not in _ANSWERS]
    if any(map(_EMAIL_PATTERN.search, words)):
        return "e-mail addresses"
    are_kinds = 0 < len(counts) < MIN_CODES and median(counts.values()) >= MIN_ROWS_OF_KIND
    if _names_people(header, words, are_kinds):
        return "names or numbers of people"
    if _are_notes(header, counts):
        return FREE_TEXT
    words = [word for word in words if parse_number(word) is None]
    if len(words) >= MIN_UNIQUE_WORDS and len(words) > 0.9 * sum(counts.values()):
        return UNIQUE_TEXTS
    if is_target or are_kinds or _KIND_HEADER_PATTERN.search(header):
        return ""
    if len(words) >= MIN_NAMES and _holds_for_most(_is_full_name, words, 0.75):
        return "texts like names of people"
    prefixes = Counter(word.rstrip("0123456789") for word in words if word[-2:].isdecimal())
    has_long_codes = len(words) > 2 and _holds_for_most(_is_long_code, words)
    if has_long_codes or max(prefixes.values(), default=0) >= MIN_CODES:
        return "codes like record numbers"
    return ""


def _names_people(header: str, words: Collection[str], are_kinds: bool) -> bool:
    """Return whether a column is called like a person, and its words can be names or numbers."""
    are_many = len(words) > 3
    if header == "name":  # a few activities have names, too
        are_many = len(words) >= MIN_NAMES and not are_kinds
    may_be_names = are_many or _holds_for_most(_is_name, words)
    if may_be_names and _NAME_HEADER_PATTERN.fullmatch(header):
        return True
    ends_in_identifier = re.search(r"(name|id|no|nr|num|number)$", header)
    if _PERSON_HEADER_PATTERN.fullmatch(header):
        if ends_in_identifier or _holds_for_most(_is_full_name, words):
            return bool(words)
        # `customer` can have a few kinds, such as New and Returning, and `patient` two states.
        names = [word for word in words if parse_number(word) is None]
        if len(names) >= MIN_NAMES:
            return True
        are_no_states = are_many or (len(words) != 2 and _holds_for_most(_is_name, words))
        if are_no_states and re.fullmatch(_PEOPLE, header):
            return True
    if not _ROLE_HEADER_PATTERN.fullmatch(header):
        return False
    if ends_in_identifier:
        return bool(words)
    return _holds_for_most(
        lambda word: _is_full_name(word) or re.search(r"\D\d|\d\D|\d{4}", word), words
    )


def _are_notes(header: str, counts: Mapping[str, int]) -> bool:
    """Return whether a column has sentences that people have typed for single rows."""
    if _NOTE_HEADER_PATTERN.fullmatch(header):
        return any(len(word.split()) > 2 for word in counts)
    sentences = sum(count == 1 and len(word.split()) > 3 for word, count in counts.items())
    return sentences >= MIN_NAMES and 2 * sentences > len(counts)


def _is_name(word: str) -> bool:
    return not re.search(r"\d", word) and (word.istitle() or " " in word)


def _is_full_name(word: str) -> bool:
    """Return whether a text has the form of Ana Lindqvist, or of LINDQVIST, Ana."""
    parts = word.split()
    is_capitalized = 1 < len(parts) < 5 and parts[0][0].isupper() and parts[-1][0].isupper()
    return is_capitalized and not re.search(r"\d", word)


def _is_long_code(word: str) -> bool:
    """Return whether a text is one word with five digits or more, unlike 2024-Q1 and 1000-1999."""
    is_range = re.fullmatch(r"\d+(-|_to_)\d+|(19|20)\d\d\W.*", word)
    return not is_range and " " not in word and sum(map(str.isdecimal, word)) > 4


def _holds_for_most(
    test: Callable[[str], object], words: Collection[str], share: float = 0.5
) -> bool:
    return sum(bool(test(word)) for word in words) > share * len(words)
