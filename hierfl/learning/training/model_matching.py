"""Matches a stored model's inputs and outputs with a new run's inputs and outputs, by name."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import torch

from hierfl.config import Config
from hierfl.datastats.class_order import reorder_classes
from hierfl.datastats.facts import Facts, FeatureMoments
from hierfl.datastats.name_matching import (
    ABSENT_COLUMN,
    match_column_names,
    normalize_class_name,
)
from hierfl.learning.data.preprocessing import InputStandardizer
from hierfl.learning.models.layer_conversion import ConversionError, ValueMap
from hierfl.learning.models.outputs import ModelTraits
from hierfl.learning.runtime.user_code import is_user_reference
from hierfl.learning.training.tasks import Reconstruction, Regression, Task
from hierfl.runs.stored_model import StoredModel
from hierfl.units import join_names

_SAME_SCALE_TOLERANCE = 1e-9
"""Scales that differ by less are equal; storing a deviation rounds it."""

_Scale = tuple[torch.Tensor, torch.Tensor]
"""The mean and the deviation of each value, float64."""


@dataclass
class ModelMatch:
    """How a new run's inputs and outputs relate to a stored model's inputs and outputs.

    Attributes:
        inputs: the map of the inputs; None: they are not one tensor of numbers.
        outputs: the map of the outputs; None: nothing is known about them.
        additions: phrases for what is new; the former predictions remain.
        losses: phrases for what the stored model had and the run lacks; the predictions change.
    """

    inputs: ValueMap | None = None
    outputs: ValueMap | None = None
    additions: list[str] = field(default_factory=list)
    losses: list[str] = field(default_factory=list)

    @property
    def maps(self) -> list[ValueMap]:
        """The input map and the output map between both models, omitting any that is None."""
        return [values for values in (self.inputs, self.outputs) if values is not None]

    def measure_drift(self) -> float:
        """Return how far the data's scaling has moved from the stored model's; at least 1.

        This is the maximum, over inputs and outputs, of the ratio of the two standard deviations
        (in either direction) and of the shift of the mean, measured in standard deviations.
        """
        drift = 1.0
        for values in self.maps:
            factor = values.factor
            drift = max(drift, float(torch.stack([factor, 1 / factor, values.offset.abs()]).max()))
        return drift


def match_model(stored: StoredModel, config: Config, task: Task, facts: Facts) -> ModelMatch:
    """Find each of a run's columns, words, classes and targets in a stored model.

    Raises:
        ConversionError: if the run and the stored model have no input in common.
    """
    match = ModelMatch()
    if stored.facts.shape and facts.shape and facts.input_kind != "tokens":
        match.inputs = _match_inputs(stored, config, facts, match)
    if stored.config.data.transforms != config.data.transforms:
        match.losses.append("data.transforms has changed")
    before, now = (
        run_config.data.get_horizon(bool(facts.labels)) for run_config in (stored.config, config)
    )
    if before != now:
        match.losses.append(f"it has learnt with data.horizon: {before}, not {now}")
    if isinstance(task, Reconstruction):
        match.outputs = match.inputs
    elif facts.labels:
        match.outputs = _match_classes(stored.facts, facts, match)
    elif isinstance(task, Regression):
        match.outputs = _match_targets(stored, config, facts, match, task.model_traits)
    return match


def adopt_scaling(stored: StoredModel, config: Config, facts: Facts) -> Facts:
    """Return a data summary with a stored model's scaling of each known column and target."""
    former = stored.facts
    inputs = facts.inputs
    if inputs is not None and former.inputs is not None and former.dtype == facts.dtype:
        sources = _match_names(
            facts.columns, former.columns, len(inputs.mean), len(former.inputs.mean)
        )
        inputs = _adopt_moments(inputs, former.inputs, sources)
    targets = facts.targets
    if targets is not None and former.targets is not None:
        targets = _adopt_moments(
            targets, former.targets, _find_target_sources(stored, config, facts)
        )
    return replace(facts, inputs=inputs, targets=targets)


def keep_absent_classes(former: Facts, facts: Facts) -> Facts:
    """Return the data summary `facts` with all classes of `former`, if it has a subset of them."""
    is_subset = facts.labels and not former.unknown_labels(facts) and facts.unknown_labels(former)
    if not is_subset or type(former.labels[0]) is not type(facts.labels[0]):
        return facts
    return reorder_classes(facts, former.labels)


def keep_class_order(former: Facts, facts: Facts) -> Facts:
    """Return the data summary `facts` with the order of `former`, if both have the same classes."""
    return reorder_classes(facts, former.labels) if {*former.labels} == {*facts.labels} else facts


def resize_input_shape(former: Facts, facts: Facts) -> tuple[int, ...] | None:
    """Return a stored model's input shape with the new length or image size; None if unchanged."""
    if not former.shape or not facts.shape or len(former.shape) != len(facts.shape):
        return None
    if len(facts.shape) > 2:
        shape = (former.shape[0], *facts.shape[1:])
    elif former.columns or len(former.inputs.mean if former.inputs else ()) > 1:
        shape = (*facts.shape[:-1], former.shape[-1])
    else:
        shape = facts.shape
    return None if shape == former.shape else shape


def _adopt_moments(
    moments: FeatureMoments, former: FeatureMoments, sources: Sequence[int]
) -> FeatureMoments:
    if len(sources) != len(moments.mean):
        return moments
    known = np.array(sources) != ABSENT_COLUMN
    mean = np.where(known, np.array(former.mean)[sources], moments.mean)
    deviation = np.where(known, former.deviation()[sources], moments.deviation())
    is_same_deviation = np.allclose(deviation, moments.deviation(), _SAME_SCALE_TOLERANCE, 0)
    if is_same_deviation and np.array_equal(mean, moments.mean):
        return moments
    m2 = np.square(deviation) * moments.count
    return FeatureMoments(moments.count, tuple(mean.tolist()), tuple(m2.tolist()))


def _match_names(
    names: Sequence[str], former_names: Sequence[str], count: int, former_count: int
) -> list[int]:
    """Return each value's former position; values without names match if they are equally many."""
    if len(names) == count and len(former_names) == former_count:
        return match_column_names(names, former_names)
    return list(range(count)) if count == former_count else [ABSENT_COLUMN] * count


def _match_inputs(stored: StoredModel, config: Config, facts: Facts, match: ModelMatch) -> ValueMap:
    former = stored.facts
    assert facts.shape and former.shape
    _check_same_encoder(former, facts)
    before, now = (run_config.data.dataset.sound for run_config in (stored.config, config))
    if before and now and before.max_frequency != now.max_frequency:
        raise ConversionError(
            f"its bands end at {before.max_frequency} Hz, and data.dataset.sound.max_frequency is "
            f"{now.max_frequency}"
        )
    if before and now and (levels := before.levels or "absolute") != (now.levels or "absolute"):
        raise ConversionError(f"it needs data.dataset.sound.levels: {levels}")
    positions = torch.arange(math.prod(former.shape)).reshape(former.shape)
    are_tables = len(facts.shape) == len(former.shape) <= 2 and all(
        len(summary.columns) == shape[-1]
        for summary, shape in ((facts, facts.shape), (former, former.shape))
    )
    if are_tables:
        columns = torch.tensor(_match_columns(former, facts, match))
        sources = positions[..., columns].where(columns != ABSENT_COLUMN, ABSENT_COLUMN)
        if former.shape[:-1] == facts.shape[:-1]:
            if stored.config.data.window != config.data.window:  # see `resize_input_shape`
                match.losses.append("data.window has changed")
        else:
            sources = _align_latest_steps(sources, facts.shape[0], match)
    elif former.shape == facts.shape:
        sources = positions
    else:
        raise ConversionError(f"its inputs have the shape {former.shape}, not {facts.shape}")
    if config.scales_per_device:
        # A shared layer cannot make up for the scale of each device; see `use_former_scaling`.
        if stored.config.data.standardize != config.data.standardize:
            match.losses.append("data.standardize has changed")
        return _make_map(sources, _get_unit_scale(former.shape), _get_unit_scale(facts.shape))
    return _make_map(
        sources, _get_input_scale(stored.config, former), _get_input_scale(config, facts)
    )


def _check_same_encoder(former: Facts, facts: Facts) -> None:
    before, now = (
        summary.encoding.weights if summary.encoding else "none" for summary in (former, facts)
    )
    # A table that gains or loses its text columns is matched by the names of the others.
    if before != now and not ("none" in (before, now) and former.columns and facts.columns):
        raise ConversionError(f"it has learnt with another data.encoder: {before}, not {now}")


def _match_columns(former: Facts, facts: Facts, match: ModelMatch) -> list[int]:
    sources = match_column_names(facts.columns, former.columns)
    if set(sources) == {ABSENT_COLUMN}:
        raise ConversionError(
            f"it has the columns {join_names(former.sources, 5)}, and the data have "
            f"{join_names(facts.sources, 5)}"
        )
    if added := _list_unmatched(facts.columns, sources):
        match.additions.append(f"new columns or words: {join_names(added, 5)}")
    # A word that no sample has is 0 everywhere, so only whole columns are missed.
    lost = _list_unmatched(former.sources, match_column_names(former.sources, facts.sources))
    used = {former.columns[source] for source in sources if source != ABSENT_COLUMN}
    lost += [  # numbers that have become words
        name for name in former.sources if name in former.columns and name not in {*used, *lost}
    ]
    if lost:
        match.losses.append(f"the data lack its columns {join_names(lost, 5)}")
    return sources


def _align_latest_steps(sources: torch.Tensor, steps: int, match: ModelMatch) -> torch.Tensor:
    """Return the sources [former steps, f] of a window for a window of another length."""
    if steps < len(sources):
        match.losses.append(f"its window has {len(sources)} rows, not {steps}")
        return sources[-steps:]
    earlier = torch.full((steps - len(sources), sources.shape[1]), ABSENT_COLUMN)
    return torch.cat([earlier, sources])


def _match_classes(former: Facts, facts: Facts, match: ModelMatch) -> ValueMap | None:
    if former.labels == facts.labels:
        return None
    former_names, names = (_list_class_names(summary) for summary in (former, facts))
    # A data set's `classes` are names for the numbers that the other side has.
    if not former.class_names and facts.has_dataset_numbers:
        names = [*map(str, range(facts.classes))]
    elif not facts.class_names and former.has_dataset_numbers:
        former_names = [*map(str, range(former.classes))]
    positions = {normalize_class_name(name): i for i, name in enumerate(former_names)}
    sources = [positions.get(normalize_class_name(name), ABSENT_COLUMN) for name in names]
    if added := _list_unmatched(names, sources):
        match.additions.append(f"new classes: {join_names(added, 5)}")
    used = set(sources)
    if lost := [name for i, name in enumerate(former_names) if i not in used]:
        match.losses.append(f"the data lack its classes {join_names(lost, 5)}")
    if not former_names:
        match.losses.append("it has not learnt classes")
    former_scale = _get_unit_scale((len(former_names or names),))
    return _make_map(torch.tensor(sources), former_scale, _get_unit_scale((len(names),)))


def _list_class_names(facts: Facts) -> list[str]:
    """Return the class of each output; numbered classes have outputs up to the largest number."""
    has_names = facts.labels and isinstance(facts.labels[0], str)
    return [str(label) for label in (facts.labels if has_names else range(facts.classes))]


def _match_targets(
    stored: StoredModel, config: Config, facts: Facts, match: ModelMatch, traits: ModelTraits
) -> ValueMap:
    sources = _find_target_sources(stored, config, facts)
    if ABSENT_COLUMN in sources:
        names = _list_unmatched(_get_target_names(config), sources)
        match.losses.append(f"it has not learnt {join_names(names, 5) or 'these targets'}")
    former_traits = traits if is_user_reference(stored.config.task) else ModelTraits()
    former_scale = _get_target_scale(stored.config, stored.facts, former_traits)
    return _make_map(torch.tensor(sources), former_scale, _get_target_scale(config, facts, traits))


def _find_target_sources(stored: StoredModel, config: Config, facts: Facts) -> list[int]:
    count, former_count = (
        math.prod(summary.target_shape or ()) for summary in (facts, stored.facts)
    )
    if stored.facts.labels:
        return [ABSENT_COLUMN] * count
    names, former_names = (_get_target_names(run_config) for run_config in (config, stored.config))
    return _match_names(names, former_names, count, former_count)


def _get_target_names(config: Config) -> Sequence[str]:
    csv = config.data.dataset.csv
    return (csv.target if csv is not None else None) or ()


def _list_unmatched(names: Sequence[str], sources: Sequence[int]) -> list[str]:
    return [name for name, source in zip(names, sources, strict=False) if source == ABSENT_COLUMN]


def _get_unit_scale(shape: Sequence[int]) -> _Scale:
    return torch.zeros(*shape, dtype=torch.float64), torch.ones(*shape, dtype=torch.float64)


def _get_input_scale(config: Config, facts: Facts) -> _Scale:
    assert facts.shape is not None
    if facts.inputs is None or config.data.standardize == "none":
        return _get_unit_scale(facts.shape)
    standardizer = InputStandardizer.of(facts.inputs, facts.shape, facts.dtype)
    return standardizer.mean.expand(facts.shape), standardizer.std.expand(facts.shape)


def _get_target_scale(config: Config, facts: Facts, traits: ModelTraits) -> _Scale:
    task = Regression()
    task.config = config
    task.facts = facts
    task.model_traits = traits
    mean, deviation = task.target_scale
    count = facts.classes or math.prod(facts.target_shape or ())
    return mean.double().expand(count), deviation.double().expand(count)


def _make_map(sources: torch.Tensor, former_scale: _Scale, scale: _Scale) -> ValueMap:
    """Return the map between two standardizations of the same raw values."""
    former_mean, former_deviation = (part.flatten()[sources] for part in former_scale)
    mean, deviation = scale
    factor = deviation / former_deviation
    offset = (mean - former_mean) / former_deviation
    is_new = sources == ABSENT_COLUMN
    factor = factor.masked_fill(is_new | ((factor - 1).abs() < _SAME_SCALE_TOLERANCE), 1.0)
    offset = offset.masked_fill(is_new | (offset.abs() < _SAME_SCALE_TOLERANCE), 0.0)
    return ValueMap(sources, factor, offset, tuple(former_scale[0].shape))
