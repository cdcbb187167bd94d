"""Describes which devices and samples a metric covers: `evaluated_on` in a run's files."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from hierfl.typed_json import validate_json_value
from hierfl.units import format_count

COVERAGE_KEY = "evaluated_on"

MAX_MISSED_EVALUATIONS = 2
"""A device that misses this many evaluations in a row is late; after one more, it has left."""

_COUNT_KEYS = ("devices", "samples", "missing", "late")


@dataclass(frozen=True)
class CommonMetric:
    """`evaluate.metric` of a new and an earlier model, on the devices that evaluated both.

    Attributes:
        samples: the number of these devices' samples; 0 if no such device is known.
        new: the value of the new model; None if it is unknown or not finite.
        earlier: the value of the earlier model; None if it is unknown or not finite.
        has_joined: whether a device has joined since the earlier model was evaluated.
    """

    samples: int
    new: float | None
    earlier: float | None
    has_joined: bool


@dataclass(frozen=True)
class Coverage:
    """The devices and samples on which a model was evaluated.

    Attributes:
        devices: the number of devices; 0 if the cloud has evaluated the model.
        samples: the number of samples.
        group: a hash that is equal if the same devices have evaluated as many samples each.
        versus_best: the comparison with the best model so far, if other devices evaluated that
            model.
        versus_former: with `repeat`, the comparison with the previous run's model, if other devices
            evaluated that model.
        split: the number of held-out samples by kind of group; None for a test set.
        missing: the number of the run's devices that the evaluation lacks; None: it lacks none.
        late: how many of these devices were connected, but did not answer in time; None: none.
    """

    devices: int
    samples: int
    group: str = ""
    versus_best: CommonMetric | None = None
    versus_former: CommonMetric | None = None
    split: dict[str, int] | None = None
    missing: int | None = None
    late: int | None = None

    def to_json(self) -> dict[str, Any]:
        """Return plain data, without the fields that do not apply."""
        return {key: value for key, value in asdict(self).items() if value not in (None, "")}

    def to_counts(self) -> dict[str, int]:
        """Return only the numbers of devices and samples, as summary.json has them."""
        counts = self.to_json()
        return {key: counts[key] for key in _COUNT_KEYS if key in counts}

    @classmethod
    def from_json(cls, stored: object) -> Coverage | None:
        """Undo `to_json` or `to_counts`; None for any other value, such as a user's metric."""
        with suppress(ValueError):
            return None if stored is None else validate_json_value(cls, stored)
        return None

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> Coverage | None:
        """Return the coverage in a line of metrics.jsonl; None if it has none."""
        return cls.from_json(record.get(COVERAGE_KEY))

    def describe(self, total_devices: int) -> str:
        """Return a phrase for users, given the number of devices in the topology.

        >>> Coverage(3, 1200).describe(4)
        '1,200 samples of 3 of 4 devices'
        >>> Coverage(4, 1600).describe(4), Coverage(0, 1).describe(4)
        ('1,600 samples of 4 devices', '1 sample at the cloud')
        """
        samples = f"{self.samples:,} {'sample' if self.samples == 1 else 'samples'}"
        if not self.devices:
            return f"{samples} at the cloud"
        total_devices = max(total_devices, self.devices + (self.missing or 0))
        share = f"{self.devices} of " if self.devices < total_devices else ""
        return f"{samples} of {share}{format_count(max(self.devices, total_devices), 'device')}"

    def describe_gap(self) -> str:
        """Return the words that follow a metric which lacks devices; "" if it lacks none.

        >>> Coverage(2, 200, missing=1).describe_gap()
        ' on only 2 of 3 devices'
        """
        if not self.missing:
            return ""
        return f" on only {self.devices:,} of {self.devices + self.missing:,} devices"


def is_same_group(first: Coverage | None, second: Coverage | None) -> bool:
    """Return whether two evaluations cover the same devices and samples.

    An evaluation without a recorded coverage (None) counts as comparable.
    """
    if first is None or second is None:
        return True
    return (first.samples, first.group) == (second.samples, second.group)
