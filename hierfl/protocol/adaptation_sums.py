"""The comparison of the devices' models after a run: sums and counts, which each parent adds up.

With `adapt`, each device adapts the run's model to its own data, evaluates several kinds of models,
and chooses the model that it uses. Parents get the evaluations as sums over samples, and the
choices as numbers of devices.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from hierfl.errors import PayloadError
from hierfl.protocol.evaluation_sums import (
    EvaluationSums,
    Float64,
    merge_evaluations,
    select_arrays,
)
from hierfl.protocol.messages import AdaptStatus

MODEL_KINDS = ("alone", "common", "adapted")
VERDICTS = ("better", "level", "worse")
"""How the model that a device uses compares with the one that it has trained alone."""

ALARMS = "alarms"
"""The evaluation with the false alarms on the latest rows. Secure sums leave it out."""

_EVALUATED = (*MODEL_KINDS, "used")
_COUNTED = (*MODEL_KINDS, *VERDICTS)


@dataclass(frozen=True)
class AdaptationSums:
    """The comparison on one or several devices; empty if there is none.

    Attributes:
        evaluations: by kind of model, and as "used" for the models that the devices have chosen.
        counts: the number of devices that use each kind, and of those with each of `VERDICTS`.
    """

    evaluations: Mapping[str, EvaluationSums] = field(default_factory=dict)
    counts: Mapping[str, int] = field(default_factory=dict)

    def add_to_status(self, status: AdaptStatus) -> AdaptStatus:
        """Return a copy of a reply to `AdaptRequest`, with these sums and counts in it."""
        if not self.evaluations:
            return status
        names = (*_EVALUATED, ALARMS) if ALARMS in self.evaluations else _EVALUATED
        evaluations = map(self.evaluations.get, names)
        return replace(
            status,
            evaluated=[b"" if sums is None else sums.to_bytes() for sums in evaluations],
            counts=[self.counts.get(name, 0) for name in _COUNTED],
        )

    def to_arrays(self) -> dict[str, Float64]:
        """Return one device's comparison for a secure sum; empty if there is none."""
        if not self.evaluations:
            return {}
        arrays = {f"counts/{name}": np.array(float(self.counts.get(name, 0))) for name in _COUNTED}
        for kind, evaluation in self.evaluations.items():
            if kind == ALARMS:
                continue
            arrays[f"devices/{kind}"] = np.array(1.0)
            sums = EvaluationSums(evaluation.sums, evaluation.worst).to_arrays()
            arrays |= {f"{kind}/{name}": array for name, array in sums.items()}
        return arrays

    @classmethod
    def from_arrays(cls, arrays: Mapping[str, Float64], devices: int) -> AdaptationSums:
        """Return the comparison in a secure sum of some devices' results of `to_arrays`.

        A kind of model that some of these devices lack is left out.

        Raises:
            PayloadError: if the arrays are malformed.
        """
        counts, holders = (
            {name: int(np.nan_to_num(array).sum().clip(0, devices)) for name, array in part.items()}
            for part in (select_arrays(arrays, "counts"), select_arrays(arrays, "devices"))
        )
        kinds = [kind for kind in _EVALUATED if holders.get(kind) == devices]
        evaluations = {
            kind: EvaluationSums.from_arrays(select_arrays(arrays, kind)) for kind in kinds
        }
        return cls(evaluations, counts)

    @classmethod
    def from_status(cls, status: AdaptStatus) -> AdaptationSums:
        """Return the sums of a reply.

        Raises:
            PayloadError: if they are malformed.
        """
        if not status.evaluated:
            return cls()
        payloads = zip((*_EVALUATED, ALARMS), status.evaluated, strict=False)
        evaluations = {name: EvaluationSums.from_bytes(data) for name, data in payloads if data}
        if "common" not in evaluations or len(status.counts) != len(_COUNTED):
            raise PayloadError("an incomplete comparison of models")
        return cls(evaluations, dict(zip(_COUNTED, status.counts, strict=True)))


def merge_adaptation_sums(children: Mapping[str, AdaptationSums]) -> AdaptationSums:
    """Add the sums of children in their order.

    A kind of model that some child lacks is left out, so that all figures cover the same samples.
    """
    compared = {child: sums.evaluations for child, sums in children.items() if sums.evaluations}
    evaluations = {}
    for name in (*_EVALUATED, ALARMS):
        parts = {child: sums[name] for child, sums in compared.items() if name in sums}
        is_usable = name == ALARMS or len(parts) == len(compared)
        if is_usable and (merged := merge_evaluations(parts, False)):
            evaluations[name] = merged[0]
    counts = sum((Counter(sums.counts) for sums in children.values()), Counter[str]())
    return AdaptationSums(evaluations, counts)
