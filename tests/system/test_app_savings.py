"""The baseline of an app's printed saving, against a real run of the app without the options."""

from __future__ import annotations

import re

import pytest

from hierfl.units import format_bytes
from tests.support.apps.flower_apps import write_app
from tests.support.nodes.failover_site import WAIT_S
from tests.support.nodes.harness import hierfl, metrics, summary

pytestmark = [pytest.mark.system, pytest.mark.timeout(2 * WAIT_S)]

APP = """
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client, server = ClientApp(), ServerApp()


def answer(message, arrays):
    content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 8})}
    return Message(RecordDict(content), reply_to=message)


@client.train()
def train(message, context):
    torch.manual_seed(context.node_config["partition-id"])
    net = torch.nn.Linear(64, 64).double()
    net.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    for batch in torch.randn(120, 8, 64).double():
        optimizer.zero_grad()
        (net(batch) - batch).square().mean().backward()
        optimizer.step()
    return answer(message, ArrayRecord(net.state_dict()))


@client.evaluate()
def evaluate(message, context):
    return answer(message, message.content["arrays"])


@server.main()
def main(grid, context):
    first = ArrayRecord(torch.nn.Linear(64, 64).double().state_dict())
    FedAvg(fraction_train=0.7).start(grid, first, num_rounds=4)
"""
"""A model in float64, a sample of the nodes in each round, and evaluations that return arrays."""


@pytest.mark.slow(cases=2)
@pytest.mark.parametrize(
    ("nodes", "options"),
    [
        ("", "--vote --compress"),
        ("--edges=1 --edge-mode=relay", "--one-bit"),
        ("--edges=1 --edge-mode=average", "--vote --compress"),
        ("--edges=1 --edge-mode=strategy", "--edge-rounds=3 --compress"),
    ],
)
def test_the_baseline_is_the_payload_of_the_plain_run(tmp_path, nodes, options):
    write_app(tmp_path / "app", APP, "torch")
    for out, more in (("plain", ""), ("run", options)):
        line = f"flower run app --nodes=3 {nodes} {more} --out={out}"
        done = hierfl(*line.split(), cwd=tmp_path, timeout=WAIT_S)
        assert done.returncode == 0, done.stdout + done.stderr
    plain = summary(tmp_path / "plain")
    run = summary(tmp_path / "run")
    assert plain["plain_bytes"] == plain["bytes"]
    assert run["plain_bytes"] == metrics(tmp_path / "run")[-1]["plain_bytes"] == plain["bytes"]

    full = sum(plain["bytes"].values())
    ratio = full / sum(run["bytes"].values())
    shown = re.search(r"^total .*\(plain: (.*), (.*)x\)", done.stdout, re.M)
    assert shown[1] == format_bytes(full) and float(shown[2]) == pytest.approx(ratio, rel=0.06)
    assert ("no saving" in done.stdout) == (ratio <= 1 / 1.05)
    report = (tmp_path / "run/report.html").read_text()
    assert f"edge rounds: {format_bytes(plain['bytes']['device_up'])}" in report
    assert "seconds per round" in report and "steps per second" not in report
