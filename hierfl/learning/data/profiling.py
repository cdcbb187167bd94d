"""Measures the `DataProfile` of samples in memory: rows of tables, their windows, and arrays."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from hierfl.config import Config
from hierfl.datastats.facts import Facts
from hierfl.datastats.mismatches import format_time_step, name_numeric_inputs, name_numeric_targets
from hierfl.datastats.node_comparison import RESAMPLING_REMEDY, can_inputs_spoil_mean
from hierfl.datastats.profile import (
    MAX_PROFILED_COLUMNS,
    DataProfile,
    count_time_steps,
    measure_ranges,
    select_ranges,
    summarize_input_level,
    to_range_sum,
)
from hierfl.learning.data.samples import SampleSet, TableSamples, TensorSamples, WindowSamples
from hierfl.numerics.buffers import Array


def measure_profile(config: Config, facts: Facts, samples: SampleSet) -> DataProfile | None:
    """Return the profile of unstandardized samples; None for images, sounds, texts and Datasets.

    Args:
        config: the configuration.
        facts: the summary of these samples.
        samples: the samples, in the order of their files.
    """
    rows = samples.rows if isinstance(samples, WindowSamples) else samples
    has_readings = facts.shape is not None and (facts.columns or facts.input_kind == "readings")
    if not isinstance(rows, TensorSamples) or not has_readings or config.data.dataset.sound:
        return None
    recordings = samples.recordings if isinstance(samples, WindowSamples) else ()
    steps = count_time_steps(
        (recording.step, recording.rows) for recording in recordings if recording.step
    )
    ranges = measure_ranges(_iter_columns(config, facts, rows))
    return DataProfile(ranges, tuple((step, 1) for step, _ in steps))


def restrict_profile(
    config: Config, profile: DataProfile | None, facts: Facts
) -> DataProfile | None:
    """Return the part of a node's profile that `privacy` allows other nodes to know or to add."""
    if profile is None or config.is_noisy:
        return None
    if config.privacy is None:
        return profile
    sums = {}
    if config.is_masked and config.repeat is not None and not facts.labels:  # see `ModelScope`
        sums = {name: to_range_sum(usual) for name, usual in profile.ranges.items()}
    # With moments, inputs are standardized.
    if config.is_masked and facts.inputs is None and can_inputs_spoil_mean(config):
        inputs = select_ranges(profile.ranges, [*name_numeric_inputs(facts).values()])
        sums |= summarize_input_level(inputs.values())
    return replace(profile, ranges={}, range_sums=sums)


def describe_mixed_time_steps(profile: DataProfile | None) -> list[str]:
    """Return a warning if the files of one node were recorded at several rates."""
    if profile is None or len(profile.time_steps) < 2:
        return []
    usual, other = (format_time_step(step) for step, _ in profile.time_steps[:2])
    return [f"rows are {usual} apart in some series, but {other} in others: {RESAMPLING_REMEDY}"]


def name_stored_inputs(facts: Facts, rows: TensorSamples, most: int) -> dict[int, str]:
    """Return the name of each numeric input, by its position on the last axis of stored rows.

    If there are more than `most`, none is returned.
    """
    inputs = rows.tensors[0]
    names = {} if inputs.is_complex() else name_numeric_inputs(facts, most)
    if isinstance(rows, TableSamples) and inputs.shape[-1] != len(facts.columns):
        # A table stores each categorical column as one column, not as one per word.
        places = [i for i, count in enumerate(rows.category_counts) if count is None]
        names = dict(zip(places, names.values(), strict=False))
    return names


def _iter_columns(config: Config, facts: Facts, rows: TensorSamples) -> Iterator[tuple[str, Array]]:
    """Yield the name and the values [n] of each numeric input and target."""
    inputs, *targets = rows.tensors
    for place, name in name_stored_inputs(facts, rows, MAX_PROFILED_COLUMNS).items():
        yield name, inputs[..., place].numpy().ravel()
    for place, name in name_numeric_targets(config, facts).items():
        yield name, targets[0].reshape(len(inputs), -1)[:, place].numpy()
