"""Generate logs of four pumps, or play the logger of one whose inlet gets blocked.

python make_data.py           # data/pump-1 to pump-4, and check.csv
python make_data.py --live    # appends two rows a second to live.csv, for half a minute
"""

from __future__ import annotations

import sys
import time
from datetime import datetime, timedelta
from pathlib import Path

import numpy as np

SIZES = {"pump-1": 0.8, "pump-2": 1.0, "pump-3": 1.5, "pump-4": 2.2}
HEADER = "time,flow,pressure,current,vibration,fault\n"


def measure(pump: str, day: int, minutes: int, blocked: range = range(0)) -> list[str]:
    """Return a line for each minute. A blocked pump has a usual flow, but not for its speed."""
    draw = np.random.default_rng([day, *pump.encode()])
    size = SIZES[pump]
    lines = []
    for minute in range(minutes):
        speed = draw.uniform(0.6, 1.0)
        flow = 50 * size * speed * (0.8 if minute in blocked else 1.0)
        values = np.array([flow, 4 * speed**2, 9 * size * speed**3, 1 + speed])
        cells = ",".join(f"{value:.3f}" for value in values * draw.normal(1, 0.015, 4))
        moment = datetime(2026, 5, day) + timedelta(minutes=minute)
        lines.append(f"{moment},{cells},{int(minute in blocked)}\n")
    return lines


def write_logs() -> None:
    for pump in SIZES:
        folder = Path("data", pump)
        folder.mkdir(parents=True, exist_ok=True)
        blocked = range(500, 530) if pump == "pump-4" else range(0)
        (folder / "log.csv").write_text(HEADER + "".join(measure(pump, 1, 1440, blocked)))
    Path("check.csv").write_text(
        HEADER + "".join(measure("pump-2", 2, 1440, range(900, 1100))), encoding="utf-8"
    )
    Path("live.csv").write_text(HEADER + "".join(measure("pump-2", 3, 5)), encoding="utf-8")


def play_logger() -> None:
    for line in measure("pump-2", 3, 65, range(35, 65))[5:]:
        with Path("live.csv").open("a", encoding="utf-8") as file:
            file.write(line)
        time.sleep(0.5)


if __name__ == "__main__":
    if "--live" in sys.argv:
        play_logger()
    else:
        write_logs()
