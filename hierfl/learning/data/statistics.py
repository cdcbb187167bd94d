"""Computes the `Facts` of a node's data in one pass: shapes, classes, counts and moments."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch

from hierfl.datastats.facts import MAX_LABELS, MAX_NAME_CHARS, EncoderInfo, Facts, FeatureMoments
from hierfl.datastats.name_matching import ABSENT_COLUMN, INDICATOR_SUFFIX, normalize_class_name
from hierfl.errors import DataError
from hierfl.learning.data.preprocessing import to_feature_matrix
from hierfl.learning.data.samples import (
    CHUNK_SAMPLES,
    Batch,
    SampleSet,
    drop_texts,
    get_stored_targets,
    is_text_list,
    make_text_error,
)
from hierfl.learning.data.types import TRAIN_TEST_PAIR_HINT, Data, TargetKind
from hierfl.learning.runtime.seeding import seeded_rng

log = logging.getLogger(__name__)

IGNORE_INDEX = -100
"""The target of a pixel or position without a class; the default `ignore_index` of torch."""

MAX_INSPECTED_SAMPLES = 4096
"""The maximum number of a Dataset's samples read for moments, unless targets need all."""


def compute_data_facts(data: Data, samples: SampleSet, targets: TargetKind, moments: bool) -> Facts:
    """Validate samples, and summarize their count, shapes, classes, means and variances.

    Args:
        data: the node's data, for the names of classes and columns.
        samples: the samples, not empty.
        targets: the kind of the task's targets.
        moments: whether to compute the inputs' moments.

    Raises:
        DataError: if inputs are not finite, or if targets are invalid.
    """
    accumulator = _FactsAccumulator(data, targets, moments)
    stored_targets = get_stored_targets(samples) if targets == "classes" else None
    inspected = samples
    # Reading a Dataset is slow: if no targets must be collected, a subset is enough.
    if samples.runs_user_code and (stored_targets is not None or targets == "none"):
        count = min(MAX_INSPECTED_SAMPLES if moments else 1, len(samples))
        inspected = samples.take_subset(torch.linspace(0, len(samples) - 1, count).round().long())
    with seeded_rng(0, user_code=samples.runs_user_code):
        accumulator.add_samples(inspected)
        if accumulator.max_token is not None and len(inspected) < len(samples):
            accumulator.add_samples(samples)  # the highest token can be in any of them
    if stored_targets is not None:
        accumulator.class_counts = _count_classes(_to_class_indices(stored_targets))
    facts = accumulator.build_facts(len(samples), len(samples) / len(inspected))
    if (encoding := samples.encoding) is None:
        return facts
    kind = Facts(0, encoding.shape, encoding.dtype).input_kind if encoding.dtype else "texts"
    inputs = facts.inputs and _pool_embedding_variance(facts.inputs, encoding)
    return replace(facts, inputs=inputs, input_kind=kind, encoding=encoding)


def _pool_embedding_variance(moments: FeatureMoments, encoding: EncoderInfo) -> FeatureMoments:
    """Return moments in which all dimensions of an embedding share their mean variance.

    Embeddings are the last features, and their dimensions have a common scale. Standardized
    separately, a dimension that is nearly always 0 would weigh as much as the informative ones.
    """
    m2 = np.array(moments.m2)
    vectors = m2[-encoding.size * max(1, len(encoding.columns)) :].reshape(-1, encoding.size)
    vectors[:] = vectors.mean(1, keepdims=True)
    return replace(moments, m2=tuple(m2.tolist()))


def read_class_labels(samples: SampleSet) -> np.ndarray:
    """Return the classes of all samples, int64 [n].

    Raises:
        DataError: if the samples do not have exactly one class each.
    """
    targets = get_stored_targets(samples)
    if targets is None:
        with seeded_rng(0, user_code=samples.runs_user_code):
            parts = [_get_batch_labels(batch) for batch in samples.iter_batches()]
        if any(part is None for part in parts):
            raise DataError(
                "the samples have no targets, which this partition needs",
                "A sample must be (input, target), or a dict with the target as `labels`.",
            )
        targets = torch.cat([part for part in parts if part is not None])
    classes = _to_class_indices(targets)
    classes = classes[:, 0] if classes.shape[1:] == (1,) else classes
    if classes.ndim != 1:
        raise DataError(f"targets of shape {tuple(classes.shape[1:])} are not one class per sample")
    return np.asarray(classes.numpy())


def count_samples_per_class(
    data: Data, samples: SampleSet, labels: Sequence[int] | Sequence[str]
) -> tuple[int, ...]:
    """Return the number of samples of each class.

    Args:
        data: the node's data, for the names of its classes.
        samples: the samples.
        labels: the classes of all nodes, as in `Facts.labels`; the result has their order.

    Raises:
        DataError: if the samples have no classes.
    """
    numbers = make_class_mapper(data.labels, labels)(torch.from_numpy(read_class_labels(samples)))
    counts = Counter(numbers.tolist())
    return tuple(counts[label if isinstance(label, int) else i] for i, label in enumerate(labels))


def make_class_mapper(names: Sequence[str] | None, labels: Sequence[int] | Sequence[str]) -> Any:
    """Return a function from a node's class indices to the federation's, int64; -1 if unknown.

    Args:
        names: the names of the node's classes; empty: the numbers are the same at all nodes.
        labels: the classes of all nodes; if they are integers, the node's numbers are not changed.
    """
    if not names or not any(isinstance(label, str) for label in labels):
        return lambda targets: targets if targets.dtype == torch.int64 else targets.long()
    places = {normalize_class_name(str(name)): i for i, name in enumerate(labels)}
    table = torch.tensor([places.get(normalize_class_name(str(name)), -1) for name in names])

    def number(targets: torch.Tensor) -> torch.Tensor:
        classes = targets.long()
        return torch.where(classes == IGNORE_INDEX, IGNORE_INDEX, table[classes.clamp(min=0)])

    return number


@dataclass
class _FactsAccumulator:
    """Validates batches, and accumulates their shapes, classes and moments into `Facts`."""

    data: Data
    target_kind: TargetKind
    needs_moments: bool
    shape: tuple[int, ...] | None = None
    dtype: str = ""
    target_shape: tuple[int, ...] | None = None
    max_token: int | None = None
    inputs: FeatureMoments | None = None
    targets: FeatureMoments | None = None
    class_counts: Counter[int] = field(default_factory=Counter)
    target_ranges: list[tuple[torch.Tensor, torch.Tensor]] = field(default_factory=list)

    def add_samples(self, samples: SampleSet) -> None:
        if samples.runs_user_code and len(samples) > MAX_INSPECTED_SAMPLES:
            log.info("reading all %d samples once, to compute their statistics", len(samples))
        for start, batch in zip(
            range(0, len(samples), CHUNK_SAMPLES), samples.iter_batches(), strict=True
        ):
            self._add_batch(batch, samples, start)

    def _add_batch(self, batch: Batch, samples: SampleSet, start: int) -> None:
        if (
            self.target_kind in ("classes", "values")
            and isinstance(batch, tuple)
            and len(drop_texts(batch)) > 2
        ):
            raise DataError(
                f"a sample has {len(batch)} parts, and it is not known which one is the target",
                "Return ((first, second), target) for a model with several inputs, or set\n"
                '`targets = "none"` in your task, which then gets each sample as it is.',
            )
        inputs, targets = split_inputs_and_targets(batch)
        if inputs is not None:
            self._add_inputs(inputs, samples, start)
        if targets is not None and self.target_kind != "none":
            self._add_targets(targets, samples, start)
        elif self.target_kind in ("classes", "values"):
            if isinstance(batch, tuple | list) and len(batch) > 1 and is_text_list(batch[1]):
                raise make_text_error(batch[1][0], is_input=False)
            if isinstance(batch, Mapping):
                raise DataError(
                    f"a sample is a dict with {', '.join(map(repr, batch))}",
                    "Return (input, target) instead, or use a task of your own.",
                )
            raise DataError(
                "the samples have no targets",
                "A sample must be (input, target); without targets, use task: reconstruction."
                + (f"\n{TRAIN_TEST_PAIR_HINT}" if self.data.test is not None else ""),
            )

    def _add_inputs(self, inputs: torch.Tensor, samples: SampleSet, start: int) -> None:
        shape = tuple(inputs.shape[1:])
        dtype = str(inputs.dtype).removeprefix("torch.")
        dtype = "float32" if dtype == "float64" else dtype  # what the model receives
        if (
            self.dtype
            and (shape, dtype) != (self.shape, self.dtype)
            and not samples.varies_in_shape
        ):
            before = f"{self.dtype} {self.shape}"
            raise DataError(
                f"inputs are {dtype} {shape} from sample {start} on, but {before} before"
            )
        self.shape = None if samples.varies_in_shape else shape
        self.dtype = dtype
        if 0 in shape:
            raise DataError(f"inputs are empty: their shape is {shape}")
        if inputs.is_floating_point():
            self._check_inputs_finite(inputs, samples, start)
        elif not self.needs_moments and (dtype == "int64" or (dtype == "uint8" and len(shape) < 2)):
            # Integers that are not standardized are tokens.
            self.max_token = max(int(inputs.max()), self.max_token or 0)
        if self.needs_moments and not inputs.is_complex():
            batch_moments = FeatureMoments.of(to_feature_matrix(inputs))
            self.inputs = batch_moments if self.inputs is None else self.inputs + batch_moments

    def _add_targets(self, targets: torch.Tensor, samples: SampleSet, start: int) -> None:
        self.target_shape = tuple(targets.shape[1:])
        kind = self.target_kind
        if kind == "auto":
            kind = "values" if targets.is_floating_point() else "classes"
        if self.target_kind == "values" and self.data.labels:
            raise DataError(
                f"the targets are classes, such as {self.data.labels[0]!r}, not real values",
                "Use task: classification.",
            )
        if kind == "values":
            values = targets.to(torch.float64).reshape(len(targets), -1)
            if not torch.isfinite(values).all():
                sample = start + int((~torch.isfinite(values)).any(1).nonzero()[0])
                raise DataError(f"the target of {samples.describe_sample(sample)} is not finite")
            self.target_ranges.append((values.amin(0), values.amax(0)))
            batch_moments = FeatureMoments.of(values.numpy())
            self.targets = batch_moments if self.targets is None else self.targets + batch_moments
            return
        self.class_counts.update(_count_classes(_to_class_indices(targets, samples, start)))
        self.class_counts.pop(IGNORE_INDEX, None)
        if len(self.class_counts) > MAX_LABELS:
            raise DataError(f"targets have more than {MAX_LABELS} different values")

    def _check_inputs_finite(self, inputs: torch.Tensor, samples: SampleSet, start: int) -> None:
        is_invalid = inputs.isinf() if self.data.allows_nan else ~inputs.isfinite()
        if not is_invalid.any():
            return
        place = is_invalid.nonzero()[0].tolist()
        value = inputs[tuple(place)].item()
        column = ""
        if len(place) == 2 and self.data.columns:
            column = f", column {self.data.columns[place[1]]}"
        elif len(place) > 1:
            column = f", at {tuple(place[1:])}"
        name = samples.describe_sample(start + place[0])
        raise DataError(f"the input of {name}{column} is {value}")

    def build_facts(self, examples: int, scale: float) -> Facts:
        names = self.data.labels
        _check_names(self.data, self.shape)
        if self.target_kind == "values" and self.target_ranges:
            from hierfl.tables.columns import check_target_precision

            low, high = (torch.stack(part) for part in zip(*self.target_ranges, strict=True))
            for ends in zip(low.amin(0).tolist(), high.amax(0).tolist(), strict=True):
                check_target_precision("the targets", *ends)
        columns = tuple(self.data.columns)
        categories = {name: tuple(words) for name, words in self.data.categories.items()}
        words = {f"{name}={word}" for name, found in categories.items() for word in found}
        words.update(name for name in columns if name.endswith(INDICATOR_SUFFIX))
        if self.inputs is not None and words:
            # One-hot columns are not standardized, so they get mean 0 and deviation 1.
            numbers = [ABSENT_COLUMN if name in words else i for i, name in enumerate(columns)]
            self.inputs = self.inputs.at(numbers)
        classes = sorted(self.class_counts)
        if names is not None and classes and classes[-1] >= len(names):
            raise DataError(
                f"there are {len(names)} names of classes, but a target is {classes[-1]}"
            )
        labels: Any = classes if names is None else sorted({str(names[i]) for i in classes})
        counts = None
        if classes and self.target_shape in ((), (1,)):
            counts = {str(i if names is None else names[i]): self.class_counts[i] for i in classes}
        inputs = _extrapolate_moments(self.inputs, scale)
        targets = _extrapolate_moments(self.targets, scale)
        return Facts(
            examples,
            self.shape,
            self.dtype,
            columns,
            tuple(labels),
            self.max_token,
            self.target_shape,
            inputs,
            targets,
            categories,
            local_counts=counts,
        )


def _count_classes(classes: torch.Tensor) -> Counter[int]:
    found, counts = np.unique(classes.numpy(), return_counts=True)
    return Counter(dict(zip(found.tolist(), counts.tolist(), strict=True)))


def _check_names(data: Data, shape: tuple[int, ...] | None) -> None:
    """Check the names of classes and columns."""
    for what, names in (("labels", data.labels or ()), ("columns", data.columns)):
        if isinstance(names, str) or not all(isinstance(name, str) for name in names):
            raise DataError(f"{what} must be a list of strings, not {list(names)!r:.200}")
        if duplicates := [name for name, count in Counter(names).items() if count > 1]:
            raise DataError(f"{what} has {duplicates[0]!r} twice")
        if too_long := [name for name in names if len(name) > MAX_NAME_CHARS]:
            raise DataError(
                f"{what} has a name of {len(too_long[0])} characters; the limit is {MAX_NAME_CHARS}"
            )
    if data.columns and shape is not None and len(shape) == 1 and shape[0] != len(data.columns):
        raise DataError(f"there are {len(data.columns)} column names, but {shape[0]} features")


def split_inputs_and_targets(batch: Batch) -> tuple[torch.Tensor | None, torch.Tensor | None]:
    """Return the inputs and the targets of a batch, each None if it is not a tensor."""
    inputs, targets = (*batch, None, None)[:2] if isinstance(batch, tuple | list) else (batch, None)
    return (
        inputs if isinstance(inputs, torch.Tensor) else None,
        targets if isinstance(targets, torch.Tensor) else None,
    )


def _get_batch_labels(batch: Batch) -> torch.Tensor | None:
    """Return the targets of a batch; in a dict they have Hugging Face's names."""
    if not isinstance(batch, Mapping):
        return split_inputs_and_targets(batch)[1]
    targets = batch.get("labels", batch.get("label"))
    return targets if isinstance(targets, torch.Tensor) else None


def _to_class_indices(
    targets: torch.Tensor, samples: SampleSet | None = None, start: int = 0
) -> torch.Tensor:
    """Return targets as classes, int64.

    Args:
        targets: the targets of a batch, [k, ...].
        samples: the samples of the targets, for error messages.
        start: the index of the first sample.

    Raises:
        DataError: if a target is not a non-negative integer. `IGNORE_INDEX` is allowed if a sample
            has several targets, such as one per pixel.
    """
    if targets.is_floating_point():
        invalid = (targets != targets.round()) | targets.isinf()  # also true for NaN
        if invalid.any():
            raise DataError(
                "targets must be classes, integers from 0; there is "
                + _describe_first_invalid_target(targets, invalid, samples, start),
                "For real-valued targets, use task: regression.",
            )
    classes = targets.long()
    invalid = classes < 0
    if classes.ndim > 1:
        invalid &= classes != IGNORE_INDEX
    if invalid.any():
        raise DataError(
            "labels must be classes from 0; there is "
            + _describe_first_invalid_target(classes, invalid, samples, start),
            "Number the classes from 0, or convert them to names: y.astype(str).\n"
            'If your own task ignores negative targets, set `targets = "none"` in its class.',
        )
    return classes


def _describe_first_invalid_target(
    targets: torch.Tensor, invalid: torch.Tensor, samples: SampleSet | None, start: int
) -> str:
    """Return the first wrong target and the name of its sample."""
    place = invalid.nonzero()[0].tolist()
    value = f"{targets[tuple(place)].item():g}"
    return value if samples is None else f"{value} at {samples.describe_sample(start + place[0])}"


def _extrapolate_moments(moments: FeatureMoments | None, scale: float) -> FeatureMoments | None:
    """Return moments extrapolated from the inspected samples to all samples."""
    if moments is None or scale == 1:
        return moments
    count = round(moments.count * scale)
    m2 = tuple(value * count / moments.count for value in moments.m2)
    missing = tuple(round(value * scale) for value in moments.missing)
    return replace(moments, count=count, m2=m2, missing=missing)
