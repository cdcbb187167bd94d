"""Finds input features that vary only by rounding errors, which standardizing must not amplify.

A column of 0.3 and 0.30000000000000004 has a deviation of 3e-17. Standardized, it would be noise as
strong as any real feature, and a later value of 0.31 would become 4e14. Such a feature gets the
deviation 0, like an exactly constant one.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from hierfl.config import Config
from hierfl.datastats.facts import Facts, FeatureMoments, Float64
from hierfl.learning.data.preprocessing import to_feature_matrix
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.data.statistics import split_inputs_and_targets
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.units import join_names

FLOAT32_ROUNDING = float(np.finfo(np.float32).eps)
"""The largest deviation, relative to the mean, that counts as rounding in float32."""

FLOAT64_ROUNDING = 16 * float(np.finfo(np.float64).eps)
"""The largest deviation, relative to the mean, that counts as rounding in float64.

The limit has room for the errors of several operations.
"""

MAX_ROUNDED_CONSTANT = 2.0**20
"""Up to this size, rounding a constant to float32 changes it by less than 0.04."""

MAX_DISTINCT_VALUES = 64
"""A feature with more different values is not constant up to rounding."""


def remove_rounding_variance(
    config: Config, facts: Facts, samples: SampleSet
) -> tuple[Facts, list[str]]:
    """Set the variance in a node's data summary to 0 for features that vary only by rounding.

    Args:
        config: the configuration; with `data.constant: exact`, nothing changes.
        facts: the facts about the samples.
        samples: the samples; they are read again only if a feature hardly varies.

    Returns:
        The facts, and a warning that names the nearly constant features whose values differ.
    """
    moments = facts.inputs
    if moments is None or config.data.constant == "exact":
        return facts, []
    mean = np.array(moments.mean)
    m2 = np.array(moments.m2)
    candidates = np.flatnonzero((m2 > 0) & _find_small_deviations(moments, FLOAT32_ROUNDING))
    names = []
    for feature, values in _collect_distinct_values(samples, candidates.tolist()).items():
        if (constant := _find_constant(values)) is None:
            continue
        mean[feature] = constant
        m2[feature] = 0
        if len(values) > 1:
            has_names = len(facts.columns) == len(mean)
            names.append(repr(facts.columns[feature]) if has_names else f"feature {feature}")
    # One node may read a constant as float32 and another as float64; their means must be equal.
    is_rounded = (m2 == 0) & (np.abs(mean) < MAX_ROUNDED_CONSTANT)
    mean[is_rounded] = mean[is_rounded].astype(np.float32)
    moments = replace(moments, mean=tuple(mean.tolist()), m2=tuple(m2.tolist()))
    warning = f"constant up to rounding errors, and therefore not scaled: {join_names(names)}"
    return replace(facts, inputs=moments), [warning] if names else []


def remove_merged_rounding_variance(config: Config, facts: Facts) -> Facts:
    """Give the deviation 0 to features whose constants differ between nodes only by rounding."""
    moments = facts.inputs
    if moments is None or config.data.constant == "exact":
        return facts
    m2 = np.where(_find_small_deviations(moments, FLOAT64_ROUNDING), 0.0, moments.m2)
    return replace(facts, inputs=replace(moments, m2=tuple(m2.tolist())))


def _find_small_deviations(moments: FeatureMoments, share: float) -> np.ndarray:
    """Return whether each feature's deviation is at most a share of its mean, bool [f]."""
    return np.asarray(moments.deviation() <= share * np.abs(moments.mean))


def _collect_distinct_values(samples: SampleSet, features: list[int]) -> dict[int, Float64]:
    """Return the sorted values of those features that have at most `MAX_DISTINCT_VALUES`."""
    distinct = {feature: np.zeros(0) for feature in features}
    if not distinct:
        return {}
    with seeded_rng(0, user_code=samples.runs_user_code):
        for batch in samples.iter_batches():
            inputs = split_inputs_and_targets(batch)[0]
            assert inputs is not None  # the inputs have moments
            table = to_feature_matrix(inputs)
            for feature in list(distinct):
                values = table[:, feature]
                distinct[feature] = np.union1d(distinct[feature], values[~np.isnan(values)])
                if len(distinct[feature]) > MAX_DISTINCT_VALUES:
                    del distinct[feature]
            if not distinct:
                break
    return distinct


def _find_constant(values: Float64) -> float | None:
    """Return the number that nearly equal, sorted values stand for; None if they really differ."""
    middle = float(values[len(values) // 2])
    if len(values) == 1:  # the variance comes only from the rounding of the mean
        return middle
    if (values == values.round()).all():  # counters and times are exact, however large they are
        return None
    spread = values[-1] - values[0]
    if spread <= 2 * FLOAT64_ROUNDING * abs(middle):
        return middle
    has_finer_steps = len(np.unique(values.astype(np.float32))) < len(values)
    if has_finer_steps or spread > 8 * FLOAT32_ROUNDING * abs(middle):
        return None
    # Only six digits of float32 are certain. With more, the nodes' constants would differ.
    return float(f"{middle:.6g}")
