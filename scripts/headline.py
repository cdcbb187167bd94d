"""Draws the README's chart from the table of docs/reference/results.md, so that the two agree."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

RESULTS = Path(__file__).parents[1] / "docs/reference/results.md"

DEFAULT_SETTINGS_ROW = "| equal, noisy | waits for all |"
"""The beginning of the row that the README's claim comes from."""


class SeedTimes(NamedTuple):
    """The mean, the shortest and the longest of the seeds' times until 85% accuracy."""

    mean: float
    shortest: float
    longest: float


def read_headline_times() -> tuple[SeedTimes, SeedTimes]:
    """Return the measured times of FedAvg, and of hierfl with its default settings."""
    lines = RESULTS.read_text("utf-8").splitlines()
    (row,) = (line for line in lines if line.startswith(DEFAULT_SETTINGS_ROW))
    cells = re.findall(r"([\d.]+) \(([\d.]+) to ([\d.]+)\)", row)
    fedavg, default = (SeedTimes(*map(float, cell)) for cell in cells)
    return fedavg, default


def draw_headline(picture: Path) -> None:
    """Draw a bar for each method's mean time, with a line for the range of its seeds."""
    from matplotlib.figure import Figure

    fedavg, default = read_headline_times()
    figure = Figure((8, 2.2), layout="constrained")
    panel = figure.add_subplot()
    for label, seconds, colour in (
        ("Flower's FedAvg,\ntuned for speed", fedavg, "C0"),
        ("hierfl,\ndefault settings", default, "C1"),
    ):
        spread = [[seconds.mean - seconds.shortest], [seconds.longest - seconds.mean]]
        panel.barh(label, seconds.mean, 0.6, color=colour, xerr=spread, capsize=4)
        panel.text(seconds.longest + 1, label, f"{seconds.mean:.0f} s", va="center", size=14)
    panel.set_title("Time to 85% accuracy: equally fast devices on Wi-Fi, emulated")
    panel.set(xlabel="seconds (mean and range of three seeds)", xlim=(0, 1.15 * fedavg.longest))
    panel.spines[["top", "right"]].set_visible(False)
    figure.savefig(picture, dpi=100)
