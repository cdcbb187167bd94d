"""The examples of own data: made, run as their READMEs say, and worth it."""

from __future__ import annotations

import csv
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from itertools import islice
from pathlib import Path

import numpy as np
import pytest

from hierfl import load_model
from tests.support.nodes.harness import ENVIRONMENT, hierfl, metrics, started

EXAMPLES = Path(__file__).parents[2] / "examples"

LIMIT_S = 900
"""The most seconds of one command. Four devices may fine-tune GPT-2 on less than one slow core."""

pytestmark = pytest.mark.system


def made(name: str, folder: Path, data: str = "") -> Path:
    """Return a copy of an example, with its data or the data of another example."""
    here = folder / name
    shutil.copytree(EXAMPLES / name, here, ignore=shutil.ignore_patterns("data", "runs"))
    python(here, str(EXAMPLES / (data or name) / "make_data.py"))
    return here


def python(folder: Path, *arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, *arguments], cwd=folder, env=ENVIRONMENT, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def run(folder: Path, out: str, *sets: str) -> str:
    arguments = [part for text in sets for part in ("--set", text)]
    done = hierfl("run", "topology.yaml", "--out", out, *arguments, cwd=folder, timeout=LIMIT_S)
    assert done.returncode == 0, done.stderr
    return next(line for line in done.stdout.splitlines() if line.startswith("model "))


def evaluate(folder: Path, *arguments: str) -> dict[str, float]:
    done = hierfl("evaluate", *arguments, cwd=folder, timeout=LIMIT_S)
    assert done.returncode == 0, done.stderr
    lines = [line.split() for line in done.stdout.splitlines() if not line.startswith("scores")]
    return {name: float(value) for name, value in lines}


def rows(file: Path) -> Sequence[dict[str, str]]:
    with file.open(encoding="utf-8", newline="") as lines:
        return [*csv.DictReader(lines)]


SLOW = [pytest.param(name, marks=pytest.mark.slow) for name in ("sensors", "text")]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["regression", *SLOW])
def test_processes_end_with_the_bits_of_one_process(name: str, tmp_path: Path) -> None:
    here = made(name, tmp_path)
    short = "algorithm.rounds=2", "algorithm.edge_steps=4"
    model = run(here, "runs/processes", *short)
    assert run(here, "runs/memory", *short, "runtime=memory") == model
    judged = [metrics(here / "runs" / out)[-1] for out in ("processes", "memory")]
    assert judged[0]["worst"] == judged[1]["worst"]
    worst = judged[0]["worst"]
    assert worst["value"] > judged[0][worst["metric"]] > 0


FAST_LOGGER = """
import runpy, sys, time

sleep = time.sleep
time.sleep = lambda seconds: sleep(seconds / 10)
sys.argv = ["make_data.py", "--live"]
runpy.run_path("make_data.py", run_name="__main__")
"""
"""`python make_data.py --live`, in 3 seconds instead of 30."""


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S)
def test_a_blocked_pump_raises_the_alarm(tmp_path: Path) -> None:
    here = made("alarms", tmp_path)
    python(here, "-m", "hierfl", "init", "pumps", "--data", "data", "--task", "reconstruction")
    run(here / "pumps", "../run", "runtime=memory")
    metric_values = evaluate(here, "run", "--name", "pump-2", "--data", "check.csv")
    assert metric_values["recall"] > 0.95
    assert metric_values["false_alarms"] < 0.03
    with started("predict", "run", "live.csv", "--name", "pump-2", "--follow", cwd=here) as process:
        answers = csv.DictReader(process.stdout)
        normal = [*islice(answers, 5)]  # the rows that the file begins with
        python(here, "-c", FAST_LOGGER)
        normal += islice(answers, 30)
        blocked = [*islice(answers, 30)]
        process.send_signal(signal.SIGINT)
        assert "warning" not in process.communicate(timeout=LIMIT_S)[1]
    assert sum(int(row["alarm"]) for row in normal) <= 2
    assert [(row["alarm"], row["column"]) for row in blocked] == [("1", "flow")] * 30


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S)
def test_each_new_row_of_a_greenhouse_gets_a_forecast(tmp_path: Path) -> None:
    here = made("forecast", tmp_path)
    options = ["--data", "data", "--forecast", "temperature", "--horizon", "3h"]
    python(here, "-m", "hierfl", "init", "greenhouses", *options)
    run(here / "greenhouses", "../run", "runtime=memory")
    readings = np.array([float(row["temperature"] or "nan") for row in rows(here / "new.csv")])
    with started("predict", "run", "new.csv", "--follow", cwd=here) as process:
        answers = csv.DictReader(process.stdout)
        forecasts = np.array([float(row["prediction"] or "nan") for row in islice(answers, 48)])
        with (here / "new.csv").open("a", encoding="utf-8") as file:
            file.write("2026-06-03 00:00:00,14.0,0\n")
        latest = next(answers)
    assert latest["forecast_time"] == "2026-06-03 03:00:00"
    assert 11 < float(latest["prediction"]) < 15  # at night, the house cools towards 12 degrees
    assert np.isnan(forecasts).tolist() == [True] * 31 + [False] * 17
    errors = np.stack([forecasts, readings])[:, 31:-3] - readings[34:]
    model_error, last_value_error = np.nanmean(abs(errors), 1)
    assert model_error < last_value_error / 2


@pytest.mark.slow
def test_sensors_find_anomalies(tmp_path: Path) -> None:
    here = made("sensors", tmp_path)
    run(here, "runs/sensors", "runtime=memory", "algorithm.rounds=30")
    metric_values = evaluate(here, "runs/sensors", "--data", "new.csv", "--out", "scores.csv")
    assert metric_values["mse"] < 0.3
    assert len(rows(here / "scores.csv")) == 6 * 4 * 144
    said = python(here, "anomalies.py", "scores.csv")
    assert float(said.split()[-1]) > 0.85


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S)
def test_the_sensors_learn_again_with_the_rows_of_each_day(tmp_path: Path) -> None:
    here = made("sensors", tmp_path)
    said = python(here, "ten_days.py", "--days=3", "--set=algorithm.rounds=5")
    assert [line.split(":")[0] for line in said.splitlines()] == ["day 1", "day 2", "day 3"]
    assert float(said.split()[-1]) > 0.6
    assert (here / "ten-days.png").read_bytes().startswith(b"\x89PNG")
    facts = [load_model(here / "runs/ten-days" / day).facts for day in "123"]
    # Of 864 rows a day, the held-out blocks and the gaps beside them are not trained on.
    assert [device_facts.examples for device_facts in facts] == [666, 1332, 1728], (
        "the data and the split are seeded"
    )


@pytest.mark.slow
def test_regression_beats_the_last_hour(tmp_path: Path) -> None:
    here = made("regression", tmp_path)
    run(here, "runs/energy", "runtime=memory", "algorithm.rounds=20")
    metric_values = evaluate(here, "runs/energy", "--data", "data/house-4", "--out", "scores.csv")
    assert metric_values["absolute_error"] < 0.9 * metric_values["persistence"]
    windows = len(rows(here / "data/house-4/meter.csv")) - 24  # of a day and the hour after it
    assert len(rows(here / "scores.csv")) == windows - windows * 9 // 10  # its test set


@pytest.mark.slow
def test_the_text_example_learns_python_code(tmp_path: Path) -> None:
    here = made("text", tmp_path)
    run(here, "runs/text", "runtime=memory", "algorithm.rounds=12")
    assert evaluate(here, "runs/text", "--data", "data/json")["perplexity"] < 25


@pytest.mark.slow
@pytest.mark.timeout(3 * LIMIT_S)
@pytest.mark.skipif(find_spec("peft") is None, reason="pip install transformers peft")
def test_a_pretrained_model_is_fine_tuned(tmp_path: Path) -> None:
    here = made("finetune", tmp_path, data="text")
    # Each device loads the model and computes its own steps, so two take half the time of four.
    edges = "edges=[{name: north, devices: [asyncio]}, {name: south, devices: [logging]}]"
    run(here, "runs/finetune", edges, "algorithm.rounds=2", "evaluate.every=2")
    assert evaluate(here, "runs/finetune", "--data", "data/json")["perplexity"] < 25
    save = 'import hierfl; hierfl.load_run("runs/finetune").model().save_pretrained("adapter")'
    python(here, "-c", save)
    assert (here / "adapter" / "adapter_model.safetensors").stat().st_size < 10**6


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S)
@pytest.mark.parametrize(
    ("package", "sets"),
    [
        ("timm", ["model=resnet:build", "algorithm.edge_steps=5"]),
        ("peft", ["task=texts:MiniLM", "data.validation=0.02"]),
        ("peft", ["task=texts:Adapters", "data.validation=0.02"]),
        ("torch", ["task=unet:Garments", "data.dataset=fashion-mnist"]),
        ("torch", ["task=vae:VAE", "data.dataset=fashion-mnist"]),
    ],
)
def test_models_of_others_are_trained(package: str, sets: list[str], tmp_path: Path) -> None:
    if find_spec(package) is None:
        pytest.skip("pip install timm transformers peft")
    here = tmp_path / "models"
    shutil.copytree(EXAMPLES / "models", here, ignore=shutil.ignore_patterns("__pycache__"))
    short = "algorithm.rounds=2", "algorithm.edge_steps=2", "evaluate.every=1"
    run(here, "out", *short, *sets)
    first, last = metrics(here / "out")
    assert last["loss"] < first["loss"]


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
@pytest.mark.skipif(find_spec("timm") is None, reason="needs the extra pretrained")
def test_the_photos_example_learns_and_predicts(tmp_path: Path) -> None:
    here = made("photos", tmp_path)
    run(here, "runs/photos")
    done = hierfl("predict", "runs/photos", "data/new.jpg", cwd=here, timeout=LIMIT_S)
    assert ",banana," in done.stdout, done.stderr
    assert metrics(here / "runs" / "photos")[-1]["accuracy"] > 0.9


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
@pytest.mark.parametrize(
    ("name", "new", "expected"),
    [("activity", "new.csv", "walking"), ("sounds", "new.wav", "doorbell")],
)
def test_recordings_and_sounds_go_from_files_to_a_prediction(
    tmp_path: Path, name: str, new: str, expected: str
) -> None:
    here = made(name, tmp_path)
    done = hierfl("init", "project", "--data", "data", cwd=here, timeout=LIMIT_S)
    assert done.returncode == 0, done.stderr
    assert "to decide" not in done.stdout
    run(here / "project", "../runs/first")
    assert metrics(here / "runs" / "first")[-1]["accuracy"] > 0.9
    done = hierfl("predict", "runs/first", new, cwd=here, timeout=LIMIT_S)
    assert {row["class"] for row in csv.DictReader(done.stdout.splitlines())} - {""} == {expected}
