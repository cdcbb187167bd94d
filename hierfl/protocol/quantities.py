"""The numbers that an algorithm logs: their form in messages, and their means over nodes."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from numbers import Real

from hierfl.errors import ConfigError, PayloadError
from hierfl.protocol.messages import fits_float32

MAX_QUANTITIES = 16
"""The largest number of quantities that one method of an algorithm returns."""

MAX_QUANTITY_NAME_CHARS = 40

Quantities = dict[str, float | None]
"""Numbers by name; None stands for one that is not a finite float32."""


def _is_valid_name(name: object) -> bool:
    is_short_text = isinstance(name, str) and len(name) <= MAX_QUANTITY_NAME_CHARS
    return is_short_text and str(name).isascii() and str(name).isidentifier()


def convert_quantities(measured: object, method: str) -> Quantities:
    """Return the result of an algorithm's method, such as `measure_device`, as plain numbers.

    Raises:
        ConfigError: if the result is not a small mapping of names to numbers.
    """
    if not (
        isinstance(measured, Mapping)
        and len(measured) <= MAX_QUANTITIES
        and all(map(_is_valid_name, measured))
        and all(isinstance(value, Real) for value in measured.values())
    ):
        raise ConfigError(
            "algorithm.name",
            f"its method {method} returned {measured!r:.80}",
            f"It must return a dict of at most {MAX_QUANTITIES} numbers, whose names are ASCII "
            f"identifiers of at most {MAX_QUANTITY_NAME_CHARS} characters.",
        )
    values = {name: float(value) for name, value in measured.items()}
    return {name: value if fits_float32(value) else None for name, value in values.items()}


def encode_quantities(quantities: Quantities) -> str:
    """Return quantities as the text of a message; "" if there are none."""
    return json.dumps(quantities) if quantities else ""


def decode_quantities(text: str) -> Quantities:
    """Parse the result of `encode_quantities`; raise PayloadError if it is malformed."""
    try:
        quantities = json.loads(text or "{}")
    except (ValueError, RecursionError):
        raise PayloadError("quantities that are not JSON") from None
    if not (
        isinstance(quantities, dict)
        and len(quantities) <= 2 * MAX_QUANTITIES
        and all(map(_is_valid_name, quantities))
        and all(
            number is None or (type(number) is float and fits_float32(number))
            for number in quantities.values()
        )
    ):
        raise PayloadError("malformed quantities")
    return quantities


def average_quantities(weighted: Iterable[tuple[float, Quantities]], limit: int) -> Quantities:
    """Return the weighted mean of each of the first `limit` names, over the nodes that have it.

    >>> average_quantities([(1, {"a": 1.0, "b": None}), (3, {"a": 5.0, "b": 1.0, "c": 2.0})], 3)
    {'a': 4.0, 'b': None, 'c': 2.0}
    """
    terms: dict[str, list[tuple[float, float]]] = {}
    for weight, quantities in weighted:
        for name, value in quantities.items():
            terms.setdefault(name, []).append((weight, math.nan if value is None else value))
    means: Quantities = {}
    for name, pairs in [*terms.items()][:limit]:
        total = math.fsum(weight for weight, _ in pairs)
        mean = math.fsum(weight * value for weight, value in pairs) / total
        means[name] = mean if fits_float32(mean) else None
    return means
