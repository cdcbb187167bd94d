"""A model with outputs only for the classes that have samples gets these, sorted by name."""

import numpy as np
import pytest
from torch import nn

import hierfl
from hierfl.errors import ConfigError
from tests.support.suite.expected_warnings import RENUMBERED_CLASSES, SAME_DATA, expect_warnings

HERE = "tests.federation.test_seen_classes"
LABELS = ["walk", "jump", "run", "idle"]
SEEN = [0, 2, 3]


def load():
    classes = np.resize(SEEN, 60)
    samples = np.eye(4, dtype="float32")[classes], classes
    return hierfl.Data(samples, samples, labels=LABELS)


def build(width):
    return nn.Linear(4, width)


class OwnLoss(hierfl.Classification):
    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])


def make_topology(width, **data):
    return {
        "runtime": "memory",
        "model": {f"{HERE}:build": {"width": width}},
        "data": {"dataset": f"{HERE}:load", **data},
        "algorithm": {"edge_steps": 10, "rounds": 3, "batch_size": 16, "lr": 0.1},
        "edges": [{"name": "east", "devices": 2}],
    }


@pytest.mark.parametrize("partition", ["iid", "own"])
@pytest.mark.parametrize(
    "keys",
    [
        {},
        pytest.param({"task": f"{HERE}:OwnLoss"}, marks=pytest.mark.medium),
        pytest.param({"runtime": "process"}, marks=pytest.mark.slow(cases=None)),
    ],
)
def test_the_former_numbering_is_used_and_named(tmp_path, partition, keys):
    with expect_warnings(RENUMBERED_CLASSES, *([SAME_DATA] if partition == "own" else [])):
        run, former = (
            hierfl.run(
                make_topology(3, partition={"kind": partition}, class_order=order) | keys,
                out=tmp_path / str(order),
                progress=False,
            )
            for order in (None, "sorted")
        )
    assert run.summary["model_sha256"] == former.summary["model_sha256"]
    assert "0 'idle', 1 'run', 2 'walk', since the model" in " ".join(run.summary["conversions"])
    answers = hierfl.load_model(run.folder).predict(np.eye(4, dtype="float32")[SEEN])
    assert [*answers] == ["walk", "run", "idle"]


def test_a_model_with_all_outputs_keeps_the_loaders_numbers(tmp_path):
    assert [*hierfl.run(make_topology(4), out=tmp_path, progress=False).facts.labels] == LABELS


@pytest.mark.parametrize(("width", "order"), [(2, None), (3, "loader")])
def test_a_model_that_fits_no_allowed_numbering_is_refused(tmp_path, width, order):
    with pytest.raises(ConfigError, match=r"outputs of shape \(2, 4\)"):
        hierfl.run(make_topology(width, class_order=order), out=tmp_path, progress=False)
