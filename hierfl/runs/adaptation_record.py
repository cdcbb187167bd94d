"""The comparison of the devices' models, as summary.json and model.json have it and users read."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel, ConfigDict, ValidationError

from hierfl.quoting import escape_unprintable
from hierfl.units import format_count, format_metric

ADAPTATION_KEY = "adaptation"

MODEL_PHRASES = {
    "common": "the common model",
    "adapted": "the adapted model",
    "alone": "the model trained alone",
}

_FIGURE_LABELS = {
    "alone": "alone",
    "common": "common model",
    "adapted": "adapted",
    "used": "in use",
}
_VERDICT_PHRASES = {
    "better": ("better off", "than"),
    "level": ("level", "with"),
    "worse": ("worse off", "than"),
}


class FalseAlarms(BaseModel):
    """The alarms on the devices' latest rows, with scores and thresholds from their earlier rows.

    Attributes:
        intended: `evaluate.false_alarms`.
        share: the share of these rows that raise the alarm; None if no device has reported it.
        worst: the highest share of a device.
        devices: the number of devices that have reported.
        following: the number of them that judge readings against their recent past.
    """

    intended: float
    share: float | None = None
    worst: float | None = None
    devices: int = 0
    following: int = 0

    def format_lines(self, devices: int) -> list[str]:
        """Return the lines for the summary of a run with so many devices."""
        if self.share is None or self.worst is None:
            return ["no device has reported its false alarms (privacy, or few rows): see its log"]
        lines = [
            f"false alarms on the latest rows of {self.devices} of "
            f"{format_count(devices, 'device')}: {self.share:.1%}, worst device {self.worst:.1%} "
            f"({100 * self.intended:g}% is set); the mse says nothing about alarms"
        ]
        if self.following:
            lines.append(
                f"readings wander on {format_count(self.following, 'device')}: `alarm` shows their "
                "sudden changes, and `out_of_range` slow or lasting ones (evaluate.recent_rows)"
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

    def describe_figures(self, where: str) -> str:
        """Return a line such as "accuracy on WHERE: alone 81.00%, common model 76.60%, ..."."""
        figures = (
            f"{label} {format_metric(self.metric, self.metrics[name].get(self.metric))}"
            for name, label in _FIGURE_LABELS.items()
            if name in self.metrics
        )
        return escape_unprintable(f"{self.metric} on {where}: {', '.join(figures)}")

    def format_lines(self) -> list[str]:
        """Return the lines for a run's summary."""
        if self.false_alarms:
            return self.false_alarms.format_lines(self.devices)
        if self.private:
            return ["with privacy, only each device's log says whether adapting has helped it"]
        lines = []
        if self.metrics:
            counts = filter(None, [self._describe_uses(), self._describe_verdicts()])
            lines = [self.describe_figures("the devices"), "; ".join(counts)]
        if (missing := self.devices - sum(self.uses.values())) > 0:
            lines.append(
                f"no comparison from {missing} of {format_count(self.devices, 'device')} "
                "(late, lost, boards, or without held-out samples): see the devices' logs"
            )
        return lines

    def _describe_uses(self) -> str:
        adapted = self.uses.get("adapted", 0)
        verb = "uses its" if adapted == 1 else "use their"
        text = f"{adapted} of {format_count(self.devices, 'device')} {verb} adapted model"
        alone = self.uses.get("alone")
        return f"{text}, {alone} {MODEL_PHRASES['alone']}" if alone else text

    def _describe_verdicts(self) -> str:
        parts: list[str] = []
        for verdict, (phrase, preposition) in _VERDICT_PHRASES.items():
            if count := self.versus_alone.get(verdict):
                ending = "" if parts else f" {preposition} alone"
                parts.append(f"{count} {'is' if count == 1 else 'are'} {phrase}{ending}")
        return ", ".join(parts)


def format_adaptation_lines(record: Mapping[str, Any] | None) -> list[str]:
    """Return the lines for the value of `ADAPTATION_KEY` in a summary; none if it is no record."""
    try:
        return AdaptationRecord.model_validate(record).format_lines()
    except ValidationError:
        return []
