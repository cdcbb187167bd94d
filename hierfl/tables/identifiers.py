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
PEOPLE = "names or numbers of people"

MIN_NAMES = 5
"""Fewer different words do not show by their form alone that they are names or notes."""

MAX_KINDS = 50
MIN_ROWS_OF_KIND = 10
"""Up to `MAX_KINDS` values that typically fill so many rows are kinds, whatever their form."""

MIN_RARE_WORDS_PER_ROW = 4
"""Rare words identify if their number is so many times the number of rows that each one fills."""

MIN_UNIQUE_WORDS = 11
"""In a smaller table, each row can have a category of its own."""

MAX_HEADER_CHARS = 40
"""Only so much of a column's name is matched, which bounds the time of the patterns."""

_PERSONS = "patient|person|participant|volunteer|employee|student|resident|occupant|doctor|nurse"
_ROLES = (
    "subject|proband|user|customer|client|member|owner|manager|technician|worker|athlete"
    "|(?<!network )(?<!mobile )operator|(?<!motor )driver|caregiver|therapist|clinician"
    "|salesperson|sales ?rep|patienten|paziente|arzt"
    "|staff|teacher|author|player|passenger|guest|visitor|tenant|physician|surgeon|inspector|who"
    "|(seen|treated|signed|created|entered|recorded|checked|inspected|approved) ?by|assigned ?to"
    "|patientin|bewohner|mitarbeiter|kunde|paciente|cliente"
)
"""Headers that name people, too, but can be a target's name, as for the segments of customers."""

_KEYS = "name|id|no|nr|num|number|code"
_PERSON_HEADER_PATTERN = re.compile(rf"(.* )?({_PERSONS})s?( label)?")
_ROLE_HEADER_PATTERN = re.compile(rf"(.* )?({_ROLES})s?|names?|nom|nombre|pat")
_KEY_HEADER_PATTERN = re.compile(
    rf"(.* )?(({_PERSONS}|{_ROLES}|account|contact|child|pat|pt|subj)( ?s)? ?"
    rf"({_KEYS}|initial|key|ref|alias)s?"
    r"|(sur|nick|first|last|full|given|family|vor|nach) ?names?|[fl]name|mrn|ssn|iban|pid)"
)
_ADDRESS_HEADER_PATTERN = re.compile(r"(.* )?(address|street)( line)?( ?\d)?")
_HOUSE_NUMBER_PATTERN = re.compile(r"^\d+\w?,? [^\W\d]|[^\W\d]\.?,? \d+\w?(,|$)")
_STREET_PATTERN = re.compile(r"\b(street|st|road|rd|avenue|ave|lane|drive|rue|via|calle)\b")

_PERSONAL_COLUMNS = (
    (_KEY_HEADER_PATTERN.pattern, ".", PEOPLE),
    (_PERSON_HEADER_PATTERN.pattern, r"^[^\W\d]+\W?\d+$", PEOPLE),
    (rf"(.* )?((tele)?phone|mobile|passport)( ({_KEYS}))?", r"(\d\W?\W?){7}", PEOPLE),
    (_ADDRESS_HEADER_PATTERN.pattern, r"\d\w? [^\W\d]{3}|[^\W\d]{3}\.? \d", "addresses"),
)
"""A pattern of a header, a pattern of most words, and what a column has if both match."""

_NOTE_HEADER_PATTERN = re.compile(r"(.* )?(note|comment|remark)s?")
_KIND_HEADER_PATTERN = re.compile(
    r"\b(\w*type|kind|class|category|label|target|group|mode|state|status|activity|gesture|fault"
    r"|error|event|diagnosis|disease|condition|weather|sky|outlook|summary|species|breed|variety"
    r"|product|item|model|brand|version|firmware|department|job|occupation|education|city|town"
    r"|country|county|region|district|zone|site|station|location|room|origin|destination|zip"
    r"|manufacturer|maker|make|vendor|supplier|company|material|colou?r|tool|part|store|shop"
    r"|neighbou?rhood|province|postcode"
    r"|device|sensor|node|machine|engine|unit|meter|pump|hour|day|week|month)s?"
    rf"( ({_KEYS}|description))*$"
)
"""Matches the names of columns whose last word is a kind, a place, a machine or a time."""

_EMAIL_PATTERN = re.compile(r"[^\s@]@[\w-]+\.[^\W\d]{2}")
_ANSWER_PATTERN = re.compile(
    r"[!-~]|yes|no|true|false|(fe)?male|(wo)?man|child|adult|other|none|unknown|present|absent"
    r"|healthy|sick|new|returning|(full|part).time",
    re.IGNORECASE,
)
"""Matches what is said about a person, and names nobody."""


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
    header = _split_header(column)
    words = [word for word in counts if not _ANSWER_PATTERN.fullmatch(word)]
    if any(map(_EMAIL_PATTERN.search, words)):
        return "e-mail addresses"
    for header_pattern, word_pattern, content in _PERSONAL_COLUMNS:
        is_named = re.fullmatch(header_pattern, header)
        if is_named and _holds_for_most(re.compile(word_pattern).search, words):
            return content
    if _are_notes(header, counts):
        return FREE_TEXT
    words = [word for word in words if parse_number(word) is None]
    rows = sum(counts[word] for word in words)
    if len(words) >= MIN_UNIQUE_WORDS and len(words) > 0.9 * sum(counts.values()):
        return UNIQUE_TEXTS
    if words and names_person(column):
        if not is_target or _holds_for_most(_is_full_name, words):
            return PEOPLE
        # A patient can have a few states, and the classes of a table can be under `name`.
        are_people = _PERSON_HEADER_PATTERN.fullmatch(header) or not are_few_and_frequent(counts)
        return PEOPLE if are_people and len(words) >= MIN_NAMES else ""
    if is_target or names_kind(column) or are_few_and_frequent(counts):
        return ""
    if len(words) >= MIN_NAMES and _holds_for_most(_is_full_name, words, 0.75):
        return "texts like names of people"
    are_numbered = len(words) > MAX_KINDS and all(word[-2:].isdecimal() for word in words)
    if are_numbered or (len(words) > 2 and _holds_for_most(_is_long_code, words)):
        return "codes like record numbers"
    rare_rows = len(words) * min(MIN_ROWS_OF_KIND, len(words) / MIN_RARE_WORDS_PER_ROW)
    return "many rare words" if len(words) >= MIN_UNIQUE_WORDS and rows <= rare_rows else ""


def are_few_and_frequent(counts: Mapping[str, int]) -> bool:
    """Return whether a column's values are like categories, given the number of rows with each."""
    return 0 < len(counts) <= MAX_KINDS and median(counts.values()) >= MIN_ROWS_OF_KIND


def names_person(column: str) -> bool:
    """Return whether a column is called like `patient`, `operator_id` or `name`."""
    patterns = (_PERSON_HEADER_PATTERN, _ROLE_HEADER_PATTERN, _KEY_HEADER_PATTERN)
    header = re.sub(r" ?\d+$| [xy]$", "", _split_header(column))  # as after joining two tables
    return any(pattern.fullmatch(header) for pattern in patterns)


def names_kind(column: str) -> bool:
    """Return whether a column is called like `weather`, `city_name` or `machine_id`."""
    return bool(_KIND_HEADER_PATTERN.search(_split_header(column)))


def are_names_or_addresses(column: str, cells: Collection[str]) -> bool:
    """Return whether cells of several words name people or houses, and so are no sentences."""
    if names_person(column) or _ADDRESS_HEADER_PATTERN.fullmatch(_split_header(column)):
        return True
    texts = [cell.strip() for cell in cells if cell.strip()]
    return _holds_for_most(_is_address, texts) or _holds_for_most(
        lambda text: _is_full_name(text) and not text.isupper(), texts, 0.75
    )


def _split_header(column: str) -> str:
    """Return the words of a column's name in lower case; of `type_of_customer` only the kind."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", column[:MAX_HEADER_CHARS])
    header = " ".join(re.findall(r"[^\W_]+", spaced)).lower()
    first_part = header.partition(" of ")[0]
    return first_part if _KIND_HEADER_PATTERN.search(first_part) else header


def _is_address(text: str) -> bool:
    """Return whether a text has a house number, and a street or mostly capitalized words."""
    parts = text.split()
    has_street = len(parts) < 10 and _STREET_PATTERN.search(text.lower())
    is_capitalized = 3 * sum(map(str.islower, parts)) < len(parts)
    return bool((has_street or is_capitalized) and _HOUSE_NUMBER_PATTERN.search(text))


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
