"""Devices that change their edge between rounds, in one process."""

from __future__ import annotations

import logging
from copy import deepcopy

import numpy as np
import pytest
import torch
from flwr.app import Context, RecordDict
from safetensors.torch import load_file

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.ef_lion import EFLion
from hierfl.algorithms.hier_signsgd import HierSignSGD
from hierfl.clients.device import TrainingDevice
from hierfl.clients.edge_gate import EdgeGate
from hierfl.config.digest import compute_config_digest
from hierfl.config.reach import EdgeReach
from hierfl.deploy.launcher import in_process
from hierfl.deploy.replay.main import replay_run
from hierfl.edge.cluster import EdgeCluster
from hierfl.errors import ConfigError, HierflError, PayloadError, RunFailed
from hierfl.link import link_pb2 as pb
from hierfl.protocol.messages import Base, make_request_messages
from hierfl.protocol.placement import DevicePlacement
from hierfl.rounds.placer import DevicePlacer
from tests.federation.moving_devices import COMMUTERS, configure, run
from tests.support.nodes.harness import metrics, summary

HERE = "tests.federation.test_moves"

REGION = (
    "edges=[{name: town, edges: [{name: east, devices: [a, b]}, {name: west, devices: [c]}]},"
    " {name: up, devices: [d]}]"
)


def gather_at_east(*, round, edges, **others):
    return "east" if round in (2, 3) else edges[0]


def send_a_west(*, device, round, edges, **others):
    return "west" if (device, round) == ("a", 2) else edges[0]


def take_c_east_in_round_12(*, device, round, edges, **others):
    return "east" if device == "c" and round >= 12 else edges[0]


def leave_the_map(**arguments):
    return "moon"


@pytest.mark.medium
def test_with_one_step_of_sgd_a_round_is_the_same_wherever_the_devices_are(tmp_path):
    """The mean of the edges' means is the mean over all devices, if weights follow the samples."""
    sgd = ["algorithm.name=hier-sgd", "algorithm.edge_steps=1", "algorithm.lr=0.5"]
    sgd += ["downlink.codec=float32", "uplink.codec=float32"]
    sgd += ["data.partition={kind: dirichlet, alpha: 2}"]
    moved, stayed = (
        load_file(run(tmp_path / name, *sgd, *sets) / "model.safetensors")
        for name, sets in (("moved", [COMMUTERS]), ("stayed", []))
    )
    assert sum("away" in line for line in metrics(tmp_path / "moved")) >= 4
    torch.testing.assert_close(moved, stayed, rtol=0, atol=1e-5)


@pytest.mark.medium
@pytest.mark.parametrize("algorithm", BUILT_IN_ALGORITHMS)
def test_each_device_votes_at_one_edge_and_edges_may_be_empty(algorithm, tmp_path):
    out = run(tmp_path / "run", f"algorithm.name={algorithm}", f"mobility={HERE}:gather_at_east")
    lines = metrics(out)
    at_home = {"east": 2, "west": 1, "up": 1}
    assert [line["quorum"] for line in lines] == [at_home, *[{"east": 4}] * 2, *[at_home] * 3]
    assert [line.get("away") for line in lines[:2]] == [None, {"c": "east", "d": "east"}]
    assert summary(out)["missed_rounds"] == {"west": 2, "up": 2}
    assert summary(out)["faults"]["lost"] == 0


@pytest.mark.medium
def test_the_bytes_of_absent_edges_stay_in_the_totals(tmp_path):
    """Each of the 4 devices sends 2 ballots of one size in every round, at whichever edge."""
    out = run(tmp_path / "run", f"mobility={HERE}:gather_at_east")
    sent = [line["bytes"]["device_up"] for line in metrics(out)]
    assert sent == [sent[0] * rounds for rounds in range(1, 7)]


@pytest.mark.medium
def test_without_a_fault_failover_changes_no_bit(tmp_path):
    plain = run(tmp_path / "plain", "algorithm.name=ef-muon", REGION)
    guarded = run(tmp_path / "guarded", "algorithm.name=ef-muon", REGION, "failover={}")
    assert summary(plain)["model_sha256"] == summary(guarded)["model_sha256"]


def test_the_global_control_variate_stays_the_mean_of_the_edges(tmp_path, monkeypatch):
    """Otherwise the drift corrections would not cancel, and push the model aside for ever."""
    variates = []
    errors = []
    edge_round = EFLion.edge_round
    change = EFLion.change

    def note_edge_state(self, state, examples):
        variates.append(state)
        return edge_round(self, state, examples)

    def compare_with_cloud(self, state, reports, at):
        result = change(self, state, reports, at)
        edges = variates[-len(reports) :]
        mean = sum(report.weight * edge["own"] for report, edge in zip(reports, edges, strict=True))
        errors.append(np.abs(state["mean"] - mean).max())
        return result

    monkeypatch.setattr(EFLion, "edge_round", note_edge_state)
    monkeypatch.setattr(EFLion, "change", compare_with_cloud)
    run(tmp_path / "run", "algorithm.name=ef-muon", f"mobility={HERE}:gather_at_east")
    assert len(errors) == 6
    assert max(errors) < 1e-6


@pytest.mark.medium
def test_sampling_draws_from_the_devices_that_are_at_the_edge(tmp_path):
    out = run(tmp_path / "run", "algorithm.participation=0.5", f"mobility={HERE}:gather_at_east")
    assert metrics(out)[1]["quorum"] == {"east": 2}


@pytest.mark.medium
def test_an_edge_in_an_old_round_cannot_take_a_device_back(tmp_path, monkeypatch):
    gates = {}

    def keep_gate(device, edge, vote):
        gates[device.start.node, edge] = EdgeGate(device, edge, vote)
        return gates[device.start.node, edge]

    monkeypatch.setattr(in_process, "EdgeGate", keep_gate)
    run(tmp_path / "run", f"mobility={HERE}:gather_at_east")
    stale = gates["c", "east"]
    base = Base(1, placement=DevicePlacement(3, {"c": "east"}).to_text())
    (message,) = make_request_messages({1: base}, 3)
    reply = stale.app(message, Context(1, 1, {}, RecordDict(), {}))
    assert reply.content["Absent"]["reason"] == "it is at west"
    assert stale.vote(pb.StepRequest(round=3, step=1)) == pb.OutOfSync()


@pytest.mark.some(1)
@pytest.mark.parametrize(("kind", "node"), [(TrainingDevice, "c"), (EdgeCluster, "east")])
def test_a_restart_just_as_devices_move_is_logged_and_counted(
    kind, node, tmp_path, monkeypatch, caplog
):
    apply_base = kind.apply_base
    checkpoints = []

    def restart_before_round_2(self, round_, base):
        if self.start.node == node and round_ == 2:
            self._restore_checkpoint(checkpoints[0])
        return apply_base(self, round_, base)

    def keep_checkpoint(self, checkpoint):
        if self.start.node == node:
            checkpoints.append(deepcopy(checkpoint))

    monkeypatch.setattr(kind, "apply_base", restart_before_round_2)
    monkeypatch.setattr(kind, "_write_checkpoint", keep_checkpoint)
    with caplog.at_level(logging.WARNING):
        out = run(tmp_path / "run", "algorithm.rounds=2", f"mobility={HERE}:gather_at_east")
    assert f"{node} has lost its momentum and residuals of round 1" in caplog.text
    assert summary(out)["faults"]["lost"] == 1


def test_a_region_sends_the_final_model_again_if_it_has_just_lost_an_edge(tmp_path, monkeypatch):
    asked = []

    def lose_an_edge_once(placer):
        asked.append((placer._parent, placer._round))
        return len(asked) == 1

    monkeypatch.setattr(DevicePlacer, "has_lost_member", lose_an_edge_once)
    monkeypatch.setattr(in_process, "count_usable_cores", lambda: 1)
    run(tmp_path / "run", REGION, "failover={}", "algorithm.rounds=1")
    assert asked == [("town", 2), ("town", 2), ("cloud", 2)]


@pytest.mark.medium
def test_a_simulated_round_whose_report_is_late_is_undone(tmp_path, monkeypatch, capsys):
    """As in processes: the slow device `c` starts each round with no momentum, until one counts."""
    has_momentum = {}
    ballot = HierSignSGD.ballot

    def note_momentum(self, state, gradient, at):
        if at.step == 1:
            has_momentum[at.node, at.round] = bool(state["momentum"].any())
        return ballot(self, state, gradient, at)

    monkeypatch.setattr(HierSignSGD, "ballot", note_momentum)
    keys = ["quorum.edges=0.6", "speeds={'*': 100ms, c: 500ms}", "algorithm.rounds=16"]
    keys += ["algorithm.name=hier-signsgd", f"mobility={HERE}:take_c_east_in_round_12"]
    out = run(tmp_path / "run", *keys)
    assert all("c" in line["absent"] for line in metrics(out)[:11])
    rounds = [round_ for node, round_ in has_momentum if node == "c" and round_ <= 12]
    assert len(rounds) > 1 and not any(has_momentum["c", round_] for round_ in rounds)
    assert has_momentum["d", 2]
    replay_run(configure(*keys), out)
    assert "the same bits" in capsys.readouterr().out


@pytest.mark.medium
def test_an_edge_with_fewer_devices_than_its_minimum_sits_the_round_out(tmp_path):
    keys = ["failover={}", f"mobility={HERE}:send_a_west", "algorithm.rounds=3"]
    out = run(tmp_path / "run", *keys, "edges.0.min_devices=2", "cloud.min_edges=2")
    at_home = {"east": 2, "west": 1, "up": 1}
    assert [line["quorum"] for line in metrics(out)] == [at_home, {"west": 2, "up": 1}, at_home]
    assert summary(out)["missed_rounds"] == {"east": 1, "b": 1}


def test_a_run_with_fewer_edges_than_its_minimum_fails(tmp_path):
    keys = ["failover={}", f"mobility={HERE}:gather_at_east", "quorum.round_timeout=0.1"]
    with pytest.raises(RunFailed, match=r"round 2 was not possible .* only 1 of 2 needed"):
        run(tmp_path / "run", *keys, "cloud.min_edges=2")


def test_reach_orders_the_edges_of_a_device_and_limits_the_guests_of_an_edge():
    reach = EdgeReach(configure("failover={after: 10}", "allowed_edges={a: [up, east]}"))
    assert reach.list_edges("a") == ("east", "up")
    assert reach.list_edges("c") == ("west", "up", "east")
    assert reach.list_guests("west") == ("b", "d")
    assert EdgeReach(configure("allowed_edges={a: [up, east]}")).list_guests("up") == ()
    assert EdgeReach(configure("failover={}", REGION)).list_edges("d") == ("up",)


def test_nodes_must_agree_on_failover_and_reach_but_not_on_the_seconds():
    def digest(*sets):
        return compute_config_digest(configure(*sets)).hex

    assert digest("failover={after: 1}") == digest("failover={after: 2}") != digest()
    assert digest("failover={}", "allowed_edges={a: [east]}") != digest("failover={}")
    assert digest("allowed_edges={a: [east]}") == digest()


class Learning(HierSignSGD):
    def learn(self, state, own, change, at):
        state["drift"] = change - own


@pytest.mark.parametrize(
    ("sets", "words"),
    [
        (["overlap.rounds=1"], "overlap.rounds"),
        ([REGION, "allowed_edges={a: [east, up]}"], "only the edges of one parent"),
        ([f"algorithm.name={HERE}:Learning"], "renew_device_state"),
        (["failover=null", COMMUTERS, "cloud.min_edges=1"], "needs failover"),
    ],
)
def test_what_cannot_follow_moving_devices_is_refused_by_name(sets, words):
    with pytest.raises(ConfigError) as refusal:
        configure("failover={}", *sets)
    assert words in f"{refusal.value} {refusal.value.hint}"


def test_a_plan_that_names_a_forbidden_edge_ends_the_run(tmp_path):
    with pytest.raises(HierflError, match="returned 'moon' for a in round 1"):
        run(tmp_path / "run", f"mobility={HERE}:leave_the_map")


@pytest.mark.parametrize("text", ["[]", "{", '{"serial": -1}', '{"away": {"a": 1}}'])
def test_a_malformed_placement_is_a_payload_error(text):
    with pytest.raises(PayloadError):
        DevicePlacement.from_text(text)
