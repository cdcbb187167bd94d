"""`predict` keeps the order of its columns, which scripts read by position; new ones go last."""

from __future__ import annotations

from pathlib import Path

import pytest

from hierfl.cli import main

STORED = Path(__file__).parent / "1aacf4de/07-stored-models"
RELEASED_HEADERS = {
    "forecast": "row,prediction,time,forecast_time",
    "alarms": "row,mse,column,threshold,alarm,time",
    "adapted": "row,class,probability,time",
    "moves": "row,class,probability,time",
}
"""What 0.4.0 prints. A later release may extend a line at its end, and change nothing else."""


@pytest.mark.parametrize("model", RELEASED_HEADERS)
def test_new_columns_come_after_the_released_ones(model: str, tmp_path: Path) -> None:
    out = tmp_path / "scores.csv"
    with pytest.raises(SystemExit, match="0"):
        main(
            ["predict", str(STORED / "models" / model), str(STORED / "new.csv"), "--out", str(out)]
        )
    released = RELEASED_HEADERS[model].split(",")
    assert out.read_text().splitlines()[0].split(",")[: len(released)] == released
