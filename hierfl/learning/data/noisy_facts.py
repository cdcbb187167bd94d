"""Replaces the statistics in a device's data summary by differentially private statistics.

A column is scaled by a range that is known without the data, or else by an estimate with noise.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import torch

from hierfl.config import Config
from hierfl.datastats.facts import Facts, FeatureMoments, Float64
from hierfl.datastats.mismatches import name_numeric_targets
from hierfl.datastats.name_matching import ABSENT_COLUMN, CYCLE_PREFIX, match_column_names
from hierfl.datastats.noisy_moments import estimate_moments
from hierfl.errors import DataError
from hierfl.learning.data.preprocessing import to_feature_matrix
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.data.statistics import split_inputs_and_targets
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.numerics.secret_noise import SecretNoiseGenerator
from hierfl.units import join_names

OTHER_COLUMNS = "*"
"""The name in `privacy.ranges` that stands for all columns that are not named."""

MAX_READ_SAMPLES = 50_000
"""About the largest number of samples from which a device estimates its moments."""

COUNTS_SHARE = 0.1
"""The share of the statistics' privacy budget for class counts, if moments are estimated too."""

RANGES_REMEDY = (
    "State the usual range of each column, such as privacy.ranges: {pressure: [950, 1050]}, or "
    "raise privacy.epsilon."
)

Moments = tuple[float, float]
"""A mean and a standard deviation."""


def add_noise_to_facts(
    config: Config, facts: Facts, samples: SampleSet, secret: bytes, has_fixed_scaling: bool
) -> tuple[Facts, str]:
    """Return a device's summary without exact statistics, and a name for the noise in it.

    The same secret and samples give the same result, which reveals nothing new. The name is "" if
    the result depends on no sample.

    Args:
        config: the resolved configuration, with noise.
        facts: the exact summary.
        samples: the samples, unprepared.
        secret: the device's secret for this run.
        has_fixed_scaling: whether `facts.inputs` are the constants of a built-in data set.

    Raises:
        DataError: if `privacy.ranges` lacks a column.
    """
    assert config.privacy is not None
    if config.data.standardize == "none":
        facts = replace(facts, targets=None)
    inputs = None if has_fixed_scaling else facts.inputs
    known = _find_known_moments(config, facts, inputs)
    unknown = [place for place, moments in enumerate(known) if moments is None]
    mean, deviation = np.array([moments or (0.0, 0.0) for moments in known]).reshape(-1, 2).T
    name = ""
    if unknown or facts.counts:
        multiplier = config.privacy.statistics_noise
        if multiplier is None:  # the configuration is not resolved, so it is only inspected
            return replace(facts, inputs=None, targets=None, counts=()), ""
        table = np.zeros((0, 0))
        if unknown:
            table = _read_table(samples, secret, inputs is not None, facts.targets is not None)
            table = np.ascontiguousarray(table[:, unknown])
        exact = np.array([multiplier, *table.shape, *facts.counts, *table.ravel()])
        noise = SecretNoiseGenerator(secret, (b"statistics", exact.tobytes()))
        name = noise.key.hex()
        # The counts and the estimated moments divide one privacy budget between them.
        counts_share = 0.0
        if facts.counts:
            counts_share = COUNTS_SHARE if unknown else 1.0
            counts = _add_noise_to_counts(facts.counts, multiplier / math.sqrt(counts_share), noise)
            facts = replace(facts, counts=counts)
        if unknown:
            count = min(len(samples), MAX_READ_SAMPLES)
            multiplier /= math.sqrt(1 - counts_share)
            mean[unknown], deviation[unknown] = estimate_moments(table, count, multiplier, noise)
    width = len(inputs.mean) if inputs else 0
    if inputs is not None:
        facts = replace(facts, inputs=_make_moments(len(samples), mean[:width], deviation[:width]))
    if facts.targets is not None:
        facts = replace(facts, targets=_make_moments(len(samples), mean[width:], deviation[width:]))
    return facts, name


def describe_unscaled_columns(config: Config, facts: Facts) -> list[str]:
    """Return a warning about the columns whose scale no device has found under its noise.

    Raises:
        DataError: if no input, or no target, has a known scale.
    """
    if not (config.is_noisy and config.data.is_own):
        return []
    unscaled = []
    for moments, names in (
        (facts.inputs, _name_inputs(facts)),
        (facts.targets, _name_targets(config, facts)),
    ):
        if moments is not None:
            hidden = [names[place] for place in np.flatnonzero(moments.count_known() == 0).tolist()]
            if len(hidden) == len(names):
                raise DataError(
                    "no device has enough samples to find the scale of "
                    f"{join_names(hidden)} under the noise of privacy.epsilon",
                    RANGES_REMEDY,
                )
            unscaled += hidden
    problem = "is not scaled: it is nearly constant, or the noise hides it"
    return [f"each of {join_names(unscaled)} {problem}. {RANGES_REMEDY}"] if unscaled else []


def _name_inputs(facts: Facts) -> Sequence[str]:
    count = len(facts.inputs.mean) if facts.inputs else 0
    return facts.columns if len(facts.columns) == count else [f"feature {i}" for i in range(count)]


def _name_targets(config: Config, facts: Facts) -> Sequence[str]:
    names = name_numeric_targets(config, facts)
    count = len(facts.targets.mean) if facts.targets else 0
    return [names.get(place, f"target {place}") for place in range(count)]


def _find_known_moments(
    config: Config, facts: Facts, inputs: FeatureMoments | None
) -> list[Moments | None]:
    """Return the moments of the inputs, then of the targets; None where they must be estimated."""
    assert config.privacy is not None
    names = [*(_name_inputs(facts) if inputs else ())]
    known = _list_natural_moments(facts, names)
    names += _name_targets(config, facts)
    known += [None] * (len(names) - len(known))
    if (ranges := config.privacy.ranges) is None:
        return known
    stated = [_find_range(ranges, name) for name in names]
    triples = [*zip(names, known, stated, strict=True)]
    if lacking := [name for name, natural, limits in triples if not (natural or limits)]:
        raise DataError(
            f"privacy.ranges has no range for {join_names(lacking)}",
            f"Add them, or one for all other columns: '{OTHER_COLUMNS}': [LOW, HIGH].",
        )
    return [natural or (limits and _to_moments(*limits)) for _, natural, limits in triples]


def _list_natural_moments(facts: Facts, names: Sequence[str]) -> list[Moments | None]:
    """Return the moments of inputs whose range follows from their kind; None for readings."""
    known: list[Moments | None] = [None] * len(names)
    sources = {*facts.sources}
    for place, name in enumerate(names):
        if facts.dtype == "uint8":
            known[place] = _to_moments(0, 255)
        elif facts.columns and name in facts.columns and name not in sources:
            known[place] = _to_moments(-1, 1) if name.startswith(CYCLE_PREFIX) else (0.0, 1.0)
    if names and (encoding := facts.encoding) is not None:  # the last inputs: vectors of length 1
        count = encoding.size * max(1, len(encoding.columns))
        known[-count:] = [(0.0, encoding.size**-0.5)] * count
    return known


def _find_range(ranges: Mapping[str, tuple[float, float]], name: str) -> tuple[float, float] | None:
    (place,) = match_column_names((name,), tuple(ranges))
    return ranges.get(OTHER_COLUMNS) if place == ABSENT_COLUMN else [*ranges.values()][place]


def _to_moments(low: float, high: float) -> Moments:
    """Return the moments of the uniform distribution on a range."""
    return low / 2 + high / 2, (high - low) / math.sqrt(12)


def _read_table(samples: SampleSet, secret: bytes, has_inputs: bool, has_targets: bool) -> Float64:
    """Return one value of each input and target of the samples, [n, f].

    A sample with several values of an input, such as a window, gives one of these values at random.
    """
    choices = SecretNoiseGenerator(secret, (b"rows of statistics",))
    is_read = choices.draw_uniform(len(samples)) < MAX_READ_SAMPLES / len(samples)
    rows = []
    with seeded_rng(0, user_code=samples.runs_user_code):
        for batch in samples.take_subset(torch.from_numpy(np.flatnonzero(is_read))).iter_batches():
            inputs, targets = split_inputs_and_targets(batch)
            parts = []
            if has_inputs and inputs is not None:
                values = to_feature_matrix(inputs)
                per_sample = len(values) // len(inputs)
                offsets = np.arange(len(inputs)) + choices.draw_uniform(len(inputs)).clip(
                    0, 0.999999
                )
                parts.append(values[(offsets * per_sample).astype(np.int64)])
            if has_targets and targets is not None:
                parts.append(targets.double().reshape(len(targets), -1).numpy())
            rows.append(np.hstack(parts))
    return np.vstack(rows)


def _add_noise_to_counts(
    counts: Sequence[int], multiplier: float, noise: SecretNoiseGenerator
) -> tuple[int, ...]:
    """Return the count of each class with Gaussian noise of the deviation `multiplier`.

    No count is below that deviation, which limits the weight that a rare class can get.
    """
    noisy = np.array(counts) + multiplier * noise.draw_normal(len(counts))
    return tuple(np.ceil(noisy.clip(multiplier)).astype(int).tolist())


def _make_moments(count: int, mean: Float64, deviation: Float64) -> FeatureMoments:
    """Return moments in which a column with NaN has no values, so that other devices decide."""
    is_hidden = np.isnan(mean)
    missing = tuple((is_hidden * count).tolist()) if is_hidden.any() else ()
    m2 = np.square(np.nan_to_num(deviation)) * count
    return FeatureMoments(count, tuple(np.nan_to_num(mean).tolist()), tuple(m2.tolist()), missing)
