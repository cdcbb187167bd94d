"""The privacy noise of a Flower app is secret although the app seeds NumPy, also after a resume."""

import os

import numpy as np
import pytest

from tests.support.apps.flower_apps import write_app
from tests.support.nodes.harness import hierfl

pytestmark = [pytest.mark.system, pytest.mark.medium]

APP = """
import os
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

client, server = ClientApp(), ServerApp()

def watch(message, context, call_next):
    reply = call_next(message, context)
    with open("local", "a") as file:
        print(reply.content["arrays"]["0"].numpy()[0], file=file)
    return reply

@client.train(mods=[watch, LocalDpMod(1.0, 1.0, 1.0, 0.1)])
def train(message, context):
    np.random.seed(1)
    arrays = ArrayRecord([message.content["arrays"]["0"].numpy() + 0.1])
    content = RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})})
    return Message(content, reply_to=message)

class Constant(FedAvg):
    def aggregate_train(self, *arguments):
        return ArrayRecord([np.zeros(3)]), None

def observe(number, arrays):
    np.random.seed(1)
    np.save(f"model-{number}.npy", arrays["0"].numpy())
    assert number < 3 or not os.path.exists("fault")

@server.main()
def main(grid, context):
    private = DifferentialPrivacyServerSideFixedClipping(Constant(fraction_evaluate=0), 1, 1, 2)
    private.start(grid, ArrayRecord([np.zeros(3)]), 3, evaluate_fn=observe)
"""


def test_saved_rounds_keep_their_noise_and_a_repeated_round_gets_new_noise(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_app(tmp_path / "app", APP)
    (tmp_path / "fault").touch()
    options = ["app", "--nodes=2", "--edges=1", "--set=restart=never"]
    assert hierfl("flower", "run", *options, "--out=run").returncode == 1
    before = [np.load(f"model-{number}.npy") for number in (1, 2, 3)]
    local = (tmp_path / "local").read_text().split()
    assert len({*local}) == len(local) == 6
    os.remove("fault")
    # A power cut may lose the last replies: those of round 3, after its empty evaluations.
    for file in sorted(tmp_path.glob("run/checkpoints/replies/*.replies"))[4:]:
        file.unlink()
    done = hierfl("flower", "run", "--resume", "--out=run")
    assert done.returncode == 0, done.stderr
    after = [np.load(f"model-{number}.npy") for number in (1, 2, 3)]
    assert [*map(np.array_equal, before, after)] == [True, True, False]
    assert len({model[0] for model in before}) == 3
