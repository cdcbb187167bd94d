"""The comparison of the devices' models, as summary.json and model.json store it, and as text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pydantic import BaseModel, ConfigDict, ValidationError

from hierfl.quoting import escape_unprintable
from hierfl.units import format_count, format_metric

MODEL_PHRASES = {
    "common": "the common model",
    "adapted": "the adapted model",
    "alone": "the model trained alone",
}

_METRIC_PHRASES = {
    "alone": "when training alone",
    "common": "with the common model",
    "adapted": "after adapting it",
    "used": "with the models in use",
}
_VERDICT_PHRASES = {
    "better": "a significant gain",
    "level": "no significant change",
    "worse": "a significant loss",
}


class FalseAlarms(BaseModel):
    """The alarms on the devices' latest rows, with scores and thresholds from their earlier rows.

    Attributes:
        intended: `evaluate.false_alarms`.
        share: the share of these rows that raise the alarm; None if no device has reported it.
        worst: the highest share of a device.
        devices: the number of devices that have reported.
        following: the number of the reporting devices that judge readings against their recent
            past.
    """

    intended: float
    share: float | None = None
    worst: float | None = None
    devices: int = 0
    following: int = 0

    def format_lines(self, devices: int) -> list[str]:
        """Return the lines for the summary of a run with so many devices."""
        if self.share is None or self.worst is None:
            return ["No device reported its false alarms (privacy, or few rows): see their logs."]
        lines = [
            f"It raises false alarms on {self.share:.1%} of the latest rows of "
            f"{_format_share(self.devices, devices)} ({self.worst:.1%} on the worst one); "
            f"the target is {100 * self.intended:g}%.",
            "The mse does not tell how well it detects anomalies.",
        ]
        if self.following:
            lines.append(
                f"Readings drift on {format_count(self.following, 'device')}: `alarm` shows sudden "
                "changes there, and `out_of_range` slow or lasting ones (evaluate.recent_rows)."
            )
        return lines


class AdaptationRecord(BaseModel):
    """The metrics of each kind of model on the held-out samples of one or all devices.

    Attributes:
        devices: the number of devices, including those without figures.
        samples: the number of samples that the metrics cover.
        metric: the metric by which the models were compared.
        metrics: all metrics of "alone", "common", "adapted", and of the models that are "used".
        uses: the number of devices that use each kind of model.
        versus_alone: the number of devices that are "better" off than alone, "level" or "worse".
        private: whether the figures have stayed on the devices because of `privacy`.
        false_alarms: for alarms on tables, what is reported instead of a comparison.
    """

    model_config = ConfigDict(frozen=True)

    devices: int
    samples: int = 0
    metric: str = ""
    metrics: dict[str, dict[str, float | None]] = {}
    uses: dict[str, int] = {}
    versus_alone: dict[str, int] = {}
    private: bool = False
    false_alarms: FalseAlarms | None = None

    @property
    def own_model_count(self) -> int:
        """The number of devices that use another model than the common one."""
        return sum(self.uses.values()) - self.uses.get("common", 0)

    def format_value(self, kind: str) -> str:
        """Return the metric of a kind of model, such as "81.00%"; "-" if it is unknown."""
        return format_metric(self.metric, self.metrics.get(kind, {}).get(self.metric))

    def describe_metric(self, kinds: Sequence[str]) -> str:
        """Return a phrase such as "accuracy is 81.00% when training alone and 76.60% with ..."."""
        known = (kind for kind in kinds if kind in self.metrics)
        values = [f"{self.format_value(kind)} {_METRIC_PHRASES[kind]}" for kind in known]
        return escape_unprintable(f"{self.metric} is {_join_clauses(values)}")

    def format_lines(self) -> list[str]:
        """Return the sentences that say whether federating has helped, or those on false alarms."""
        if self.false_alarms:
            return self.false_alarms.format_lines(self.devices)
        if self.private:
            return ["With privacy, only each device's own log has this comparison."]
        lines = []
        if self.metrics:
            kinds = ["alone", "common"]
            if self.own_model_count:  # otherwise the models in use are the common one
                kinds.append("used")
            metric = f"The {self.describe_metric(kinds)}."
            lines = [self._describe_verdicts(), metric, self._describe_uses()]
        if (missing := self.devices - sum(self.uses.values())) > 0:
            lines.append(
                f"There is no comparison from {missing} of {format_count(self.devices, 'device')} "
                "(late, lost, boards, or without held-out samples): see their logs."
            )
        return lines

    def _describe_uses(self) -> str:
        return f"{_describe_counts(self.uses, MODEL_PHRASES, 'uses', 'use')}."

    def _describe_verdicts(self) -> str:
        compared = sum(self.versus_alone.values())
        better = self.versus_alone.get("better", 0)
        if not compared:
            return "This run did not compare with training alone (adapt.alone)."
        # A device that falls back on the model it trained alone counts as level, but has lost.
        has_lost = self.versus_alone.get("worse") or self.uses.get("alone")
        if better:
            answer = "helped" if 2 * better > compared and not has_lost else "helped some devices"
        else:
            answer = "did not help" if has_lost else "made no clear difference"
        counts = _describe_counts(self.versus_alone, _VERDICT_PHRASES, "shows", "show")
        return f"Federating {answer}: compared with training alone, {counts}."


def parse_adaptation_record(record: object) -> AdaptationRecord | None:
    """Return a summary's `adaptation` as a record; None if it is none."""
    try:
        return AdaptationRecord.model_validate(record)
    except ValidationError:
        return None


def _describe_counts(
    counts: Mapping[str, int], phrases: Mapping[str, str], singular: str, plural: str
) -> str:
    """Return a clause such as "3 devices use this and 1 uses that", without counts of zero."""
    clauses: list[str] = []
    for key, phrase in phrases.items():
        if count := counts.get(key):
            subject = f"{count:,}" if clauses else format_count(count, "device")
            clauses.append(f"{subject} {singular if count == 1 else plural} {phrase}")
    return _join_clauses(clauses)


def _join_clauses(clauses: Sequence[str]) -> str:
    return " and ".join(filter(None, [", ".join(clauses[:-1]), *clauses[-1:]]))


def _format_share(count: int, devices: int) -> str:
    all_devices = format_count(devices, "device")
    if count < devices:
        return f"{count:,} of {all_devices}"
    return all_devices
