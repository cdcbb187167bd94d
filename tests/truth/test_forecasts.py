"""Forecasts from `init --forecast` to `predict`, compared with plain loops and known laws."""

import csv
import json
import re
from datetime import datetime, timedelta
from pathlib import Path

import numpy as np
import pytest
import yaml

import hierfl
from hierfl.learning.inference.predict_files import score_paths
from tests.support.suite.expected_warnings import (
    CONSTANT_COLUMN,
    DIFFERENT_UNITS,
    NO_BETTER_THAN_BASELINE,
    NO_TIME_COLUMN,
    UNCHANGED_PARAMETERS,
    UNUSUAL_PRIVATE_DATA,
    allow_warnings,
)
from tests.truth.answers import run_command
from tests.truth.brief_adaptation import shorten_rate_trials
from tests.truth.seeded_noise import seed_noise

START = datetime(2025, 4, 28)
HOUR = timedelta(hours=1)
ROWS = 1500
LATER_ROWS = 400


@pytest.fixture(autouse=True)
def _enter_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True)
def _adapt_briefly(monkeypatch):
    shorten_rate_trials(monkeypatch)


def write_log(file: str, columns: dict, rows=slice(None)) -> None:
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    cells = zip(*(np.array(column, object)[rows] for column in columns.values()), strict=True)
    with open(file, "w", newline="") as stream:
        csv.writer(stream).writerows([columns, *cells])


def make_log(seed: int, count: int = ROWS + LATER_ROWS) -> dict:
    """A daily cycle on a random walk, whose steps have the deviation 0.1, and a useless reading."""
    rng = np.random.default_rng(seed)
    return {
        "time": [START + row * HOUR for row in range(count)],
        "y": 20 + 2 * np.sin(np.arange(count) * np.pi / 12) + rng.normal(0, 0.1, count).cumsum(),
        "other": rng.normal(size=count).cumsum(),
    }


def init_forecast(logs: list[dict], *options: str, rows=slice(ROWS)) -> dict:
    for number, log in enumerate(logs):
        write_log(f"data/pi-{number}/log.csv", log, rows)
    run_command("init", ".", "--data", "data", "--forecast", "y", *options)
    keys = yaml.safe_load(Path("topology.yaml").read_text()) | {"runtime": "memory"}
    keys["adapt"]["steps"] = 2  # these tests judge the common model, which does not depend on it
    return keys


def train(keys: dict, out: str = "run", **algorithm) -> dict:
    keys = keys | {"algorithm": keys["algorithm"] | algorithm}
    return hierfl.run(hierfl.Topology(keys), out=out, progress=False).summary


def predict(file: str, model: str = "run") -> tuple[np.ndarray, list[dict]]:
    run_command("predict", model, file, "--json", "--out", "out.jsonl")
    rows = [*map(json.loads, Path("out.jsonl").read_text().splitlines())]
    return np.array([row["prediction"] for row in rows], float), rows


@pytest.mark.medium
@pytest.mark.parametrize(("hours", "days"), [(3, "one day"), (30, "2 days")])
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_metrics_baselines_and_times_are_those_of_a_plain_loop(hours, days):
    log = make_log(1, 700)
    log["y"][5::37] = np.nan
    rows = [row for row in range(700) if row not in range(330, 335)]
    keys = init_forecast([make_log(0, 500)], "--horizon", f"{hours}h")
    write_log("data/cloud/log.csv", log, rows)
    summary = train(keys | {"evaluate": {"at": "cloud"}}, rounds=2)
    answers, lines = predict("data/cloud/log.csv")
    assert [line["forecast_time"] for line in lines] == [
        str(START + (row + hours) * HOUR) for row in rows
    ]

    known = {}
    for row in rows:
        known[row] = known[row - 1] if np.isnan(log["y"][row]) else log["y"][row]
    errors = []
    for row, answer in zip(rows, answers, strict=True):
        span = range(row + 1 - keys["data"]["window"], row + hours + 1)
        if all(needed_row in known for needed_row in span) and not np.isnan(
            truth := log["y"][row + hours]
        ):
            earlier = row + hours - (24 if hours <= 24 else 48)
            errors.append(abs(np.array([answer, known[row], known[earlier]]) - truth))
    record = json.loads(Path("run/baseline.json").read_text())
    maes = {baseline["rule"]: baseline["metrics"].get("mae") for baseline in record["baselines"]}
    reported = [summary["mae"], maes["the last value"], maes[f"the value {days} earlier"]]
    assert reported == pytest.approx(np.mean(errors, 0), rel=1e-4)


@pytest.mark.medium
@pytest.mark.parametrize("standardize", [None, "none", "device"])
@allow_warnings(NO_BETTER_THAN_BASELINE, DIFFERENT_UNITS, UNCHANGED_PARAMETERS)
def test_the_model_starts_as_no_change(standardize):
    log = make_log(0, 300)
    keys = init_forecast([log, log | {"y": 3 * log["y"]}])
    keys["data"]["standardize"] = standardize
    summary = train(keys | {"adapt": None}, rounds=1, edge_steps=1, lr=1e-9)
    model = hierfl.load_model("run", name="pi-0")
    np.testing.assert_allclose(model.predict(log)[40:], log["y"][40:], 1e-6)
    assert summary["mae"] == pytest.approx(2 * abs(np.diff(log["y"][-28:])).mean(), rel=1e-3)


def add_trend(log: dict) -> dict:
    """The steps are tiny beside the deviation, and later values leave the range of the earlier."""
    return log | {"y": log["y"] + 0.3 * np.arange(len(log["y"]))}


def add_jitter(log: dict) -> dict:
    delays = np.random.default_rng(0).integers(90, size=len(log["y"])).tolist()
    return log | {"time": [t + timedelta(0, s) for t, s in zip(log["time"], delays, strict=True)]}


VARIANTS = {
    "trend": add_trend,
    "jitter": add_jitter,
    "one-column": lambda log: {"y": log["y"]},
    "devices-far-apart": lambda log: log | {"y": log["y"] + 3000 * log["other"][0]},
    "random-walk": lambda log: log | {"y": log["other"] / 10, "other": log["y"]},
    "dead-sensor": lambda log: log | {"other": np.full(len(log["y"]), 0.3)},
}
NOISE = {"kind": "sign-dp", "epsilon": 8, "delta": 1e-4, "sample_rate": 0.1, "clip": 0.3}


@pytest.mark.timeout(600)  # with noise, each sample has a gradient of its own
@pytest.mark.slow
@pytest.mark.parametrize("name", [*VARIANTS, "secure-sum", "sign-dp"])
@allow_warnings(
    NO_BETTER_THAN_BASELINE, CONSTANT_COLUMN, DIFFERENT_UNITS, NO_TIME_COLUMN, UNUSUAL_PRIVATE_DATA
)
def test_later_rows_are_forecast_nearly_as_well_as_is_possible(name, monkeypatch):
    seed_noise(monkeypatch)
    logs = [VARIANTS.get(name, dict)(make_log(seed)) for seed in range(3)]
    keys = init_forecast(logs)
    keys["adapt"]["alone"] = False  # it would double the training; the shorter runs have it
    if name == "secure-sum":
        keys["privacy"] = {"kind": name}
    if name == "sign-dp":
        keys |= {"privacy": NOISE, "adapt": None}
        keys["algorithm"]["name"] = "hier-signsgd"
    train(keys, rounds=25)
    model = hierfl.load_model("run")
    errors = [model.predict(log)[ROWS:-1] - log["y"][ROWS + 1 :] for log in logs]
    ratio = np.abs(errors).mean() / (0.1 * np.sqrt(2 / np.pi))  # the mean size of a random step
    print(f"{name}: {ratio:.3f} times the least possible error")
    assert 0.9 < ratio < 1.2  # the last value has over 4, except in a random walk


@pytest.mark.slow
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_several_targets_of_alternating_series_are_evaluated_as_they_are_predicted(capsys):
    tanks = [make_log(seed, 300) | {"tank": ["ab"[seed]] * 300} for seed in range(2)]
    log = {name: np.stack([tank[name] for tank in tanks], 1).ravel() for name in tanks[0]}
    keys = init_forecast([log], "--horizon", "2h")
    keys["data"]["dataset"]["csv"]["target"] = ["other", "y"]
    train(keys, rounds=3)
    model = hierfl.load_model("run", best=False)
    errors = [model.predict(tank)[31:-2] - np.c_[tank["other"], tank["y"]][33:] for tank in tanks]
    Path("run/checkpoints/pi-0.trained").unlink()  # so that all rows count
    run_command("evaluate", "run", "--last", "--data", "data/pi-0")
    reported = float(re.findall(r"mae ([\d.]+)", capsys.readouterr().out)[-1])
    assert reported == pytest.approx(np.abs(errors).mean(), rel=1e-3)


@pytest.mark.medium
@allow_warnings(NO_BETTER_THAN_BASELINE, UNCHANGED_PARAMETERS)
def test_a_later_run_with_other_columns_and_scales_starts_with_the_same_forecasts():
    log = make_log(0, 400)
    keys = init_forecast([log])
    train(keys, rounds=3)
    log["new"] = log["other"][::-1]
    write_log("data/pi-0/log.csv", log)
    keys["data"]["dataset"]["csv"]["features"] = ["new", "other", "y"]
    keys["data"]["standardize"] = "none"
    train(keys | {"start_from": "run"}, "next", rounds=1, edge_steps=1, lr=1e-9)
    before, after = (hierfl.load_model(run).predict(log)[40:] for run in ("run", "next"))
    assert abs(before - log["y"][40:]).mean() > 0.1
    np.testing.assert_allclose(after, before, atol=1e-4)


@pytest.mark.slow
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_exports_and_rows_that_arrive_one_by_one_give_the_same_forecasts(monkeypatch):
    pytest.importorskip("onnxruntime")
    log = make_log(0, 200)
    log["y"][50::20] = np.nan
    train(init_forecast([log]), rounds=3)
    expected, lines = predict("data/pi-0/log.csv")
    for out in ("model", "model.onnx", "model.pt"):
        run_command("export", "run", "--out", out)
    assert Path("model/scores.onnx").exists()
    np.testing.assert_allclose(predict("data/pi-0/log.csv", "model")[0], expected, atol=1e-4)

    model = hierfl.load_model("run")
    first, *rest = Path("data/pi-0/log.csv").read_text().splitlines(keepends=True)
    growing = Path("growing.csv")
    growing.write_text(first + rest.pop(0))
    monkeypatch.setattr("hierfl.learning.inference.predict_tables.FOLLOW_POLL_INTERVAL_S", 0)
    followed = score_paths(model, [growing], follow=True)
    for line, value, (_, scores), new in zip(lines, expected, followed, rest, strict=False):
        assert scores["forecast_time"].tolist() == [line["forecast_time"]]
        np.testing.assert_allclose(scores["prediction"], [value], atol=1e-4)
        growing.write_text(growing.read_text() + new)


@pytest.mark.slow
def test_a_load_that_rests_at_weekends_is_forecast_for_mondays_and_never_negative():
    times = make_log(0)["time"]
    is_on = np.array([time.weekday() < 5 and 8 <= time.hour < 18 for time in times])
    log = {"time": times, "y": is_on * np.random.default_rng(0).normal(40, 3, len(times))}
    train(init_forecast([log], "--horizon", "6h") | {"adapt": None}, rounds=40)
    forecasts = hierfl.load_model("run").predict(log)[ROWS - 6 : -6]
    is_monday_morning = [time.weekday() == 0 and 8 <= time.hour < 14 for time in times[ROWS:]]
    assert forecasts[is_monday_morning].mean() > 20
    assert 0 <= forecasts.min() < 1e-4
