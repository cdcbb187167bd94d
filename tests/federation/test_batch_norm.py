"""After a fifth of a run, BatchNorm trains with the statistics that the common model has."""

from __future__ import annotations

import json

import pytest
import torch
from torch import nn

import hierfl
from hierfl.deploy.replay.main import replay_run
from hierfl.errors import ConfigError
from tests.federation.memory_runs import run


def make_bands(classes, seed):
    """Return points whose class is their place on a line, which a minibatch's mean hides."""
    targets = torch.tensor(classes).repeat(60)
    noise = torch.randn(len(targets), 3, generator=torch.Generator().manual_seed(seed))
    return targets[:, None] + 0.15 * noise, targets


def load_bands(name, role):
    if role == "cloud":
        return hierfl.Data(None, make_bands([0, 1, 2, 3], 0))
    return hierfl.Data(make_bands([0, 1], 1) if name == "low" else make_bands([2, 3], 2))


def build(momentum=0.1):
    return nn.Sequential(
        nn.Linear(3, 12), nn.BatchNorm1d(12, momentum=momentum), nn.ReLU(), nn.Linear(12, 4)
    )


def build_slow():
    return build(0.05)


BANDS = (
    f"model={__name__}:build",
    f"data={{dataset: '{__name__}:load_bands', partition: {{kind: own}}}}",
    "algorithm={rounds: 10, edge_steps: 30, batch_size: 32}",
    "edges=[{name: east, devices: [low, high]}]",
)


def count_gathered_batches(folder, name=None):
    return int(hierfl.load_model(folder, name=name).model()[1].num_batches_tracked)


def test_devices_with_other_classes_learn_what_pooled_data_teach(tmp_path):
    fixed = run(tmp_path / "fixed", *BANDS)
    plain = run(tmp_path / "plain", *BANDS, "algorithm.fix_batch_norm=false")
    # The classes are over ten standard deviations apart.
    assert fixed.summary["accuracy"] > 0.97
    assert plain.summary["accuracy"] < 0.8
    assert count_gathered_batches(tmp_path / "fixed") == 2 * 30
    assert count_gathered_batches(tmp_path / "plain") == 10 * 30


@pytest.mark.parametrize(
    ("sets", "batches"),
    [
        (["algorithm.edge_steps=10"], 50),
        (["algorithm.edge_steps=15", f"model={__name__}:build_slow"], 105),
        (["algorithm.edge_steps=4"], 40),
        (["algorithm.edge_steps=10", "edges=[{name: east, devices: [low]}]"], 100),
        (["algorithm={name: hier-fedavg, rounds: 10, edge_steps: 6, lr: 0.01}"], 60),
    ],
    ids=["unsettled", "slow statistics", "short run", "single device", "local steps"],
)
def test_statistics_are_fixed_once_they_have_settled(tmp_path, sets, batches):
    run(tmp_path, *BANDS, *sets)
    assert count_gathered_batches(tmp_path) == batches


def test_a_personal_layer_keeps_learning_its_statistics(tmp_path):
    sets = ["algorithm.edge_steps=10", "personal=['1.*']", "data.validation=0.2"]
    run(tmp_path, *BANDS, *sets)
    assert count_gathered_batches(tmp_path, "low") > 90


def test_a_run_is_replayed_unless_its_fifth_has_moved(tmp_path, capsys):
    result = run(tmp_path, *BANDS, "algorithm.edge_steps=10", "algorithm.schedule=constant")
    replay_run(result.config, tmp_path)
    assert "the same bits as in the run" in capsys.readouterr().out
    (tmp_path / "summary-5.json").write_text(json.dumps(dict(result.summary)))
    with pytest.raises(ConfigError, match="changed the round from which BatchNorm"):
        replay_run(result.config, tmp_path)
