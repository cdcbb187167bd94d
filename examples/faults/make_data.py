"""Generate the labelled readings of four pumps, each of which is prone to other faults.

python make_data.py    # data/pump-1 to pump-4, and check.csv
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

SENSORS = ("flow", "pressure", "current", "vibration", "temperature", "noise")

EFFECTS = {
    "normal": {},
    "blockage": {"flow": -0.12, "pressure": 0.08},
    "leak": {"pressure": -0.12, "current": 0.08},
    "bearing": {"vibration": 0.12, "temperature": 0.08},
    "cavitation": {"noise": 0.12, "flow": -0.08},
    "imbalance": {"vibration": 0.12, "noise": 0.08},
    "winding": {"temperature": 0.12, "current": 0.08},
    "impeller": {"current": -0.12, "pressure": -0.08},
    "friction": {"current": 0.12, "noise": 0.08},
}
"""The relative change of the readings in each state. The pump's speed changes them far more."""

USUAL_FAULTS = {
    "pump-1": ("blockage", "imbalance"),
    "pump-2": ("leak", "winding"),
    "pump-3": ("bearing", "impeller"),
    "pump-4": ("cavitation", "friction"),
}


def write_readings(file: Path, states: list[str], draw: np.random.Generator) -> None:
    lines = [",".join(["speed", *SENSORS, "state"])]
    for state in states:
        speed = draw.uniform(0.6, 1.0)
        values = np.array([50, 4, 9, 2, 60, 70]) * speed ** np.array([1, 2, 3, 1, 0.5, 0.5])
        values *= [1 + EFFECTS[state].get(sensor, 0) for sensor in SENSORS]
        cells = [f"{value:.2f}" for value in values * draw.normal(1, 0.02, len(SENSORS))]
        lines.append(",".join([f"{3000 * speed:.0f}", *cells, state]))
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("\n".join(lines) + "\n", encoding="utf-8")


def main() -> None:
    draw = np.random.default_rng(0)
    for pump, usual in USUAL_FAULTS.items():
        counts = dict.fromkeys(EFFECTS, 8) | dict.fromkeys(("normal", *usual), 70)
        if pump == "pump-2":
            del counts["blockage"]
        states = [state for state, count in counts.items() for _ in range(count)]
        draw.shuffle(states)
        write_readings(Path("data", pump, "readings.csv"), states, draw)
    write_readings(Path("check.csv"), [*EFFECTS] * 50, draw)


if __name__ == "__main__":
    main()
