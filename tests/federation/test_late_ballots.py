"""With `quorum.late: count`, a slow device neither sets the pace nor goes unheard."""

from __future__ import annotations

from collections import defaultdict

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import hierfl
from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.ef_lion import EFLion, EFLionRound
from hierfl.clients.device import TrainingDevice
from hierfl.config import load_config
from hierfl.deploy.launcher.simulated_gradients import GradientTimer
from hierfl.deploy.replay.main import replay_run
from hierfl.errors import ConfigError
from hierfl.planning.plan import collect_config_notes, resolve_config
from hierfl.runs.step_record import read_step_record
from tests.federation.memory_runs import model, run
from tests.support.samples import tiny
from tests.support.suite.expected_warnings import allow_warnings

pytestmark = allow_warnings("little say")

SAMPLES = {"a": 30, "b": 20, "c": 40, "d": 10}
ROUNDS = 3
STEPS = 6
WAITING = (
    f"data={{dataset: '{__name__}:load', partition: {{kind: own}}, standardize: none}}",
    f"model={__name__}:build_linear",
    f"algorithm={{name: ef-muon, rounds: {ROUNDS}, edge_steps: {STEPS}}}",
    "edges=[{name: e, devices: [a, b, c, d]}]",
    "speeds={'*': 1s, d: 2.5s}",
)
LATE = (*WAITING, "quorum={devices: 0.6, late: count}")


def load(name):
    (inputs, labels), test = tiny.load()
    if name not in SAMPLES:
        return hierfl.Data(None, test)
    first = 50 * "abcd".index(name)
    rows = slice(first, first + SAMPLES[name])
    return (inputs[rows], labels[rows]), test


def build_linear():
    linear = nn.Linear(16, 2, bias=False)
    nn.init.zeros_(linear.weight)
    return nn.Sequential(nn.Flatten(), linear)


def build_with_slow_batch_norm():
    return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(16, momentum=0.1), nn.Linear(16, 2))


def build_with_batch_norm():
    return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(16, momentum=1), nn.Linear(16, 2))


class AbstainingSignSGD(BUILT_IN_ALGORITHMS["hier-signsgd"]):
    def ballot(self, state, gradient, at):
        if at.node != "d":
            raise hierfl.Abstention
        return super().ballot(state, gradient, at)


def read_records(folder):
    (file,) = folder.rglob("e.steps.jsonl")
    return read_step_record(file)


def check_replay(folder, capsys):
    capsys.readouterr()
    replay_run(load_config(folder / "config.yaml"), folder)
    output = capsys.readouterr().out
    assert "the same bits as in the run" in output
    assert "warning" not in output


def test_the_model_is_that_of_a_plain_loop_with_stale_gradients(tmp_path):
    plain_sgd = "{name: hier-sgd, lr: 0.1, schedule: constant, momentum: 0, batch_size: 64}"
    lengths = [f"algorithm.rounds={ROUNDS}", f"algorithm.edge_steps={STEPS}"]
    run(tmp_path, *LATE, f"algorithm={plain_sgd}", *lengths, "downlink.codec=float32")

    def compute_gradient(weights, name):
        inputs, labels = load(name)[0]
        weights = weights.clone().requires_grad_()
        nn.functional.cross_entropy(inputs.flatten(1) @ weights.T, labels).backward()
        return weights.grad

    models = [torch.zeros(2, 16)]
    held = None
    for step in range(1, ROUNDS * STEPS + 1):
        gradients = {name: compute_gradient(models[-1], name) for name in "abc"}
        if step % 3 == 0:  # d has needed two and a half steps
            held = compute_gradient(models[-3], "d")
        # A round's first ballot arrives in its third step, and makes up for the two before.
        if weight := [0, 0, 2, 2, 1, 1][(step - 1) % STEPS]:
            gradients["d"] = weight * held
        total = sum(SAMPLES[name] * gradient for name, gradient in gradients.items())
        models.append(models[-1] - 0.1 * total / sum(SAMPLES.values()))
    saved = load_file(tmp_path / "model.safetensors")["1.weight"]
    torch.testing.assert_close(saved, models[-1])


def test_a_run_has_the_pace_of_the_fast_devices_and_the_shares_of_all(tmp_path):
    waiting = run(tmp_path / "waiting", *WAITING)
    late = run(tmp_path / "late", *LATE)
    assert waiting.summary["wall_s"] == pytest.approx(2.5 * ROUNDS * STEPS, abs=0.2)
    # The first three of the slow device's ballots are waited for, each for a fifth of a step.
    assert late.summary["wall_s"] == pytest.approx(ROUNDS * STEPS + 3 * 0.2, abs=0.2)
    ballots = {name: share.ballots for name, share in late.device_shares.items()}
    assert ballots == {"a": 18, "b": 18, "c": 18, "d": 6}
    assert late.summary["faults"]["late"] == 0


def test_equal_devices_give_the_model_of_a_run_that_waits(tmp_path):
    equal = "speeds={'*': 1s, d: 1.1s}"
    assert model(run(tmp_path / "a", *LATE, equal)) == model(run(tmp_path / "b", *WAITING, equal))


@pytest.mark.parametrize("name", ["ef-muon", "ef-lion"])
def test_the_edge_adds_each_ballot_that_error_feedback_has_sent_once(tmp_path, monkeypatch, name):
    sent = defaultdict(list)
    added = defaultdict(list)
    make_ballot = EFLion.ballot
    add_ballot = EFLionRound.add

    def note_sent(algorithm, state, gradient, at):
        sent[at.device].append(make_ballot(algorithm, state, gradient, at))
        return sent[at.device][-1]

    def note_added(edge_round, device, ballot):
        added[device].append(ballot)
        add_ballot(edge_round, device, ballot)

    monkeypatch.setattr(EFLion, "ballot", note_sent)
    monkeypatch.setattr(EFLionRound, "add", note_added)
    run(tmp_path, *LATE, "speeds={'*': 1s, d: 4.5s}", f"algorithm.name={name}")
    assert added == sent
    assert len(sent[3]) == 2 * ROUNDS


def test_batch_norm_has_the_statistics_of_a_device_that_is_not_asked_in_the_last_step(tmp_path):
    run(tmp_path, *LATE, f"model={__name__}:build_with_batch_norm")
    inputs = torch.cat([load(name)[0][0] for name in SAMPLES]).flatten(1)
    saved = load_file(tmp_path / "model.safetensors")["1.running_mean"]
    np.testing.assert_allclose(saved, inputs.mean(0), atol=1e-5)


def test_a_slow_device_with_personal_parameters_stays_in_its_rounds(tmp_path):
    result = run(tmp_path, *LATE, f"model={__name__}:build_with_batch_norm", "personal=['1.*']")
    assert result.device_shares["d"].ballots == 2 * ROUNDS


@pytest.mark.parametrize(("stalled_step", "newest_step"), [(19, 19), (18, 17), (16, 13)])
def test_a_sudden_stall_does_not_lose_a_devices_statistics(
    tmp_path, monkeypatch, stalled_step, newest_step
):
    """Device d is on time until one ballot stalls, and counts only in the last step."""
    steps = 20
    vote = TrainingDevice.vote
    get_seconds = GradientTimer.get_seconds
    stalled_devices = []

    def note_stall(device, request):
        if (device.start.node, request.step) == ("d", stalled_step):
            stalled_devices.append(device)
        return vote(device, request)

    def add_stall(timer):
        stall_s = steps - stalled_step - 0.5 if timer._device in stalled_devices else 0
        return get_seconds(timer) + stall_s

    monkeypatch.setattr(TrainingDevice, "vote", note_stall)
    monkeypatch.setattr(GradientTimer, "get_seconds", add_stall)
    sets = [f"model={__name__}:build_with_slow_batch_norm", "speeds={'*': 1s}"]
    result = run(tmp_path, *LATE, *sets, "algorithm.rounds=1", f"algorithm.edge_steps={steps}")
    assert result.device_shares["d"].ballots == stalled_step

    # Each batch is a device's whole data, whose mean the running mean approaches from zero.
    expected = sum(
        load(name)[0][0].flatten(1).sum(0) * (1 - 0.9 ** (newest_step if name == "d" else steps))
        for name in SAMPLES
    ) / sum(SAMPLES.values())
    saved = load_file(tmp_path / "model.safetensors")["1.running_mean"]
    np.testing.assert_allclose(saved, expected, atol=1e-5)


def test_a_device_sends_its_buffers_in_four_of_six_steps(tmp_path):
    sets = [f"model={__name__}:build_with_batch_norm", "algorithm.name=hier-signsgd"]
    sets.append("speeds={'*': 1s}")
    waiting = run(tmp_path / "waiting", *WAITING, *sets)
    late = run(tmp_path / "late", *LATE, *sets)
    buffer_bytes = 4 * sum(buffer.numel() for buffer in build_with_batch_norm().buffers())
    added = late.summary["bytes"]["device_up"] - waiting.summary["bytes"]["device_up"]
    assert added == ROUNDS * len(SAMPLES) * buffer_bytes * len([1, 3, 5])  # besides the last step
    assert model(late) == model(waiting)


def test_a_step_waits_for_a_ballot_if_its_quorum_has_abstained(tmp_path):
    result = run(tmp_path, *LATE, f"algorithm.name={__name__}:AbstainingSignSGD")
    assert result.device_shares["d"].ballots == ROUNDS * STEPS


@pytest.mark.some(2)
@pytest.mark.parametrize(
    "name", sorted(BUILT_IN_ALGORITHMS, key=lambda name: name not in ("ef-muon", "ef-lion"))
)
def test_each_algorithm_counts_late_ballots_and_is_replayed(tmp_path, capsys, name):
    result = run(tmp_path, *LATE, f"algorithm.name={name}")
    assert all(record.late_ballots for record in read_records(tmp_path).values())
    assert result.device_shares["d"].ballots == 2 * ROUNDS
    check_replay(tmp_path, capsys)


@pytest.mark.some(2)
@pytest.mark.parametrize(
    "setting",
    [
        "quorum.step_timeout=1.2",
        "algorithm.round_time=5s",
        "algorithm.edge_steps=1",
        "speeds={'*': 1s, d: 100s}",
        "speeds={a: 0.2s, b: 1s, c: 1.7s, d: 2.9s}",
        "algorithm.participation=0.75",
        "channel={kind: errors, ballot_loss: 0.2}",
        "hosts={one: [a, b]}",
    ],
)
def test_other_features_are_replayed_too(tmp_path, capsys, setting):
    run(tmp_path, *LATE, "speeds={'*': 1s, d: 4.5s}", setting)
    check_replay(tmp_path, capsys)


@pytest.mark.parametrize(
    ("setting", "named"),
    [("quorum.devices=1", "quorum.devices"), ("privacy.kind=secure-sum", "secure-sum")],
)
def test_a_conflict_names_both_keys(setting, named):
    with pytest.raises(ConfigError, match=r"quorum\.late") as refusal:
        load_config(None, [*LATE, setting])
    assert named in str(refusal.value)


@pytest.mark.parametrize(
    ("setting", "remedy"),
    [
        ("quorum.devices=0.9", "lower quorum.devices"),
        ("edges=[{name: e, devices: [c, d]}]", "lower quorum.devices"),
        ("edges.0.min_devices=4", "min_devices"),
        ("algorithm.edge_steps=1", "raise algorithm.edge_steps"),
        ("edges=[{name: e, devices: [a, b, d]}, {name: f, devices: [c]}]", ""),
    ],
)
def test_a_note_says_if_the_key_has_no_effect(setting, remedy):
    notes = collect_config_notes(resolve_config(load_config(None, [*LATE, setting])), 0)
    assert [remedy in note for note in notes if "quorum.late" in note] == ([True] if remedy else [])
