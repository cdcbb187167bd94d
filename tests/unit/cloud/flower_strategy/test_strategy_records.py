"""A strategy sees the flat vectors as PyTorch's `state_dict`, and its missed metrics are noted."""

import pickle

import numpy as np
import pytest
from flwr.app import Array, MetricRecord
from torch import nn

from hierfl.cloud.flower_strategy.records import ModelRecords, WatchedMetrics, is_close
from hierfl.errors import ConfigError
from hierfl.learning.models.flat_model import FlatModel


@pytest.fixture
def model():
    """A model with statistics, a tied weight and a frozen bias."""
    module = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Linear(2, 2))
    module[2].weight = module[0].weight
    module[2].bias.requires_grad = False
    return FlatModel(module)


@pytest.fixture
def record(model):
    return ModelRecords(model).make_record(model.weights, model.buffers())


def test_the_record_is_the_state_dict_in_float32(model, record):
    expected = {name: tensor.float() for name, tensor in model.module.state_dict().items()}
    assert [*record] == [*expected]
    for name, tensor in expected.items():
        np.testing.assert_array_equal(record[name].numpy(), tensor.numpy(), strict=True)


def test_other_vectors_come_back_without_a_warning(model):
    records = ModelRecords(model)
    vectors = [np.arange(layout.d, dtype="f4") for layout in (model.layout, model.buffer_layout)]
    record = records.make_record(*vectors)
    assert record["2.weight"].numpy().tolist() == [[0, 1], [2, 3]]
    np.testing.assert_equal(records.read_record(record), vectors)
    assert not [*records.describe_problems(record, vectors[1])]


@pytest.mark.parametrize(
    ("name", "values", "problem"),
    [
        ("0.bias", None, r"no array 0.bias of the shape \[2\]"),
        ("1.running_mean", [1.0], r"no array 1.running_mean of the shape \[2\]"),
        ("0.bias", [0, np.inf], "0.bias that are not finite"),
    ],
)
def test_a_wrong_tensor_is_refused_by_name(model, record, name, values, problem):
    del record[name]
    if values:
        record[name] = Array(np.array(values))
    with pytest.raises(ConfigError, match=problem):
        ModelRecords(model).read_record(record)


@pytest.mark.parametrize(
    ("name", "shape", "expected"),
    [
        ("2.weight", (2, 2), "2.weight have no effect"),
        ("2.bias", 2, "2.bias have no effect"),
        ("extra", 2, "extra have no effect"),
        ("1.running_var", 2, "running_var negative"),
    ],
)
def test_useless_or_harmful_values_cause_a_warning(model, record, name, shape, expected):
    record[name] = Array(np.full(shape, -9.0))
    records = ModelRecords(model)
    weights, buffers = records.read_record(record)
    np.testing.assert_array_equal(weights, model.weights)
    [warning] = records.describe_problems(record, buffers)
    assert expected in warning


def test_each_way_to_miss_a_metric_is_noted():
    missed = set()
    metrics = WatchedMetrics({"loss": 0.5}, missed)
    assert metrics["loss"] == 0.5
    assert metrics.get("a", 7) == 7
    assert "b" not in metrics.copy()
    with pytest.raises(KeyError):
        metrics["c"]
    assert missed == {"a", "b", "c"}


def test_metrics_are_stored_as_flowers_own():
    copy = pickle.loads(pickle.dumps(WatchedMetrics({"loss": 0.5})))
    assert (type(copy), dict(copy)) == (MetricRecord, {"loss": 0.5})


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [([1], [1.001], True), ([1], [1.1], False), ([1], [1, 1], False), ([np.nan], [np.nan], True)],
)
def test_close_arrays_have_one_shape_and_nearly_equal_values(first, second, expected):
    assert is_close(Array(np.float32(first)), Array(np.float32(second)), 0.01) == expected
