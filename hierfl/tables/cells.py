"""The meaning of a cell's text: a number, a time, a missing value, or a word."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from unicodedata import category, normalize

import numpy as np
import numpy.typing as npt

from hierfl.datastats.name_matching import is_missing_value, normalize_nfc
from hierfl.tables.time_cells import MAX_VALUE_CHARS, is_date_or_time

OTHER_DECIMAL_SIGN = {".": ",", ",": "."}
"""Each decimal sign -> the other sign, which then groups thousands."""

_MISSING_VALUE_TEXTS = {
    "",
    "na",
    "n/a",
    "n.a.",
    "n/d",
    "n.d.",
    "k.a.",
    "k. a.",
    "#na",
    "#nv",
    "#yok",
    "<na>",
    "nan",
    "-nan",
    "null",
    "(null)",
    r"\n",
    "?",
}
_SPREADSHEET_ERROR_PATTERN = re.compile(r"#(\S+[!?]|[^\W\d]/[^\W\d]|##+)")
"""Spreadsheet errors: #DIV/0!, #N/A and its translations, and #### for a narrow column."""

_MISSING_NUMBER_TEXTS = {"none", "nil", "missing", "unknown", "unavailable"}
"""Words that mean a missing value among numbers, but can be class names elsewhere."""

_BOOLEAN_VALUES = {"true": 1.0, "false": 0.0}

_DIGIT_GROUPS_TEMPLATE = r"[1-9]\d{{0,2}}(?P<by>[ '\u2019{}])\d{{3}}((?P=by)\d{{3}})*"
_GROUPED_INTEGER_PATTERNS = {
    ".": _DIGIT_GROUPS_TEMPLATE.format(",") + r"|[1-9]\d?(,\d\d)+,\d{3}",
    ",": _DIGIT_GROUPS_TEMPLATE.format("."),
}
"""Groups of digits with each decimal sign: 1,234,567 and, in India, 12,34,567."""

_NUMBER_PATTERNS = {
    sign: re.compile(
        rf"[-+]?(({whole})([{sign}]\d*)?|(\d+([{sign}]\d*)?|[{sign}]\d+)(e[-+]?\d+)?)",
        re.IGNORECASE,
    )
    for sign, whole in _GROUPED_INTEGER_PATTERNS.items()
}

_ACCOUNTING_NEGATIVE_PATTERN = re.compile(r"\((.*\d)\)|(.*\d)-|- +(.*\d)")
"""Negative numbers as accountants and SAP write them."""

_SIGNED_CODE_PATTERN = re.compile(r"\(\d+\)|\d+-|- +\d+")
"""Accounting negatives that also occur as categories: the answer (1), the ages 5- and 6-10."""

NA_WORDS = ("NA", "Na", "Nan")
"""Texts that are spelled like a missing value, but can be real words."""

_IP_ADDRESS_PATTERN = re.compile(r"(?:(?:25[0-5]|2[0-4]\d|1?\d?\d)\b\.?){4}")

_CURRENCY_SIGNS = "$\u20ac\u00a3\u00a5"
_NUMBER_WITH_UNIT_PATTERN = re.compile(
    rf"(?:[A-Z]{{0,3}}[{_CURRENCY_SIGNS}]|[A-Z]{{3}}(?= |\d+[.,])) ?"  # CHF 5.50, but not ABC123
    r"(?P<money>-?\d[-\d., '\u2019]*)"
    rf"|(?P<unit>.*\d) *(?:[%\u2030\u00b0{_CURRENCY_SIGNS}]|(?<= )[^\W\d]).{{0,6}}"  # 5 kg
    r"|[(+-]*(?P<sign>\d+[.,]\d+)[-+)*\u00b2\u00b3\u00b9]+"  # (3.5), 3.5-, and a footnote
)
"""A number with a currency, unit or footnote mark; such a cell is not a category."""


def is_missing(cell: str, in_numbers: bool = False) -> bool:
    """Return whether a cell has no value: it is empty, or has what R, databases or Excel write.

    Args:
        cell: the cell.
        in_numbers: whether the column is numeric, where words such as "none" and dashes count, too.

    >>> [is_missing(cell) for cell in ("", "NA", "n/a", "NULL", "#DIV/0!", "none", "-")]
    [True, True, True, True, True, False, False]
    >>> [is_missing(cell, in_numbers=True) for cell in ("none", "-", "unavailable", "0")]
    [True, True, True, False]
    """
    text = cell.strip().lower()
    is_name = cell in ("Na", "Nan") and not in_numbers  # of sodium, or of a person
    if (text in _MISSING_VALUE_TEXTS and not is_name) or _SPREADSHEET_ERROR_PATTERN.fullmatch(text):
        return True
    return in_numbers and (text in _MISSING_NUMBER_TEXTS or not text.strip("-.*\u2013\u2014"))


def parse_number(cell: str, decimal: str = ".") -> float | None:
    """Return the number in a cell; NaN if its value is missing, None if it is no number.

    Args:
        cell: the cell.
        decimal: the decimal sign, a point or a comma; the other one groups thousands.

    >>> [parse_number(cell) for cell in ("21.5", "1,234.5", "1 234", "12,34,567", "TRUE", "-")]
    [21.5, 1234.5, 1234.0, 1234567.0, 1.0, nan]
    >>> [parse_number(cell) for cell in ("21,5", "5 kg", "(-3.5)", "e5", "192.168.1.1")]
    [None, None, None, None, None]
    >>> parse_number("1.234,5", ","), parse_number("(3.5)"), parse_number("3.5-")
    (1234.5, -3.5, -3.5)
    """
    if len(cell) > MAX_VALUE_CHARS:
        return None
    if not cell.isascii() and any(category(sign) == "No" for sign in cell):
        return None  # a footnote, or a power: 21.5¹ is no 21.51
    text = normalize("NFKC", cell).strip().replace("\u2212", "-")
    if text.count(".") == 3 and _IP_ADDRESS_PATTERN.fullmatch(text):  # an IP address
        return None
    if negative := _ACCOUNTING_NEGATIVE_PATTERN.fullmatch(text):
        text = f"-{negative[negative.lastindex or 0]}"
    if _NUMBER_PATTERNS[decimal].fullmatch(text):
        plain = re.sub(rf"[ '\u2019{re.escape(OTHER_DECIMAL_SIGN[decimal])}]", "", text)
        return float(plain.replace(decimal, "."))
    if is_missing(text, in_numbers=True):
        return float("nan")
    if text.lower().lstrip("+-") in ("inf", "infinity"):
        return float(text)
    return _BOOLEAN_VALUES.get(text.lower())


def parse_numbers(cells: Sequence[str], decimal: str = ".") -> npt.NDArray[np.float64] | None:
    """Parse cells as `parse_number` does, float64 [n]; None if any cell is not a number."""
    text = "".join(cells)
    if "_" not in text and OTHER_DECIMAL_SIGN[decimal] not in text:  # float reads 1_000
        with suppress(ValueError):
            return np.array([float(cell.replace(",", ".") or "nan") for cell in cells])
    values = {cell: parse_number(cell, decimal) for cell in {*cells}}
    return None if None in values.values() else np.array([values[cell] for cell in cells])


def parse_number_any_decimal(cell: str) -> float | None:
    """Return the number in a cell with either decimal sign; None for words and missing values."""
    values = (parse_number(cell, sign) for sign in OTHER_DECIMAL_SIGN)
    return next((value for value in values if not is_missing_value(value)), None)


def is_number_or_time(cell: str) -> bool:
    """Return whether a cell has a number, also with a currency or unit, or a date or time.

    >>> cells = ("2,5", "5 kg", "CHF 5", "$7", "(3.5)", "1.2.2024", "10:30")
    >>> [is_number_or_time(cell) for cell in cells]
    [True, True, True, True, True, True, True]
    >>> cells = ("Oslo", "1st", "20-24", "2XL", "0+", "RM 101", "v 1.2", "-")
    >>> [is_number_or_time(cell) for cell in cells]
    [False, False, False, False, False, False, False, False]
    """
    text = cell.strip()
    if len(text) > MAX_VALUE_CHARS or _SIGNED_CODE_PATTERN.fullmatch(text):
        return False
    if amount := _NUMBER_WITH_UNIT_PATTERN.fullmatch(text):
        text = amount[amount.lastgroup or 0].strip(" .,-")
    return (
        parse_number_any_decimal(text) is not None
        or parse_number_any_decimal(cell) is not None
        or is_date_or_time(cell.strip())
    )


def is_word_column(cells: Sequence[str]) -> bool | None:
    """Return whether a column has words and no number, date or time; None if it has no values.

    >>> [is_word_column(cells) for cells in (["wet", "", "20-24"], ["wet", "21"], ["", "-"])]
    [True, False, None]
    """
    distinct_cells = dict.fromkeys(cells)
    if any(map(is_number_or_time, distinct_cells)):
        return False
    return (
        any(not is_missing(cell) and cell.strip("-.*\u2013\u2014 ") for cell in distinct_cells)
        or None
    )


def are_numbers(cells: Iterable[str]) -> bool:
    """Return whether each cell has a number, with any decimal sign, or is missing."""
    return all(
        is_missing(cell, in_numbers=True) or parse_number_any_decimal(cell) is not None
        for cell in cells
    )


def are_in_brackets(cells: Iterable[str]) -> bool:
    """Return whether a column has numbers in brackets, and no other values.

    >>> are_in_brackets(["(0.12)", "", "(3)"]), are_in_brackets(["(0.12)", "3"])
    (True, False)
    """
    found = False
    for cell in cells:
        if not is_missing(cell, in_numbers=True):
            if not cell.startswith("(") or parse_number_any_decimal(cell) is None:
                return False
            found = True
    return found


def has_accounting_sign(cells: Sequence[str]) -> bool:
    """Return whether any cell is a negative number written like (3.5) or 3.5-."""
    return re.search(r"\d[-)]$", "\n".join(cells), re.MULTILINE) is not None


def normalize_class_name(cell: str) -> str:
    """Return a cell's text as a class name, such that 3, 3.0 and 3.000 are the same class.

    >>> cells = (" wet ", "3.0", "3,0", "4E2", "007", "123456789012345678")
    >>> [normalize_class_name(cell) for cell in cells]
    ['wet', '3', '3', '4E2', '007', '123456789012345678']
    """
    text = normalize_nfc(cell.strip())
    whole = re.fullmatch(r"(-?(0|[1-9]\d*))(\.0*|,00?)", text)  # 1,000 can be a thousand
    return whole[1] if whole else text


def parse_category(cell: str) -> str | None:
    """Return the word in a cell, as `normalize_class_name` writes it; None if it is missing."""
    return None if is_missing(cell) else normalize_class_name(cell)


def find_na_codes(cells: Sequence[str]) -> list[str]:
    """Return ["NA"] if the other cells are two-letter codes, so that NA is a code too; else [].

    >>> find_na_codes(["EU", "NA", ""]), find_na_codes(["wet", "NA"]), find_na_codes(["NA"])
    (['NA'], [], [])
    """
    others = {*cells} - {"", "NA"}
    return ["NA"] if others and all(re.fullmatch("[A-Z]{2}", cell) for cell in others) else []


def parse_class_label(cell: str) -> str | None:
    """Return the class in a cell; None if it is missing, or a number that is not whole.

    >>> [parse_class_label(cell) for cell in ("wet", "3", "3.0", "3.5", "3,5", "n/a")]
    ['wet', '3', '3', None, None, None]
    """
    has_fraction = any((parse_number(cell, sign) or 0) % 1 > 0 for sign in OTHER_DECIMAL_SIGN)
    if has_fraction and not _ACCOUNTING_NEGATIVE_PATTERN.fullmatch(cell.strip()):
        return None
    return parse_category(cell)
