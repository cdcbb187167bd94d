"""The rules by which ranges of values show another unit, swapped columns or a stuck sensor.

Sensors in other places and seasons have other ranges too, so a mere difference is no mismatch.
"""

from __future__ import annotations

import math
import re
from itertools import combinations, permutations

from hierfl.config import Config
from hierfl.datastats.facts import Facts
from hierfl.datastats.profile import MAX_PROFILED_COLUMNS, ColumnRange, ColumnRanges

MIN_UNIT_FACTOR = 6.0
"""The smallest factor that counts as another unit; the factor between g and m/s² is 9.8.

Another place or season can cause a smaller factor, so km/h against m/s (3.6) goes unnoticed.
"""

MAX_WIDTH_RATIO = 4 / 3
"""The largest ratio between the widths of two ranges that count as the same range."""

MIN_SAMPLES_FOR_UNIT = 100
"""Fewer samples do not show a column's range well enough to refuse its unit.

Nor does their deviation show a level: in skewed data, it depends on a few large values.
"""

MIN_STUCK_ROWS = 64
"""A working sensor may repeat a value for a while, so fewer equal rows cause no warning."""

STUCK_FACTOR = 8
"""A stuck sensor repeats a value at least this many times as long as a working one."""

MAX_CLIMATE_DIFFERENCE = 5.0
"""The degrees by which converted temperatures may miss the range of the others."""

MAX_TEMPERATURE_SPREAD = 70.0
"""The widest range, in kelvins, that is taken for a range of temperatures."""

MAX_NAMED = 3
"""The number of columns or nodes that a warning names; further ones are counted."""

_TEMPERATURE_SCALES = {"Celsius": (1.0, 0.0), "Fahrenheit": (1.8, 32.0), "Kelvin": (1.0, 273.15)}
"""The factor and the offset from degrees Celsius."""

_TEMPERATURE_NAME_PATTERN = re.compile(
    r"temp[eé]r[aä]tu|temp([cfk]|min|max|avg|mean|in|out|high|low|sensor)?\b"
    r"|\bt(mp|min|max|avg|mean|air|amb|soil|dew)\b|\bt (2 m|air|amb|soil|dew)\b"
    r"|thermo(meter|couple|stat)|dew ?p(oin)?t|\bdewp\b|taupunkt|heat ?index|wind ?chill"
    r"|температур|[温溫]"
    r"|celsius|centigrade|fahrenheit|kelvin|(°|º|\bdeg(rees?)?) ?[cfk]\b|[℃℉]|[(\[][cfk][)\]]"
    r"|^(?-i:T(out)?)\b",
    re.IGNORECASE,
)


def is_temperature_name(column: str) -> bool:
    """Return whether a column's name, or the unit in it, says that it has temperatures.

    >>> [is_temperature_name(name) for name in ("airTemp2", "oil [°F]", "attempts", "load_c")]
    [True, True, False, False]
    """
    words = re.sub(r"_|(?<=[a-z])(?=[A-Z])|(?<=\D)(?=\d)|(?<=\d)(?=\D)", " ", column)
    return _TEMPERATURE_NAME_PATTERN.search(words) is not None


def name_numeric_inputs(facts: Facts, most: int = MAX_PROFILED_COLUMNS) -> dict[int, str]:
    """Return the names of the inputs that can have a range, by position on the last axis.

    If there are more than `most`, none is returned.
    """
    if not facts.shape or len(facts.shape) > 2:
        return {}
    if facts.columns:
        numeric = set(facts.sources)
        names = {i: name for i, name in enumerate(facts.columns) if name in numeric}
    elif facts.input_kind == "readings" and facts.encoding is None:
        names = {i: f"feature {i}" for i in range(min(facts.shape[-1], most + 1))}
    else:
        return {}
    is_last_axis = len(facts.columns) in (0, facts.shape[-1])
    return names if is_last_axis and len(names) <= most else {}


def name_numeric_targets(config: Config, facts: Facts) -> dict[int, str]:
    """Return the names of the real-valued targets, by position."""
    count = math.prod(facts.target_shape or ())
    if facts.target_shape is None or facts.labels or count > MAX_PROFILED_COLUMNS:
        return {}
    csv = config.data.dataset.csv
    if csv is not None and csv.target and len(csv.target) == count:
        return dict(enumerate(csv.target))
    return {i: f"target {i}" for i in range(count)}


def find_usual_ranges(config: Config, facts: Facts) -> ColumnRanges:
    """Return the ranges of a summary's profile, or else those that its moments suggest."""
    if facts.profile is not None and facts.profile.ranges:
        return facts.profile.ranges
    ranges = {}
    for names, moments in (
        (name_numeric_inputs(facts), facts.inputs),
        (name_numeric_targets(config, facts), facts.targets),
    ):
        if moments is None or not any(moments.m2):  # with secure sums, a device sends zeros
            continue
        known = moments.count_known()
        for i, pair in enumerate(zip(moments.mean, moments.deviation().tolist(), strict=True)):
            if i in names and known[i]:
                # A model's description has no counts, and is read with the count 1.
                is_few = bool(1 < known[i] < MIN_SAMPLES_FOR_UNIT)
                ranges[names[i]] = ColumnRange.from_moments(*pair, is_few)
    return ranges


def describe_other_unit(
    column: str, found: ColumnRange, usual: ColumnRange, min_factor: float = MIN_UNIT_FACTOR
) -> str:
    """Return how a column's unit seems to differ, like "about 1000 times smaller"; "" if not.

    The level of a few values can be any part of a distribution. So they are no standard for other
    values, and show another unit only if all of them are far outside the usual range.
    """
    if usual.has_few_values or (found.has_few_values and not is_far_outside(found, usual)):
        return ""
    if scales := _describe_temperature_scales(column, found, usual):
        return scales
    for word, larger, smaller in (("larger", found, usual), ("smaller", usual, found)):
        if (factor := _measure_factor(larger, smaller)) >= min_factor:
            return f"about {float(f'{factor:.1g}'):g} times {word}"
    return ""


def is_converted_range(column: str, found: ColumnRange, usual: ColumnRange) -> bool:
    """Return whether a factor of 1000 or another temperature scale makes two ranges the same.

    Both the middle and the width must fit, which readings that merely differ hardly ever do.
    """
    conversions = [(factor, 0.0) for factor in (1e-6, 1e-3, 1e3, 1e6)]
    if _describe_temperature_scales(column, found, usual) and not usual.contains(found.low):
        for (own_factor, own_offset), (factor, offset) in permutations(
            _TEMPERATURE_SCALES.values(), 2
        ):
            conversions.append((factor / own_factor, offset - own_offset * factor / own_factor))
    return any(
        abs(found.middle * factor + offset - usual.middle) < usual.width / 4
        and usual.width / MAX_WIDTH_RATIO < found.width * factor < usual.width * MAX_WIDTH_RATIO
        for factor, offset in conversions
    )


def _describe_temperature_scales(column: str, found: ColumnRange, usual: ColumnRange) -> str:
    """Name two temperature scales if the ranges fit only after that conversion; otherwise ""."""
    if not is_temperature_name(column):
        return ""
    if usual.contains(found.middle, MAX_CLIMATE_DIFFERENCE) or found.contains(usual.middle):
        return ""
    for own, other in permutations(_TEMPERATURE_SCALES, 2):
        own_factor, own_offset = _TEMPERATURE_SCALES[own]
        factor, offset = _TEMPERATURE_SCALES[other]
        celsius = (found.middle - own_offset) / own_factor
        fits = usual.contains(celsius * factor + offset, MAX_CLIMATE_DIFFERENCE * factor)
        spread = found.width / own_factor
        is_as_narrow = spread <= min(3 * usual.width / factor, MAX_TEMPERATURE_SPREAD)
        # Values near 0 are fractions or kilowatts far more often than a steady frost.
        is_plausible = -90 < celsius < 1500 and min(found.max_level, usual.max_level) > 2.5
        if fits and is_as_narrow and is_plausible:
            return f"like {own} instead of {other}"
    return ""


def _measure_factor(larger: ColumnRange, smaller: ColumnRange) -> float:
    """Return the factor between two columns' levels; 1 unless low and high values all differ."""
    if not (smaller.min_level and smaller.max_level):
        return 1.0
    if 0 < larger.low < 2 * smaller.low:  # the same idle value: one machine is just on more often
        return 1.0
    factors = (larger.min_level / smaller.min_level, larger.max_level / smaller.max_level)
    return math.sqrt(math.prod(factors)) if min(factors) >= MIN_UNIT_FACTOR / 2 else 1.0


def is_stuck(found: ColumnRange, usual: ColumnRange) -> bool:
    """Return whether a column has one value, for far longer than it usually keeps one."""
    is_long = found.repeats >= max(MIN_STUCK_ROWS, STUCK_FACTOR * usual.repeats)
    return is_long and not found.width and usual.width > 0 and usual.repeats > 0


def is_far_outside(found: ColumnRange, usual: ColumnRange) -> bool:
    """Return whether all values miss the usual range by its width, or are a 20th of its start."""
    gap = max(found.low - usual.high, usual.low - found.high)
    is_far = gap > max(usual.width, usual.max_level / 4) or 0 < 20 * found.high < usual.low
    # The percentiles leave out rare events, but the levels include them.
    has_known_level = found.min_level <= usual.max_level and found.max_level >= usual.min_level
    return is_far and (not has_known_level or found.middle * usual.middle < 0)


def find_swapped_columns(found: ColumnRanges, usual: ColumnRanges) -> tuple[str, ...]:
    """Return two columns of which each has the other's usual range and not its own, or ()."""

    def has_range_of(name: str, other: str) -> bool:
        width = usual[other].width
        is_as_wide = width / 4 < found[name].width < 2 * width
        return is_as_wide and usual[other].contains(found[name].middle)

    moved = [
        name
        for name, found_range in found.items()
        if name in usual and not usual[name].has_few_values
        if not usual[name].contains(found_range.middle)
    ]
    for first, second in combinations(moved, 2):
        is_distinct = not found[first].contains(usual[first].middle)
        if is_distinct and has_range_of(first, second) and has_range_of(second, first):
            return first, second
    return ()


def format_time_step(seconds: float) -> str:
    """Format the time between two rows.

    >>> [format_time_step(seconds) for seconds in (0.02, 1, 90, 600, 86400)]
    ['0.02 s (50 Hz)', '1 s', '1.5 min', '10 min', '1 d']
    """
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60), ("s", 1)):
        if seconds >= size:
            return f"{seconds / size:.3g} {unit}"
    return f"{seconds:.3g} s ({1 / seconds:.5g} Hz)"
