"""With secure sums, samples count as samples, although no device tells how many it has."""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch import nn

from hierfl.clients.hidden_samples import HiddenSamples
from hierfl.config import load_config
from hierfl.deploy.replay.main import replay_run
from hierfl.edge.cluster import EdgeCluster
from hierfl.link import link_pb2 as pb
from hierfl.planning.plan import resolve_config
from tests.federation.memory_runs import run

DEVICES = {
    "a": (40, 1.0),
    "b": (5, 3.0),
    "c": (8, 2.0),
    "d": (120, -1.0),
    "e": (10, 3.0),
    "f": (6, 2.0),
    "large": (50_000, 1.0),
}
"""Each device's number of samples, and the slope that its targets have."""

RATES = {"ef-muon": 0.01, "ef-signsgd": 0.02, "ef-fedavg": 0.01}
TOLERANCE = 0.1
"""Ten steps of Lion, which its momentum needs to turn; equal devices end far away."""

OWN_DATA = f"data={{dataset: '{__name__}:load', partition: {{kind: own}}, standardize: none}}"
MASKED = (OWN_DATA, "privacy.kind=secure-sum")


@cache
def make_samples(name):
    """Return inputs of the same magnitude at each device, so that local steps do not drift."""
    count, slope = DEVICES.get(name, DEVICES["a"])
    inputs = np.resize([1.0, -1.0], (count, 1))
    return inputs, slope * inputs + 0.1 * np.random.default_rng(count).standard_normal((count, 1))


def load(name):
    inputs, targets = (torch.tensor(part).float() for part in make_samples(name))
    return (inputs, targets), (-inputs[:4], -targets[:4])


class Line(nn.Module):
    """A line through the origin, with a buffer that has the size of the last minibatch."""

    def __init__(self):
        super().__init__()
        self.slope = nn.Parameter(torch.zeros(1))
        self.register_buffer("batch", torch.zeros(1))

    def forward(self, inputs):
        if self.training:
            self.batch.fill_(len(inputs))
        return inputs * self.slope


def build():
    return Line()


def fit_exactly(names):
    inputs, targets = (np.concatenate(part) for part in zip(*map(make_samples, names), strict=True))
    return np.linalg.lstsq(inputs, targets, rcond=None)[0].item()


def list_settings(names):
    east, west = ", ".join(names[:3]), ", ".join(names[3:])
    edges = f"edges=[{{name: east, devices: [{east}]}}, {{name: west, devices: [{west}]}}]"
    return [*MASKED, edges, "task=regression", f"model={__name__}:build", "evaluate.every=1000"]


def train(folder, algorithm, names, *sets):
    settings = f"algorithm={{name: {algorithm}, lr: {RATES[algorithm]}, batch_size: 128}}"
    # With or without masks, Lion needs longer to settle between edges whose data disagree.
    rounds = 60 if algorithm == "ef-muon" else 15
    length = (f"algorithm.rounds={rounds}", "algorithm.edge_steps=12")
    run(folder, *list_settings(names), settings, *length, *sets)
    return {name: array.item() for name, array in load_file(folder / "model.safetensors").items()}


@pytest.mark.slow
@pytest.mark.parametrize("names", [[*"abcdef"], ["large", *"bcdef"]])
@pytest.mark.parametrize("algorithm", RATES)
def test_training_ends_at_the_fit_of_all_samples(tmp_path, algorithm, names):
    model = train(tmp_path, algorithm, names)
    assert model["slope"] == pytest.approx(fit_exactly(names), abs=TOLERANCE)
    counts = np.array([DEVICES[name][0] for name in names])
    assert model["batch"] == pytest.approx(np.average(counts.clip(max=128), weights=counts))


@pytest.mark.medium
@pytest.mark.parametrize(("setting", "limit"), [("weights=equal", 1), ("data.max_examples=10", 10)])
def test_the_topology_can_limit_the_weights(tmp_path, setting, limit):
    weights = [min(DEVICES[name][0], limit) for name in "abcdef"]
    expected = np.average([fit_exactly([name]) for name in "abcdef"], weights=weights)
    model = train(tmp_path, "ef-signsgd", "abcdef", setting)
    assert model["slope"] == pytest.approx(expected, abs=TOLERANCE)


def test_an_edge_gets_only_even_parts_and_a_majority_replays(tmp_path, monkeypatch):
    reported = {}
    end_voting = EdgeCluster._end_voting

    def record_examples(self, voting, examples, opening):
        reported.update(examples)
        end_voting(self, voting, examples, opening)

    monkeypatch.setattr(EdgeCluster, "_end_voting", record_examples)
    sets = [*list_settings("abcdef"), "algorithm.name=hier-signsgd"]
    run(tmp_path, *sets)
    assert reported == {"a": 18, "b": 18, "c": 17, "d": 46, "e": 45, "f": 45}
    assert "even_examples" not in (tmp_path / "model.json").read_text()
    config = load_config(None, ["runtime=memory", "algorithm={rounds: 3, edge_steps: 4}", *sets])
    replay_run(resolve_config(config), tmp_path)


def test_devices_with_noise_are_equal():
    noise = "privacy={kind: secure-sum, epsilon: 8, delta: 1e-5, noise_multiplier: 1}"
    assert resolve_config(load_config(None, [*MASKED, noise])).weights == "equal"


def make_device(name, examples, *sets):
    """Return a device beside east-0 to east-5, whose secure sum has found 600 samples."""
    config = load_config(None, [*MASKED, "edges.0.devices=7", "edges.1.devices=6", *sets])
    return HiddenSamples(config, name, examples, {f"east-{index}": 100 for index in range(6)})


@pytest.mark.parametrize("name", ["east-6", "west-0"])
def test_a_device_that_the_enrolment_has_missed_counts_as_an_average_one(name):
    device = make_device(name, 50_000)
    assert device.compute_reported_examples() == 100
    assert device.compute_ballot_weight(pb.StepRequest(examples=700, devices=7)) == 1


def test_no_device_counts_for_more_than_all_ballots_of_a_step():
    request = pb.StepRequest(examples=600, devices=6)
    assert make_device("east-0", 550).compute_ballot_weight(request) == 5.5
    sampled = make_device("east-0", 550, "algorithm.participation=0.5")
    assert sampled.compute_ballot_weight(request) == 3
    assert sampled.compute_ballot_weight(pb.StepRequest(examples=400, devices=4)) == 2


def test_the_weights_of_buffers_are_added_only_over_the_devices_of_the_enrolment():
    device = make_device("east-0", 550)
    enrolled = [*device.even_examples]
    assert device.compute_buffer_weight("east", enrolled) == 5.5
    for voters in (enrolled[:-1], [*enrolled, "west-0"], [*enrolled[:-1], "east-6"]):
        assert device.compute_buffer_weight("east", voters) == 1
