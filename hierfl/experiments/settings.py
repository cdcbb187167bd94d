"""Parses an experiment's options: comma-separated lists, algorithm variants and grids."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import product

from hierfl.config.sections import Algorithm
from hierfl.errors import ConfigError
from hierfl.redaction import (
    HIDDEN,
    SECRET_KEYS,
    hide_option_secrets,
    hide_url_details,
    hide_value_secrets,
)

OPENING_BRACKETS = "{[("
CLOSING_BRACKETS = "}])"

_VARIANT_PATTERN = re.compile(r"([^{}]+)(?:\{(.*)\})?", re.DOTALL)

_SECRET_VALUE_PATTERN = re.compile(
    rf"(\b(?:{'|'.join(map(re.escape, SECRET_KEYS))})\b[^=,]*=).*", re.DOTALL
)

GRID_SYNTAX = "key=value,value,..."


def split_list(text: str, option: str, expected: str = "values separated by commas") -> list[str]:
    """Return the values between the commas, without duplicates; commas in brackets do not count.

    >>> split_list("a{b=1,c=[2,3]}, d, a{b=1,c=[2,3]}", "--algorithms")
    ['a{b=1,c=[2,3]}', 'd']

    Args:
        text: the list.
        option: the option's name, with which error messages begin.
        expected: the expected format, for an error message.

    Raises:
        ConfigError: if a value is empty or a bracket is not closed.
    """
    values = [part.strip() for part in _split_outside_brackets(text, option)]
    if not all(values):
        raise ConfigError(option, f"expected {expected}")
    return list(dict.fromkeys(values))


def _split_outside_brackets(text: str, option: str) -> Iterator[str]:
    expected_brackets = []
    start = 0
    for i, letter in enumerate(text):
        if letter in OPENING_BRACKETS:
            expected_brackets.append(CLOSING_BRACKETS[OPENING_BRACKETS.index(letter)])
        elif letter in CLOSING_BRACKETS and (
            not expected_brackets or expected_brackets.pop() != letter
        ):
            raise ConfigError(option, f"{letter!r} does not close a bracket")
        elif letter == "," and not expected_brackets:
            yield text[start:i]
            start = i + 1
    if expected_brackets:
        raise ConfigError(option, f"{expected_brackets[-1]!r} is missing")
    yield text[start:]


def parse_variant(text: str) -> list[str]:
    """Return the `key=value` texts of an algorithm with its own settings, NAME{KEY=VALUE,...}.

    A key with a dot is a key of the topology. A key without a dot belongs to the section
    `algorithm` (lr, edge_steps, rounds, ...) or, failing that, is an option of the algorithm.

    >>> parse_variant("ef-fedavg{local_steps=30,lr=0.2,downlink.codec=qsgd}")[1:]
    ['algorithm.options.local_steps=30', 'algorithm.lr=0.2', 'downlink.codec=qsgd']
    >>> parse_variant("hier-sgd")
    ['algorithm.name=hier-sgd']

    Raises:
        ConfigError: if the text has another form.
    """
    found = _VARIANT_PATTERN.fullmatch(text)
    shown = hide_unparsed_secrets(text)
    if found is None:
        raise ConfigError(shown, "expected NAME or NAME{KEY=VALUE,...}")
    name, inside = found.groups()
    overrides = [f"algorithm.name={name}"]
    for setting in split_list(inside, shown) if inside else ():
        key, equals, value = setting.partition("=")
        if not (key and equals and value):
            raise ConfigError(shown, f"{hide_unparsed_secrets(setting)!r} is not KEY=VALUE")
        if "." not in key:
            is_option = key not in Algorithm.model_fields
            key = f"algorithm.options.{key}" if is_option else f"algorithm.{key}"
        overrides.append(f"{key}={value}")
    return overrides


def expand_grid(
    texts: Sequence[str], option: str, overrides: Sequence[str] = ()
) -> list[dict[str, str]]:
    """Return all combinations of the values of some keys; the last key varies fastest.

    >>> expand_grid(["algorithm.lr=0.1,0.2", "edges=[{name: a, devices: 1}]"], "--grid")[1]
    {'algorithm.lr': '0.2', 'edges': '[{name: a, devices: 1}]'}

    Args:
        texts: the keys of a topology and their values, `key=value,value,...`.
        option: the option with these texts, for error messages.
        overrides: the texts of `--set`, `key=value`, with which each combination begins.

    Raises:
        ConfigError: if a text has another form, or a key occurs twice.
    """
    axes: dict[str, list[str]] = {}
    for text in overrides:
        key, equals, value = text.partition("=")
        if not (key and equals):
            raise ConfigError(f"--set {hide_option_secrets(text)}", "expected key=value")
        axes[key] = [value.strip()]
    for text in texts:
        key, equals, values = text.partition("=")
        shown = f"{option} {hide_option_secrets(text)}"
        if not (key and equals):
            raise ConfigError(shown, f"expected {GRID_SYNTAX}")
        if key in axes:
            raise ConfigError(shown, f"{key} occurs twice")
        axes[key] = split_list(values, shown, GRID_SYNTAX)
    return [dict(zip(axes, values, strict=True)) for values in product(*axes.values())]


def hide_grid_secrets(settings: Sequence[Mapping[str, str]]) -> list[dict[str, str]]:
    """Return settings without secrets; a key's values that then look alike are numbered.

    >>> hide_grid_secrets([{"notify": "mail ana"}, {"notify": "mail bo"}])
    [{'notify': '*** #1'}, {'notify': '*** #2'}]
    """
    shown = {}
    for key in settings[0]:
        values = (setting[key] for setting in settings)
        shown[key] = _number_equal_texts({value: _hide_value(key, value) for value in values})
    return [{key: shown[key][value] for key, value in setting.items()} for setting in settings]


def hide_variant_secrets(variants: Sequence[str]) -> dict[str, str]:
    """Map each variant to its text without secrets; texts that then look alike are numbered.

    >>> [*hide_variant_secrets(["a{metrics.otlp=http://x}", "a{metrics.otlp=y}", "b"]).values()]
    ['a{metrics.otlp=***} #1', 'a{metrics.otlp=***} #2', 'b']

    Raises:
        ConfigError: see `parse_variant`.
    """
    return _number_equal_texts({variant: _hide_variant_values(variant) for variant in variants})


def hide_unparsed_secrets(text: str) -> str:
    """Return variants for an error message: up to the first secret, whose end may be unknown.

    >>> hide_unparsed_secrets("a{lr=1,meter.cloud=read-watts --key 7")
    'a{lr=1,meter.cloud=***'
    """
    text = _SECRET_VALUE_PATTERN.sub(rf"\1{HIDDEN}", text)
    return hide_url_details(hide_value_secrets("", text))


def _hide_variant_values(variant: str) -> str:
    """Return a variant's text; if it has secrets, with all keys in full and masked values."""
    name, *overrides = parse_variant(variant)
    hidden = [hide_option_secrets(override) for override in overrides]
    if hidden == overrides:
        return variant
    return f"{name.partition('=')[2]}{{{','.join(hidden)}}}"


def _hide_value(key: str, value: str) -> str:
    return hide_option_secrets(f"{key}={value}").partition("=")[2]


def _number_equal_texts(texts: Mapping[str, str]) -> dict[str, str]:
    """Return a mapping in which each text that occurs several times ends with its position."""
    counts = Counter(texts.values())
    return {
        key: text if counts[text] == 1 else f"{text} #{number}"
        for number, (key, text) in enumerate(texts.items(), 1)
    }
