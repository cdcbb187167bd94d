"""The run folder of a Flower app has its trained model, also after Ctrl-C and `--resume`."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.released.history import unpack_release
from tests.support.apps.flower_apps import OLDER, write_app
from tests.support.nodes.harness import hierfl, started, summary
from tests.support.waiting.events import LIMIT_S, line_with

pytestmark = [pytest.mark.system, pytest.mark.slow(cases=None), pytest.mark.timeout(400)]

MODEL = "out/app-model.safetensors"
RUN = "flower run app --nodes 3 --out out"
RESUME = "flower run --resume --out out"

APP = """
import os, signal, sys
import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client, server = ClientApp(), ServerApp()

@client.train()
def train(message, context):
    assert "torch" not in sys.modules
    with open("trained", "a") as file:
        print(message.content["config"]["server-round"], file=file)
    weights = message.content["arrays"]["fc.weight"].numpy() + np.linspace(0, 1, 5000)
    arrays = ArrayRecord({"fc.weight": Array(weights)})
    content = RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})})
    return Message(content, reply_to=message)

def pause(server_round, arrays):
    if server_round == 3 and os.path.exists("pause"):
        print("pausing", flush=True)
        signal.pause()

@server.main()
def main(grid, context):
    first = ArrayRecord({"fc.weight": Array(np.zeros(5000))})
    result = FedAvg(fraction_evaluate=0).start(grid, first, 5, evaluate_fn=pause)
    np.save("own.npy", result.arrays["fc.weight"].numpy())
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def type_in(line: str, code: int = 0) -> str:
    done = hierfl(*line.split())
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def interrupt(line: str) -> str:
    Path("pause").touch()
    with started(*line.split()) as run:
        line_with(run, "pausing")
        run.send_signal(signal.SIGINT)
        errors = run.communicate(timeout=LIMIT_S)[1]
    Path("pause").unlink()
    return errors


@pytest.mark.cold_start
def test_an_interrupted_run_goes_on_and_keeps_the_apps_result():
    write_app(Path("app"), APP)
    first = f"{RUN} --edges 2 --edge-mode relay --compress --processes 2 --run-config step.size=2"
    assert f"hierfl {RESUME}" in interrupt(first)
    stored = Path("out/config.yaml").read_text()
    assert "--nodes, --run-config" in type_in(f"{RESUME} --nodes 4 --run-config step.size=3", 2)
    assert "app.vote" in type_in(f"{RESUME} --vote", 2)
    assert Path("out/config.yaml").read_text() == stored
    assert f"hierfl {RESUME}" in interrupt(f"{first} --resume")
    assert f"model: {MODEL}\n" in type_in(RESUME)
    assert Path("trained").read_text().split().count("2") == 3
    weights = load_file(Path("out", summary(Path("out"))["model_file"]))["fc.weight"]
    assert np.array_equal(weights, np.load("own.npy"))
    assert np.allclose(weights, np.linspace(0, 5, 5000), atol=0.3)
    assert "is finished" in type_in(RESUME, 2)


def test_the_older_interface_has_a_model_that_no_release_misreads(tmp_path_factory):
    write_app(Path("app"), OLDER)
    type_in(f"{RUN} --edges 2 --one-bit --run-config results='sums'")
    assert load_file(MODEL)["0"] == pytest.approx([3] * 4)
    Path("rows.csv").write_text("a\n1\n")
    former = unpack_release("d77c58e0", tmp_path_factory).python
    environment = {**os.environ, "PYTHONPATH": ""}
    for line in ("predict out rows.csv", "export out -o exported"):
        assert f"Load {MODEL}" in type_in(line, 2)
        command = [former, "-m", "hierfl", *line.split()]
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
        assert done.returncode == 2 and "has format" in done.stderr


def test_a_run_without_a_strategy_says_that_it_has_no_model():
    write_app(Path("app"), APP.partition("    first =")[0] + "    pass")
    assert "no model was kept" in type_in(RUN)
    assert "model_file" not in summary(Path("out"))
    assert not Path(MODEL).exists()
