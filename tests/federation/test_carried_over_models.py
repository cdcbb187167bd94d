"""A run that starts from a model begins with its predictions, and judges it with its scaling."""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch import nn

from hierfl import Data, load_model
from hierfl.cloud.views.state import RunState
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.errors import ConfigError
from hierfl.learning.training.tasks import Classification
from hierfl.planning.plan import resolve_config
from hierfl.runs.repeated import NextRun

STILL = ("algorithm.lr=1e-30", "algorithm.edge_steps=1")
OWN = "data.partition={kind: own}"
SHARED = "data.partition={kind: iid}"
SQUASHED = f"model={__name__}:Squashed"
REGRESSION = ("task=regression", "data.dataset.csv.target=y", "data.dataset.csv.features=[t, h]")


class Squashed(nn.Module):
    """A network whose first operation is not linear, so that no scale can be merged into it."""

    def __init__(self, shape, classes):
        super().__init__()
        self.layer = nn.Linear(shape[0], classes)

    def forward(self, inputs):
        return self.layer(inputs.tanh())


class Recurrent(nn.Module):
    def __init__(self, shape, classes):
        super().__init__()
        self.memory = nn.GRU(shape[1], 4, batch_first=True, bidirectional=True)
        self.head = nn.Linear(8, classes)

    def forward(self, inputs):
        return self.head(self.memory(inputs)[0][:, -1])


def make_table(seed, shift=0.0, spread=1.0, rooms=("hall", "loft"), kinds=("dry", "wet")):
    rng = np.random.default_rng(seed)
    t = (20 + shift + 4 * spread * rng.normal(size=60)).round(2)
    h = (60 + 10 * rng.normal(size=60)).round(2)
    ranks = t.argsort().argsort()
    return {
        "t": t,
        "h": h,
        "age": rng.normal(size=60).round(2),
        "room": rng.choice(rooms, 60),
        "kind": np.array(kinds)[ranks * len(kinds) // 60],
        "y": (3 * t + h / 10).round(2),
        "z": (h - t).round(2),
    }


def write_table(folder, table):
    folder.mkdir(parents=True, exist_ok=True)
    rows = [table, *zip(*table.values(), strict=True)]
    (folder / "rows.csv").write_text("".join(",".join(map(str, row)) + "\n" for row in rows))


def configure(root, *sets):
    base = [
        "runtime=memory",
        "model={mlp: {hidden: [8]}}",
        "edges=[{name: e, devices: [a]}]",
        "downlink.codec=float32",
        "algorithm={rounds: 1, edge_steps: 15, lr: 0.02, schedule: constant}",
        "data.dataset={csv: {target: kind, features: [t, h, room]}}",
        f"data.root='{root}'",
    ]
    return resolve_config(load_config(None, [*base, *sets]))


def train(folder, table, *sets):
    """Run on one table, which all nodes have, and return the run folder."""
    write_table(folder / "data", table)
    config = configure(folder / "data", *sets)
    (folder / "run").mkdir()
    run_in_memory(config, folder / "run", RunState(config))
    return folder / "run"


def run_next(folder, *sets):
    root = folder / "data" / ("" if SHARED in sets else "{name}")
    config = configure(root, OWN, "repeat={every: 1s}", *sets)
    following = NextRun.from_config(config, folder / "runs")
    following.folder.mkdir(parents=True)
    run_in_memory(following.config, following.folder, RunState(following.config))
    return following.folder


def check_warning(run, caplog, text):
    """Check that a warning was logged once, and is once in the summary."""
    listed = json.loads((run / "summary.json").read_text())["warnings"]
    assert caplog.text.count(text) == "".join(listed).count(text) == 1


def apply_by_hand(run, table):
    """Return the outputs of a stored `mlp` or `Squashed`, computed with NumPy from its files."""
    learnt = json.loads((run / "model.json").read_text())["learnt_from"]
    weights = load_file(run / "model.safetensors")
    columns = []
    for name in learnt["columns"]:
        source, _, word = name.partition("=")
        columns.append(table[source] == word if word else table[source])
    inputs = (np.stack(columns, 1) - learnt["inputs"]["mean"]) / learnt["inputs"]["deviation"]
    if "layer.weight" in weights:
        outputs = np.tanh(inputs) @ weights["layer.weight"].T + weights["layer.bias"]
    else:
        hidden = np.maximum(inputs @ weights["1.weight"].T + weights["1.bias"], 0)
        outputs = hidden @ weights["3.weight"].T + weights["3.bias"]
    if "targets" in learnt:
        return outputs * learnt["targets"]["deviation"] + learnt["targets"]["mean"]
    return np.array(learnt["labels"])[outputs.argmax(1)]


@pytest.mark.medium
@pytest.mark.parametrize("partition", [OWN, SHARED])
def test_new_columns_words_classes_and_scales_keep_the_predictions(tmp_path, partition):
    first = train(tmp_path / "1", make_table(1), partition)
    table = make_table(2, 3, 2, rooms=("attic", "hall"), kinds=("damp", "dry", "wet"))
    features = "data.dataset.csv.features=[room, age, h, t]"
    second = train(tmp_path / "2", table, partition, features, f"start_from={first}", *STILL)
    expected = apply_by_hand(first, table)
    assert set(expected) == {"dry", "wet"}
    assert list(load_model(second).predict(table)) == list(expected)


@pytest.mark.medium
def test_targets_are_matched_by_name_and_keep_their_unit(tmp_path):
    first = train(tmp_path / "1", make_table(1), *REGRESSION, "data.dataset.csv.target=[y, z]")
    table = make_table(2, 30, 5)
    swapped = "data.dataset.csv.target=[z, y]"
    second = train(tmp_path / "2", table, *REGRESSION, swapped, f"start_from={first}", *STILL)
    expected = apply_by_hand(first, table)[:, ::-1]
    np.testing.assert_allclose(load_model(second).predict(table), expected, atol=1e-3)


@pytest.mark.some(1)
@pytest.mark.parametrize(("model", "window"), [("mlp", 5), (f"{__name__}:Recurrent", 3)])
def test_windows_keep_their_forecasts(tmp_path, model, window):
    sets = (*REGRESSION, f"model={model}")
    first = train(tmp_path / "1", make_table(1), *sets, "data.window=3")
    table = make_table(2, 10, 3)
    changes = ("data.dataset.csv.features=[h, age, t]", f"data.window={window}")
    second = train(tmp_path / "2", table, *sets, *changes, f"start_from={first}", *STILL)
    before, after = (load_model(run).predict(table)[window:] for run in (first, second))
    np.testing.assert_allclose(after.astype(float), before.astype(float), atol=1e-3)


@pytest.mark.medium
def test_an_autoencoder_reconstructs_the_same_values(tmp_path):
    sets = ("task=reconstruction", "model=autoencoder", "data.dataset={csv: {features: [t, h]}}")
    first = train(tmp_path / "1", make_table(1), *sets)
    second = train(tmp_path / "2", make_table(2, 10, 3), *sets, f"start_from={first}", *STILL)
    rows = torch.tensor([[18.0, 55.0], [31.0, 70.0]])
    before, after = (
        saved.model(standardizes=True)(rows) * saved.standard.std + saved.standard.mean
        for saved in map(load_model, (first, second))
    )
    torch.testing.assert_close(after, before, atol=1e-3, rtol=0)


def test_a_model_that_does_not_fit_is_refused_unless_taken_by_position(tmp_path):
    first = train(tmp_path / "1", make_table(1), *REGRESSION)
    others = (*REGRESSION, "data.dataset.csv.features=[age, z]", f"start_from={first}", *STILL)
    with pytest.raises(ConfigError, match="it has the columns t, h, and the data have age, z"):
        train(tmp_path / "2", make_table(2), *others)
    third = train(tmp_path / "3", make_table(2), *others, "start_matching=position")
    for name, tensor in load_file(first / "model.safetensors").items():
        np.testing.assert_array_equal(load_file(third / "model.safetensors")[name], tensor)


@pytest.mark.medium
def test_a_conversion_that_is_not_exact_is_reported(tmp_path, caplog):
    first = train(tmp_path / "1", make_table(1), *REGRESSION, SQUASHED)
    train(tmp_path / "2", make_table(2, 9), *REGRESSION, SQUASHED, f"start_from={first}", *STILL)
    assert "cannot be converted to the data's mean and deviation" in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize("model", ["model={mlp: {hidden: [8]}}", SQUASHED])
@pytest.mark.parametrize("spread", [1.3, 8])
def test_the_last_model_is_judged_with_its_own_scaling(tmp_path, model, spread):
    test = make_table(3)
    write_table(tmp_path / "data" / "cloud", test)
    write_table(tmp_path / "data" / "a", make_table(1))
    first = run_next(tmp_path, *REGRESSION, model)
    write_table(tmp_path / "data" / "a", make_table(2, 2, spread))
    second = run_next(tmp_path, *REGRESSION, model)
    error = np.abs(apply_by_hand(first, test)[:, 0] - test["y"]).mean()
    assert json.loads((second / "former.json").read_text())["mae"] == pytest.approx(error, 1e-4)
    follows_data = spread == 8 and model != SQUASHED
    assert (load_model(second).facts.deviation[0] > 20) == follows_data


def test_a_model_that_cannot_be_applied_stays_without_a_number(tmp_path, caplog):
    write_table(tmp_path / "data" / "a", make_table(1))
    run_next(tmp_path, "data.validation=0.3")
    write_table(tmp_path / "data" / "a", make_table(2, kinds=("wet", "young")))
    second = run_next(tmp_path, "data.validation=0.3")
    assert not (second / "former.json").exists()
    check_warning(second, caplog, "all that it knows: the data lack its classes dry")
    check_warning(second, caplog, "does not begin with the predictions")


def test_a_start_from_scratch_stays_with_the_result(tmp_path, caplog):
    write_table(tmp_path / "data" / "a", make_table(1))
    run_next(tmp_path)
    check_warning(run_next(tmp_path, "data.dataset.csv.features=[age]"), caplog, "from scratch")


def test_doubts_about_the_start_model_stay_with_the_result(tmp_path, caplog):
    first = train(tmp_path / "1", make_table(1))
    sets = (f"start_from={first}", "data.validation=0.4", *STILL)
    second = train(tmp_path / "2", make_table(2, shift=1e4), *sets)
    check_warning(second, caplog, "a poor start")


def test_a_last_model_without_a_metric_stays(tmp_path, caplog):
    write_table(tmp_path / "data" / "a", make_table(1))
    run_next(tmp_path)
    check_warning(run_next(tmp_path), caplog, "there were no metrics to compare")


def test_a_class_that_is_absent_for_a_night_stays_in_the_model(tmp_path):
    test = make_table(3, kinds=("dry", "wet"))
    write_table(tmp_path / "data" / "cloud", test)
    write_table(tmp_path / "data" / "a", make_table(1, kinds=("damp", "dry", "wet")))
    first = run_next(tmp_path, "loss.balance=true")
    write_table(tmp_path / "data" / "a", make_table(2))
    second = run_next(tmp_path, "loss.balance=true")
    assert load_model(second).facts.labels == ("damp", "dry", "wet")
    accuracy = (apply_by_hand(first, test) == test["kind"]).mean()
    assert json.loads((second / "former.json").read_text())["accuracy"] == pytest.approx(accuracy)


def test_a_recurrent_network_takes_a_longer_window(tmp_path):
    sets = (*REGRESSION, f"model={__name__}:Recurrent")
    first = train(tmp_path / "1", make_table(1), *sets, "data.window=3")
    longer = ("data.window=5", f"start_from={first}", *STILL)
    second = train(tmp_path / "2", make_table(1), *sets, *longer)
    before, after = (load_file(run / "model.safetensors") for run in (first, second))
    np.testing.assert_array_equal(after["memory.weight_hh_l0"], before["memory.weight_hh_l0"])


def load_images(side, brightness, classes):
    images = np.random.default_rng(side).integers(0, brightness, (24, 1, side, side), np.uint8)
    return torch.from_numpy(images), torch.arange(24) % classes


def build_ten_outputs():
    layers = [nn.Conv2d(1, 10, 3), nn.ReLU(), nn.AdaptiveAvgPool2d(1), nn.Flatten()]
    return nn.Sequential(*layers)


class Images(Classification):
    """Random images, whose size, brightness and number of classes the seed selects."""

    def load(self, node):
        sizes = {1: (6, 100, 2), 2: (8, 250, 3), 3: (6, 250, 2)}
        return Data(*[load_images(*sizes[self.config.seed])] * 2)

    def form(self, facts):
        return replace(super().form(facts), outputs=None)


@pytest.mark.medium
def test_a_network_with_fixed_outputs_takes_more_classes_and_larger_images(tmp_path):
    sets = (f"task={__name__}:Images", f"model={__name__}:build_ten_outputs")
    first = train(tmp_path / "1", make_table(1), *sets)
    second = train(tmp_path / "2", make_table(1), *sets, "seed=2", f"start_from={first}", *STILL)
    images = load_images(8, 250, 3)[0]
    before, after = (load_model(run).model(standardizes=True)(images) for run in (first, second))
    torch.testing.assert_close(after, before, atol=1e-4, rtol=0)


def test_the_cloud_judges_a_padded_network_on_shared_data_with_its_scaling(tmp_path):
    sets = (f"task={__name__}:Images", "model=cnn", SHARED)
    first = run_next(tmp_path, *sets)
    second = run_next(tmp_path, *sets, "seed=3")
    images, labels = load_images(6, 250, 2)
    loss = nn.functional.cross_entropy(load_model(first).model(standardizes=True)(images), labels)
    former = json.loads((second / "former.json").read_text())
    assert former["loss"] == pytest.approx(loss.item(), 1e-5)


@pytest.mark.some(1)
@pytest.mark.parametrize("feature", ["data.standardize=device", "personal=['3.*']", "seed=1"])
def test_devices_judge_the_last_model_with_its_own_scaling(tmp_path, feature):
    sets = (*REGRESSION, feature, "data.dataset.csv.test='test/*.csv'", "evaluate.at=devices")
    test = make_table(3)
    write_table(tmp_path / "data" / "a" / "test", test)
    write_table(tmp_path / "data" / "a", make_table(1))
    first = run_next(tmp_path, *sets)
    write_table(tmp_path / "data" / "a", make_table(2, 2, 8))
    second = run_next(tmp_path, *sets)
    model = first if feature == "seed=1" else first / "checkpoints" / "a.model"
    error = np.abs(apply_by_hand(model, test)[:, 0] - test["y"]).mean()
    assert json.loads((second / "former.json").read_text())["mae"] == pytest.approx(error, 1e-4)


def test_weights_without_a_description_get_a_warning(tmp_path, caplog):
    first = train(tmp_path / "1", make_table(1))
    bare = (first / "model.safetensors").rename(tmp_path / "bare.safetensors")
    second = train(tmp_path / "2", make_table(2), f"start_from={bare}", *STILL)
    check_warning(second, caplog, "its tensors are taken by position")
