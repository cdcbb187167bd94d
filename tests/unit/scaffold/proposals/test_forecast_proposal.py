"""What `hierfl init --forecast` makes of different logs."""

from datetime import datetime, timedelta
from pathlib import Path

import numpy as np
import pytest
import yaml

from hierfl.cli.project import init
from hierfl.errors import ConfigError

VALUES = np.random.default_rng(0).normal(size=400).cumsum().round(3)


def list_times(minutes: float, count: int = 400) -> list[datetime]:
    return [datetime(2025, 5, 1) + timedelta(minutes=minutes * row) for row in range(count)]


def make_lines(times, *formats: str) -> list[str]:
    pairs = zip(times, VALUES, strict=False)
    return [template.format(*pair) for pair in pairs for template in formats or ["{},{}"]]


@pytest.fixture
def propose(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def run_init(header: str, lines: list[str], **options) -> dict:
        Path("data/pi").mkdir(parents=True, exist_ok=True)
        Path("data/pi/log.csv").write_text("\n".join([header, *lines, ""]))
        init(Path("project"), Path("data"), **{"forecast": "y", **options})
        keys = yaml.safe_load(Path("project/topology.yaml").read_text())
        output = capsys.readouterr().out
        assert "to decide" not in output
        return keys | keys["data"] | keys["data"]["dataset"]["csv"] | {"output": output}

    return run_init


HOURS = list_times(60)
MONTHS = np.arange("2010-01", "2024-01", dtype="datetime64[M]")
LOGS = {
    "quarters-of-hours": (
        "time,y",
        make_lines(list_times(15)),
        "1.5h",
        {"horizon": 6, "cycles": ["day"]},
    ),
    "days": ("time,y", make_lines(list_times(1440)), "1w", {"horizon": 7, "cycles": ["week"]}),
    "months": ("month,y", make_lines(MONTHS), "12mo", {"horizon": 12, "cycles": ["year"]}),
    "one-column": ("y", make_lines(HOURS, "{1}"), None, {"horizon": 1, "cycles": None}),
    "counts": (
        "time,y",
        [f"{time},{time.hour % 5}" for time in HOURS],
        "2",
        {"task": "regression"},
    ),
    "words": ("time,y", [f"{time},{time:%p}" for time in HOURS], "2", {"task": "classification"}),
    "alternating-series": (
        "time,y,tank",
        make_lines(HOURS, "{},{},a", "{},{},b"),
        "2h",
        {"series": ["tank"]},
    ),
    "numbered-series": (
        "time,y,tank",
        [*make_lines(HOURS, "{},{},1"), *make_lines(HOURS, "{},{},2")],
        "2h",
        {"series": ["tank"], "horizon": 2},
    ),
    "series-with-own-clocks": (
        "time,y,mote_id",
        make_lines(HOURS, "{:%F %H}:05:00,{},1", "{:%F %H}:20:00,{},2"),
        "2h",
        {"series": ["mote_id"], "horizon": 2},
    ),
    "long-table": (
        "time,value,sensor",
        make_lines(HOURS, "{},{},y", "{},{}1,wind"),
        "3h",
        {"features": ["y", "wind"], "horizon": 3},
    ),
    "month-first": (
        "time,y",
        make_lines(HOURS, "{:%m/%d/%Y %H:%M},{}"),
        "1",
        {"dates": "month-first"},
    ),
    "short-gaps": (
        "time,y",
        make_lines([time for time in HOURS if time.hour % 8]),
        "1",
        {"series": None, "padding": None, "max_gap": 4, "window": 32, "clock": "local"},
    ),
    "utc": ("time,y", make_lines(HOURS, "{}Z,{}"), "1", {"clock": "utc"}),
    "long-gaps": (
        "time,y",
        make_lines([time for time in HOURS if time.hour % 12 < 7]),
        "2h",
        {"padding": "first"},
    ),
}


@pytest.mark.parametrize("name", LOGS)
def test_the_topology_fits_the_log(name, propose):
    header, lines, horizon, expected = LOGS[name]
    keys = propose(header, lines, horizon=horizon)
    expected = {"features": ["y"], **expected}
    assert {key: keys.get(key) for key in expected} == expected


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"horizon": "90min"}, "1.5 rows"),
        ({"horizon": "0"}, "from 1 up"),
        ({"horizon": "6m"}, "such as 6h"),
        ({"horizon": "400"}, "no series has more than 400"),
        ({"forecast": "z"}, "--forecast: there is no column"),
        ({"forecast": "time"}, "is the time of a row"),
        ({"target": "y"}, "cannot be combined"),
        ({"forecast": None, "horizon": "1"}, "needs --forecast"),
    ],
)
def test_options_that_do_not_fit_are_named(options, message, propose):
    with pytest.raises(ConfigError, match=message):
        propose("time,y", make_lines(HOURS), **options)
    assert not Path("project").exists()


def test_a_duration_needs_times(propose):
    with pytest.raises(ConfigError, match="needs rows with times"):
        propose("y", make_lines(HOURS, "{1}"), horizon="1h")


def test_a_forecast_is_offered_for_a_log(propose):
    assert "--forecast COLUMN" in propose("time,heat", make_lines(HOURS), forecast=None)["output"]


def test_a_terminal_asks_for_the_column_and_the_horizon(propose, monkeypatch):
    answers = iter(["heat", "6h"])
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("typer.prompt", lambda _, default, **__: next(answers, default))
    keys = propose("time,heat", make_lines(HOURS), forecast=None)
    assert (keys["target"], keys["horizon"], keys["model"]) == ("heat", 6, "forecaster")
