"""The devices, links and data that the benchmark assumes, and the scores that it asks for."""

from __future__ import annotations

from typing import NamedTuple

EDGES = ("east", "west")
DEVICES_PER_EDGE = 4
DEVICES = tuple(f"{edge}-{number}" for edge in EDGES for number in range(DEVICES_PER_EDGE))

TARGET_ACCURACY = 0.85
"""On the test set."""

TUNING_ACCURACY = 0.86
"""On the held-out samples. The margin lets other seeds and samples reach `TARGET_ACCURACY` too."""

FIXED_TIME_S = 20.0

TIME_LIMIT_S = 75.0
"""A real run that is not good by then is stopped."""

TUNING_SEED = 0
SEEDS = (1, 2, 3)

USUAL_BATCH = 32
FIXED_SHARE = 0.6
"""The share of a gradient of `USUAL_BATCH` samples that does not depend on the batch.

On one core of a Xeon, the `cnn` has needed 0.7, 1.4, 2.1 and 3.8 times as long for 8, 64, 128
and 256 samples.
"""

FLEETS = {
    "equal": (0.05, 0.05, 0.05, 0.05),
    "mixed": (0.02, 0.05, 0.05, 0.16),
    "half": (0.05, 0.05, 0.16, 0.16),
}
"""The seconds for a gradient of `USUAL_BATCH` samples, on each device of an edge."""

LATE_QUORUM = 0.6
"""`quorum.devices` of the runs whose late ballots count: three of an edge's four devices."""

SPLITS = {
    "dir": "{kind: dirichlet, alpha: 0.3, within: edge}",
    "iid": "{kind: iid}",
    "dir_all": "{kind: dirichlet, alpha: 0.3}",
}
SPLIT_TITLES = {
    "dir": "Dirichlet 0.3 within each edge",
    "iid": "IID",
    "dir_all": "Dirichlet 0.3 across all devices",
}


class Link(NamedTuple):
    """The channel that the devices of an edge share. Edges reach the cloud without a limit."""

    rate_bps: float
    round_trip_s: float


LINKS = {"wifi": Link(20e6, 0.01), "cable": Link(900e6, 0.001), "slow": Link(2e6, 0.04)}


class Cell(NamedTuple):
    """Keys of `SPLITS`, `FLEETS` and `LINKS`."""

    split: str
    fleet: str
    link: str = "wifi"

    @property
    def name(self) -> str:
        """The cell's name in files."""
        return "-".join(self)

    @property
    def title(self) -> str:
        """The cell's heading in tables and charts."""
        return f"{SPLIT_TITLES[self.split]}, {self.fleet} devices"

    @property
    def usual_gradient_s(self) -> tuple[float, ...]:
        """The seconds for a gradient of `USUAL_BATCH` samples, for each of `DEVICES`."""
        return FLEETS[self.fleet] * len(EDGES)


def compute_gradient_s(usual_s: float, batch: int) -> float:
    """Return the seconds for a batch, on a device that needs `usual_s` for `USUAL_BATCH`.

    >>> round(compute_gradient_s(0.05, 32), 3), round(compute_gradient_s(0.05, 64), 3)
    (0.05, 0.07)
    """
    return usual_s * (FIXED_SHARE + (1 - FIXED_SHARE) * batch / USUAL_BATCH)


def fit_batch(usual_s: float, seconds: float) -> int:
    """Return the batch for which such a device needs `seconds`.

    >>> fit_batch(0.05, 0.07)
    64
    """
    return round(USUAL_BATCH * (seconds / usual_s - FIXED_SHARE) / (1 - FIXED_SHARE))
