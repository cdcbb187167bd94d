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
from hierfl.tables.common_names import begins_with_name

FREE_TEXT = "free text"
UNIQUE_TEXTS = "another text in nearly each row"
PEOPLE = "names or numbers of people"

MIN_NAMES = 5
"""Fewer different words do not show by their form alone that they are names or notes."""

MIN_CODES = 20
"""So many codes with one prefix, such as P001 to P020, identify something, whatever the column is
called. Fewer are often kinds or zones."""

MIN_ROWS_OF_KIND = 10
"""Fewer than `MIN_CODES` words that typically fill so many rows are kinds, whatever their form."""

COMMON_NAME_SHARE = 0.25
"""This share of a column's words with a frequent name shows that the others are names, too."""

MIN_UNIQUE_WORDS = 11
"""In a smaller table, each row can have a category of its own."""

MAX_HEADER_CHARS = 40
"""Only so much of a column's name is matched, which bounds the time of the patterns."""

_PERSONS = "patient|person|participant|volunteer|employee|student|resident|occupant|doctor|nurse"
_KEYS = "name|id|no|nr|num|number|code"
_PERSON_HEADER_PATTERN = re.compile(rf"(.* )?({_PERSONS})( label)?")

_PERSONAL_COLUMNS = (
    (rf"(.* )?({_PERSONS}|subject|user|customer|member|account) ?({_KEYS})", ".", PEOPLE),
    (r"(.* )?((sur|nick|first|last|full|given|family|vor|nach) ?name|mrn|ssn|iban)", ".", PEOPLE),
    (_PERSON_HEADER_PATTERN.pattern, r"^[^\W\d]+\W?\d+$", PEOPLE),
    (rf"(.* )?((tele)?phone|mobile|passport)( ({_KEYS}))?", r"(\d\W?\W?){7}", PEOPLE),
    (r"(.* )?(address|street)", r"\d\w? [^\W\d]{3}|[^\W\d]{3}\.? \d", "addresses"),
)
"""A pattern of a header, a pattern of most words, and what a column has if both match."""

_NOTE_HEADER_PATTERN = re.compile(r"(.* )?(note|comment|remark)s?")
_KIND_HEADER_PATTERN = re.compile(
    r"\b(\w*type|kind|class|category|label|target|group|mode|state|status|activity|gesture|fault"
    r"|error|event|diagnosis|disease|condition|weather|sky|outlook|summary|species|breed|variety"
    r"|product|item|model|brand|version|firmware|department|job|occupation|education|city|town"
    r"|country|county|region|district|zone|site|station|location|room|origin|destination|zip"
    r"|postcode|device|sensor|node|machine|engine|unit|meter|pump|hour|day|week|month)s?"
    rf"( ({_KEYS}|description))*$"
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
    "full time",
    "part time",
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
    for header_pattern, word_pattern, content in _PERSONAL_COLUMNS:
        is_named = re.fullmatch(header_pattern, header)
        if is_named and _holds_for_most(re.compile(word_pattern).search, words):
            return content
    if _are_notes(header, counts):
        return FREE_TEXT
    words = [word for word in words if parse_number(word) is None]
    if len(words) >= MIN_UNIQUE_WORDS and len(words) > 0.9 * sum(counts.values()):
        return UNIQUE_TEXTS
    are_kinds = 0 < len(counts) < MIN_CODES and median(counts.values()) >= MIN_ROWS_OF_KIND
    is_person = bool(_PERSON_HEADER_PATTERN.fullmatch(header))
    if is_person or header == "name":
        # A patient can have a few states, and some sensors or activities have names, too.
        are_many = len(words) >= MIN_NAMES and (is_person or not are_kinds)
        if are_many or _holds_for_most(_is_full_name, words) or _have_common_names(words):
            return PEOPLE
    if is_target or _KIND_HEADER_PATTERN.search(header):
        return ""
    if _have_common_names(words):
        return PEOPLE
    if are_kinds:
        return ""
    if len(words) >= MIN_NAMES and _holds_for_most(_is_full_name, words, 0.75):
        return "texts like names of people"
    prefixes = Counter(word.rstrip("0123456789") for word in words if word[-2:].isdecimal())
    has_long_codes = len(words) > 2 and _holds_for_most(_is_long_code, words)
    if has_long_codes or max(prefixes.values(), default=0) >= MIN_CODES:
        return "codes like record numbers"
    return ""


def _have_common_names(words: Collection[str]) -> bool:
    """Return whether enough words begin with a frequent name; one among others can be a brand."""
    names = sum(map(begins_with_name, words))
    return names > 0 and names >= max(min(2, len(words)), COMMON_NAME_SHARE * len(words))


def _are_notes(header: str, counts: Mapping[str, int]) -> bool:
    """Return whether a column has sentences that people have typed for single rows."""
    if _NOTE_HEADER_PATTERN.fullmatch(header):
        return any(len(word.split()) > 2 for word in counts)
    sentences = sum(count == 1 and len(word.split()) > 3 for word, count in counts.items())
    return sentences >= MIN_NAMES and 2 * sentences > len(counts)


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
