"""Chooses what secure sums and differential privacy change in a new topology."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hierfl.config.data_section import Data
from hierfl.config.sections import DEFAULT_DELTA, Privacy
from hierfl.datastats.noisy_moments import count_needed_samples
from hierfl.errors import ConfigError
from hierfl.learning.data.noisy_facts import OTHER_COLUMNS
from hierfl.limits import MIN_MASKED_BALLOTS
from hierfl.planning.privacy import SCALING_SHARE, compute_share_noise
from hierfl.runs.privacy_records import describe_protected_unit
from hierfl.scaffold.detect import DetectedData
from hierfl.scaffold.survey import DataSurvey
from hierfl.scaffold.training_settings import EDGE_STEPS, MIN_ROUNDS

MAX_SAMPLE_RATE = 0.1
MAX_STEP_SAMPLES = 2000
"""All devices together use a tenth of their samples in a step, but at most about so many."""

NOISY_LR = 0.01
EVALUATIONS = 2
"""The number of evaluations in a run with noise; each further one makes all evaluations noisier."""

SAMPLES_MARGIN = 2.0
"""The factor by which a device needs more samples than estimated, to do without `ranges`.

Real columns need more samples than normally distributed columns, and a part of the samples is held
out.
"""

MAX_LISTED_RANGES = 64

PRIVACY_COMMENTS = {
    "secure-sum": "An edge gets only sums of the votes, statistics and metrics of its devices.",
    "sign-dp": "Each device adds all the noise to its votes, statistics and metrics.",
}
MASKED_QUORUM_COMMENT = (
    "A step waits up to 10 s for every device, and then goes on with 60% of those connected. A "
    "device that is off is waited for once. An edge trains only while it has three devices, since "
    "a secure sum needs so many."
)
OPEN_BALLOTS_RISK = "an edge reads each device's ballots, and can infer its labels"
ASK_PRIVACY_COMMENT = (
    "Before the nodes go to several machines, hierfl asks you to choose secure sums or none."
)
RANGES_WARNING = (
    "the devices have too few samples to find the scale of their columns under the noise, so "
    "privacy.ranges was rounded from the data. No noise protects these numbers: replace them by "
    "what you know of the sensors"
)


@dataclass(frozen=True)
class MaskingObstacle:
    """Why secure sums cannot work in a new federation.

    Attributes:
        reason: a clause for the user.
        remedy: a sentence on how to get secure sums; "" if there is no way.
    """

    reason: str
    remedy: str = ""


def find_masking_obstacle(
    devices_by_edge: Mapping[str, Sequence[str]], has_boards: bool
) -> MaskingObstacle | None:
    """Return what keeps the devices from masking their ballots; None if they can mask them."""
    if has_boards:
        return MaskingObstacle("secure sums do not work on boards")
    sizes = [len(devices) for devices in devices_by_edge.values()]
    if min(sizes) >= MIN_MASKED_BALLOTS:
        return None
    reason = f"secure sums need three devices at each edge, and one would have {min(sizes)}"
    if edges := sum(sizes) // MIN_MASKED_BALLOTS:
        return MaskingObstacle(reason, f"Give --edges {edges}, with the same devices.")
    return MaskingObstacle(reason, "Add devices, or add noise: --privacy sign-dp --epsilon 4.")


def check_ballots_can_be_masked(
    kind: str | None, devices_by_edge: Mapping[str, Sequence[str]], has_boards: bool
) -> None:
    """Raise a ConfigError that names the remedies if `kind` is `secure-sum`, but cannot work."""
    if kind == "secure-sum" and (obstacle := find_masking_obstacle(devices_by_edge, has_boards)):
        opt_out = f"To do without, give --privacy none: {OPEN_BALLOTS_RISK}."
        raise ConfigError("--privacy", obstacle.reason, f"{obstacle.remedy}\n{opt_out}".lstrip())


def choose_noise_settings(epsilon: float, survey: DataSurvey) -> dict[str, Any]:
    """Return the keys of `privacy` for a budget; with `ranges` if the devices have few samples.

    Raises:
        ConfigError: if dp-accounting is not installed.
    """
    samples = max(survey.samples, 1)
    delta = min(DEFAULT_DELTA, 10.0 ** -math.ceil(math.log10(10 * max(survey.most_samples, 1))))
    rate = float(f"{min(MAX_SAMPLE_RATE, MAX_STEP_SAMPLES / samples):.1g}")
    keys: dict[str, Any] = {"epsilon": epsilon, "delta": delta, "sample_rate": rate}
    noise = compute_share_noise(Privacy(epsilon=epsilon, delta=delta), SCALING_SHARE)
    if survey.most_samples < SAMPLES_MARGIN * count_needed_samples(noise, len(survey.ranges)):
        keys["ranges"] = _round_ranges(survey.ranges)
    return keys


def choose_privacy_comments(privacy: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the comments that a section `privacy` brings, by the key above which they stand."""
    comments = {"privacy": [PRIVACY_COMMENTS[privacy["kind"]]]}
    if "ranges" in privacy:
        comments["privacy"].append(f"Warning: {RANGES_WARNING}.")
    if privacy["kind"] == "secure-sum":
        comments["quorum"] = [MASKED_QUORUM_COMMENT]
    return comments


def adjust_training_to_noise(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the sections of a topology that must change for differential privacy."""
    algorithm = {"name": "hier-signsgd", "lr": NOISY_LR, "edge_steps": EDGE_STEPS}
    changes = {
        "algorithm": algorithm | {"rounds": MIN_ROUNDS},
        "evaluate": {**values["evaluate"], "every": MIN_ROUNDS // EVALUATIONS},
    }
    # A forecaster's options come from raw rows, and an export would hold them.
    if isinstance(values["model"], dict) and "forecaster" in values["model"]:
        return changes | {"model": "forecaster"}
    # The noise grows with the number of parameters.
    if values["model"] == "wide-deep" and "window" not in values["data"]:
        return changes | {"model": {"mlp": {"hidden": [32]}}}
    return changes


def describe_disclosures(data: DetectedData | str, topology: Mapping[str, Any]) -> list[str]:
    """Return lines on the words that a new topology's `privacy` discloses, and on its epsilon."""
    section = Data.model_validate(topology["data"])
    csv = section.dataset.csv
    lines = []
    if isinstance(data, DetectedData) and data.columns is not None and csv is not None:
        columns = data.columns
        inputs = [
            name for name in csv.features or columns.features if name not in (csv.target or ())
        ]
        if words := [f"`{name}`" for name in inputs if name in columns.categorical_columns]:
            lines.append(
                f"the words in {', '.join(words)} are disclosed to all nodes; leave private "
                "columns out of data.dataset.csv.features"
            )
    if topology["task"] == "classification":
        place = f" in `{csv.target[0]}`" if csv and csv.target else ""
        line = f"the names of the classes{place} are disclosed to all nodes"
        if topology["privacy"]["kind"] != "secure-sum":
            line += ", and an edge learns which of them each device has"
        lines.append(line)
    if "epsilon" in topology["privacy"]:
        lines.append(describe_protected_unit(section))
    return lines


def _round_ranges(ranges: Mapping[str, tuple[float, float]]) -> dict[str, list[float]]:
    if len(ranges) > MAX_LISTED_RANGES:
        lows, highs = zip(*ranges.values(), strict=True)
        ranges = {OTHER_COLUMNS: (min(lows), max(highs))}
    return {name: _round_outwards(*limits) for name, limits in ranges.items()}


def _round_outwards(low: float, high: float) -> list[float]:
    """Return a range whose ends are multiples of a power of ten near a tenth of its width.

    >>> _round_outwards(987.3, 1031.9), _round_outwards(0.0027, 0.0064), _round_outwards(5, 5)
    ([980, 1040], [0.002, 0.007], [5, 6])
    """
    exponent = math.floor(math.log10((high - low) / 2)) if high > low else 0
    first = math.floor(low / 10.0**exponent)
    last = max(math.ceil(high / 10.0**exponent), first + 1)
    return [end * 10**exponent if exponent >= 0 else end / 10**-exponent for end in (first, last)]
