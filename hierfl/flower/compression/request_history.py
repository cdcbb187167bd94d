"""What a server remembers of the arrays that it has sent, and the steps that follow from it."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, replace

import numpy as np
from flwr.app import Array

from hierfl.flower.compression import payloads
from hierfl.flower.compression.arrays import (
    Floats,
    compute_rms,
    compute_spread,
    is_nearly_equal,
    read_floats,
    take_sample,
    widen_floats,
)
from hierfl.flower.compression.downlink import RoundedArray, round_array
from hierfl.flower.compression.sensitivity import Sensitivity
from hierfl.flower.compression.steps import MIN_RELATIVE_STEP, has_only_whole_numbers, is_small
from hierfl.flower.compression.versions import SentArray, VersionStore

SAMPLE_SIZE = 2**16
"""About so many values of an array are compared with its latest version."""

SHORT_SAMPLE_SIZE = 256
"""About so many values are compared with each other version; each node may hold its own."""

MAX_SHORT_SAMPLES = 2**14


@dataclass(frozen=True)
class ArrayRecipients:
    """The nodes of a batch that get the same array in one place.

    Attributes:
        requests: the id of each node, with the type of its message.
        held: the versions that the nodes hold in this place.
        are_all: whether there are several nodes, and no node of the batch gets another array.
        will_train: whether any of the nodes is asked to train.
    """

    requests: Collection[tuple[int, str]]
    held: Collection[bytes]
    are_all: bool
    will_train: bool


@dataclass(frozen=True)
class VersionSample:
    """Some values of a version with their rounding errors, and what was known at that time."""

    version: bytes
    shape: tuple[int, ...]
    values: Floats
    errors: Floats
    step: float  # 0: the version is exact
    sensitivity: Sensitivity
    accumulated_error: float  # see `Sensitivity.accumulate_errors`
    requests: set[tuple[int, str]]  # those in which it was sent; see `ArrayRecipients`

    def shorten(self) -> VersionSample:
        """Return a copy with about `SHORT_SAMPLE_SIZE` values."""
        return replace(self, values=_shorten(self.values), errors=_shorten(self.errors))

    def compute_change(self, sample: Floats) -> Floats:
        """Return the sample of a later version minus these values."""
        with np.errstate(over="ignore", invalid="ignore"):
            return (sample if sample.size == self.values.size else _shorten(sample)) - self.values


class RequestHistory:
    """Rounds the arrays of requests. An array is exact if it is new, or has stopped changing.

    Args:
        store: gets each version, and encodes later ones from it.
    """

    def __init__(self, store: VersionStore) -> None:
        self._store = store
        self._samples: dict[bytes, VersionSample] = {}  # the least recently sent version first
        # By their places. Only training leads to a next version, so evaluations do not count.
        self._latest: dict[str, tuple[SentArray, VersionSample]] = {}
        self._batch: dict[str, tuple[SentArray, VersionSample]] = {}

    def round(
        self, place: str, array: Array, source: bytes, recipients: ArrayRecipients
    ) -> SentArray:
        """Return an array as its recipients get it.

        Args:
            place: the array's key in `list_arrays`.
            array: the array.
            source: the array's `hash_array`.
            recipients: the nodes that get the array.
        """
        values = read_floats(array)
        if values is None or is_small(values):
            return SentArray(array, source, None)
        sample = widen_floats(take_sample(values, SAMPLE_SIZE))
        sent = self._store.find(array, source) or self._find_nearly_equal(place, values)
        known = None if sent is None else self._samples.get(sent.version)
        if sent is None or known is None:
            earlier = self._find_earlier(place, values.shape, sample, recipients)
            if source in recipients.held:
                earlier = None
            sent, known = self._round_new_version(place, array, source, values, sample, earlier)
            self._store.add(sent, source)
        elif sent.rounded and not known.requests.isdisjoint(recipients.requests):
            sent = SentArray(array, source, None)
            known = replace(
                known,
                version=source,
                values=sample,
                errors=_sample_errors(sent, sample),
                step=0.0,
                accumulated_error=0.0,
            )
            self._store.add(sent, source)
        else:
            known = replace(known, values=sample, errors=_sample_errors(sent, sample))
        self._remember(sent, known, recipients)
        if recipients.will_train:
            self._batch[place] = sent, known  # with its own original, so that tiny changes add up
        noise = known.sensitivity.estimate_noise(known.accumulated_error, compute_rms(known.errors))
        return SentArray(array, sent.version, sent.rounded, known.sensitivity, noise, sent.original)

    def finish_batch(self) -> None:
        """Let the arrays since the last call become the history of later ones."""
        if self._batch:
            self._latest = payloads.merge_held(self._latest, self._batch)
            self._batch = {}

    def _remember(
        self, sent: SentArray, sample: VersionSample, recipients: ArrayRecipients
    ) -> None:
        for version in {*recipients.held} - {sent.version}:
            if recipients.will_train and version in self._samples:  # these nodes have moved on
                self._samples[version].requests.clear()
        if sent.rounded:
            sample.requests.update(recipients.requests)
        self._samples.pop(sent.version, None)
        self._samples[sent.version] = sample.shorten()
        if len(self._samples) > MAX_SHORT_SAMPLES:
            del self._samples[next(iter(self._samples))]

    def _find_nearly_equal(self, place: str, values: Floats) -> SentArray | None:
        """Return the latest version if values differ from it as a mean of equal arrays does."""
        sent, sample = self._latest.get(place, (None, None))
        if sent is None or sample is None or (exact := read_floats(sent.original)) is None:
            return None
        tolerance = self._get_tolerance(values)
        if not is_nearly_equal(values, exact, tolerance) or has_only_whole_numbers(values):
            return None
        with np.errstate(invalid="ignore"):
            change = compute_rms(widen_floats(values) - exact)
        return sent if change <= MIN_RELATIVE_STEP * compute_spread(sample.values) else None

    def _find_earlier(
        self, place: str, shape: tuple[int, ...], sample: Floats, recipients: ArrayRecipients
    ) -> VersionSample | None:
        """Return the version before an array; the latest may be the model of other nodes."""
        known = [
            self._samples[version]
            for version in sorted(recipients.held)
            if version in self._samples
        ]
        candidates = [(held_sample, 2.0) for held_sample in known]  # these must be clearly nearer
        if place in self._latest:
            sent, latest = self._latest[place]
            if recipients.are_all or sent.version in recipients.held:
                candidates.insert(0, (latest, 1.0))
        short = _shorten(sample)
        distances = [
            (factor * compute_rms(candidate.shorten().compute_change(short)), candidate)
            for candidate, factor in candidates
            if candidate.shape == shape
        ]
        return min(distances, key=lambda pair: pair[0])[1] if distances else None

    def _get_tolerance(self, values: Floats) -> float:
        """Return the relative change of a value that counts as none."""
        return MIN_RELATIVE_STEP

    def _round_new_version(
        self,
        place: str,
        array: Array,
        source: bytes,
        values: Floats,
        sample: Floats,
        earlier: VersionSample | None,
    ) -> tuple[SentArray, VersionSample]:
        sensitivity = Sensitivity()
        rounded = None
        if earlier is not None:
            change = earlier.compute_change(sample)
            sensitivity = earlier.sensitivity.add_measurement(earlier.errors, change)
            if not has_only_whole_numbers(values):
                rounded = self._round_values(place, values, earlier, change, sensitivity)
        sent = SentArray.from_rounded(array, source, rounded)
        errors = _sample_errors(sent, sample)
        total = sensitivity.accumulate_errors(
            earlier.accumulated_error if earlier else 0.0, compute_rms(errors)
        )
        step = rounded.steps.step if rounded else 0.0
        return sent, VersionSample(
            sent.version, values.shape, sample, errors, step, sensitivity, total, set()
        )

    def _round_values(
        self,
        place: str,
        values: Floats,
        earlier: VersionSample,
        sampled_change: Floats,
        sensitivity: Sensitivity,
    ) -> RoundedArray | None:
        """Choose the steps of an array that has an earlier version; None: it travels exactly."""
        size = compute_rms(sampled_change)
        return round_array(values, size, sensitivity, earlier.step) if math.isfinite(size) else None


def _sample_errors(sent: SentArray, sample: Floats) -> Floats:
    if sent.rounded is None:
        return np.broadcast_to(sample.dtype.type(0), sample.shape)
    return take_sample(sent.rounded.restore_within_range(), SAMPLE_SIZE) - sample


def _shorten(sample: Floats) -> Floats:
    return take_sample(sample, SHORT_SAMPLE_SIZE)
