"""Generate the data of this example: hourly readings of three greenhouses, a file each.

python make_data.py
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import numpy as np

HEADER = "time,temperature,light\n"


def make_lines(start: datetime, days: int, rng: np.random.Generator) -> Iterator[str]:
    """Yield the rows of a greenhouse that the sun heats; its thermometer sometimes fails."""
    temperature = 15.0
    clouds = 0.0
    for hour in range(24 * days):
        clouds = 0.95 * clouds + rng.normal(0, 0.3)
        light = max(0.0, -np.cos(hour * np.pi / 12)) * 800 / (1 + np.exp(clouds))
        reading = f"{temperature:.1f}" if rng.random() > 0.01 else ""
        yield f"{start + timedelta(hours=hour)},{reading},{light:.0f}\n"
        temperature += 0.2 * (12 - temperature) + light / 150 + rng.normal(0, 0.2)


def main() -> None:
    """Write the folder `data`, and `new.csv` with the two days after it."""
    rng = np.random.default_rng(0)
    for device in ("house-1", "house-2", "house-3"):
        file = Path("data", device, "log.csv")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(
            HEADER + "".join(make_lines(datetime(2026, 4, 1), 61, rng)), encoding="utf-8"
        )
    Path("new.csv").write_text(
        HEADER + "".join(make_lines(datetime(2026, 6, 1), 2, rng)), encoding="utf-8"
    )


if __name__ == "__main__":
    main()
