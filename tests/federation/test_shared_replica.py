"""Devices that share a model and prefetch together end with the bits of independent devices."""

from __future__ import annotations

import pytest

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.deploy.launcher import in_process
from hierfl.learning.training.trainer import DeviceTrainer, DrawnMinibatch
from tests.federation.memory_runs import model, run

LATE = ["speeds={'*': 1s, east-0: 3x}", "quorum.devices=0.6"]
CASES = {
    "late device": [*LATE, "algorithm.name=tally-corrected"],
    "late device, local steps": [*LATE, "algorithm.name=ef-fedavg"],
    "late edge": ["speeds={'*': 1s, west-0: 3x}", "quorum={edges: 0.5, round_timeout: 5}"],
    "sampled": ["algorithm.participation=0.5", "algorithm.name=dc-hier-signsgd"],
    "overlap": ["overlap.rounds=1"],
    "evaluation on devices": ["evaluate.at=devices", "faults.sign_flip=[east-1]"],
    "attacks": ["faults={label_flip: [east-0], random_vote: [west-0]}"],
    "rates": ["algorithm.lr_factors={'*.bias': 3}", "algorithm.tie=zero"],
    "region": [
        "edges=[{name: r, rounds: 2, edges: [{name: a, devices: 2}]}, {name: b, devices: 2}]"
    ],
    **{name: [f"algorithm.name={name}"] for name in BUILT_IN_ALGORITHMS},
}
QUICK = ("late device", "evaluation on devices", "hier-fedavg")


@pytest.mark.some(1)
@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=() if case in QUICK else pytest.mark.slow) for case in CASES]
)
def test_sharing_changes_no_result(tmp_path, monkeypatch, case):
    monkeypatch.setattr(in_process, "count_usable_cores", lambda: 1)
    shared = run(tmp_path / "shared", *CASES[case])
    monkeypatch.setattr(in_process._InProcessNodes, "_shared_model", None)
    monkeypatch.setattr(in_process, "_has_small_minibatches", lambda trainer: False)
    separate = run(tmp_path / "separate", *CASES[case])
    assert model(shared) == model(separate)
    for key in ("train_loss", "loss"):
        assert [line[key] for line in shared.metrics] == [line[key] for line in separate.metrics]


@pytest.mark.medium
def test_each_voter_uses_the_minibatch_that_its_cluster_has_prefetched(tmp_path, monkeypatch):
    calls = []

    def count_calls(owner, name):
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: calls.append(name) or method(*args))

    count_calls(DeviceTrainer, "prefetch_minibatch")
    count_calls(DeviceTrainer, "compute_gradient")
    count_calls(DrawnMinibatch, "resume")
    monkeypatch.setattr(in_process, "count_usable_cores", lambda: 1)
    run(tmp_path, "algorithm.participation=0.6")
    assert calls[:3] == ["prefetch_minibatch", "prefetch_minibatch", "compute_gradient"]
    assert len({calls.count(name) for name in calls}) == 1 and "resume" in calls
