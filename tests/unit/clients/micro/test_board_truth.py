"""What a board computes and reports, against PyTorch, NumPy and scikit-learn."""

from __future__ import annotations

import json
import struct
from array import array
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn import metrics

from hierfl.algorithms.base import Step
from hierfl.clients.micro.board_data import summarize_board_data
from hierfl.clients.micro.frames import BaseSource, MessageKind
from hierfl.clients.micro.trainer import BoardTrainer, draw_minibatch
from hierfl.config import make_config
from hierfl.learning.inference.alarm_calibration import calibrate_alarms
from hierfl.learning.training.node_data import load_node_data
from hierfl.learning.training.setup import build_flat_model, make_trainer
from hierfl.learning.training.tasks import make_task
from hierfl.planning.boards import list_layer_sizes, make_layout
from hierfl.planning.plan import make_plan, resolve_config
from tests.support.boards.boards import (
    CLASSES,
    CSV_BY_TASK,
    BoardInProcess,
    hierfl_micro,
    make_board_config,
    make_topology,
    write_rows,
)

each_task = pytest.mark.parametrize("task", CSV_BY_TASK)


class Twins:
    """A board and a device with PyTorch, with the same samples on each side and the same weights.

    Args:
        root: the folder of the data; rows are written unless it has some.
        task: the task.
        data: keys of the section `data`, and under `csv` the keys of its reader.
    """

    def __init__(self, root: Path, task: str, data: dict = {}, csv: dict = {}, **keys: object):  # noqa: B006
        self.rows = [] if (root / "b-1").exists() else write_rows(root / "b-1", 1)
        topology = make_topology(root, task, **keys)
        topology["data"] |= {"dataset": {"csv": CSV_BY_TASK[task] | csv}, **data}
        self.config = resolve_config(make_config(topology))
        self.board = BoardInProcess(root / "b-1")
        self.data = summarize_board_data(self.config, self.board.request)
        topology["data"]["validation"] = 0
        topology["edges"][0].pop("gateway")
        self.loaded = load_node_data(resolve_config(make_config(topology)), "b-1")
        self.facts = replace(self.loaded.facts, counts=self.data.facts.counts)
        self.torch = make_trainer(self.config, "b-1", self.loaded, self.facts)
        self.all_samples = self.torch.samples
        self.torch.samples, self.torch.test = (
            self.all_samples.take_subset(self._find_samples(side)) for side in (0, 1)
        )
        self.trainer = BoardTrainer(self.config, self.board.request, self.facts, self.data)
        self.trainer.model.weights[:] = self.torch.model.weights
        self.trainer.begin_round("run", 1, BaseSource.WEIGHTS)

    def _find_samples(self, side: int) -> torch.Tensor:
        runs = self.board.client.samples._runs[side]
        return torch.cat([torch.arange(first, first + length) for first, length in runs])

    def compare_evaluations(self, metric: str) -> tuple:
        reported = self.trainer.evaluate(metric)
        expected = self.torch.evaluate(metric)
        for ours, theirs in (
            (reported.sums, expected.sums),
            (reported.baseline, expected.baseline),
        ):
            assert ours.keys() == theirs.keys()
            for name in ours:
                assert ours[name].shape == theirs[name].shape
                np.testing.assert_allclose(ours[name], theirs[name], rtol=1e-4, err_msg=name)
        return reported, expected

    def compare_all(self) -> None:
        """Compare the summaries, the metrics, and the gradients of all training samples."""
        ours, theirs = self.data.facts, self.loaded.facts
        assert (ours.columns, ours.shape) == (theirs.columns, theirs.shape)
        assert ours.inputs.count == theirs.inputs.count
        assert ours.inputs.missing == theirs.inputs.missing
        np.testing.assert_allclose(ours.mean, theirs.mean, rtol=1e-5, atol=1e-6)
        np.testing.assert_allclose(ours.deviation, theirs.deviation, rtol=1e-4, atol=1e-6)
        reported, expected = self.compare_evaluations("loss")
        assert reported.worst == pytest.approx(expected.worst, rel=1e-4)
        model = self.torch.model
        model.zero_gradient()
        self.torch.task.loss(model.module, self.torch.samples.get_batch(slice(None))).backward()
        model.gather_gradient()
        body = struct.pack("<fffIIIHB", 0, 0, 1, self.trainer.examples, 0, 1, 0, 0)
        self.board.request(MessageKind.STEP, body)
        np.testing.assert_allclose(self.board.client.trainer.state, model.gradient, atol=1e-5)

    def compute_outputs(self) -> torch.Tensor:
        with torch.no_grad():
            return self.torch.model.module(self.all_samples.get_batch(slice(None))[0])

    def read_held_out(self) -> np.ndarray:
        return self.board.read_samples(True)


@settings(max_examples=30, deadline=None)
@given(
    st.lists(st.integers(1, 7), min_size=2, max_size=5),
    st.sampled_from(["classification", "regression"]),
    st.integers(0, 2**32 - 1),
)
def test_gradients_are_those_of_pytorch(sizes: list[int], task: str, seed: int) -> None:
    generator = np.random.default_rng(seed)
    description = dict.fromkeys(("columns", "labels", "positions", "classes"), ())
    setup = json.dumps({**description, "task": task, "sizes": sizes}).encode() + b"\n"
    model = hierfl_micro.Model(setup)
    model.weights = array("f", generator.normal(size=len(model.weights)))
    inputs = generator.normal(size=(3, sizes[0]))
    classes = generator.integers(sizes[-1], size=3)
    targets = classes if task == "classification" else generator.normal(size=(3, sizes[-1]))

    layers = []
    for _, width, count in model.layers:
        layers += [torch.nn.Linear(width, count, dtype=torch.float64), torch.nn.ReLU()]
    network = torch.nn.Sequential(*layers[:-1])
    torch.nn.utils.vector_to_parameters(torch.tensor(model.weights).double(), network.parameters())
    loss = torch.nn.CrossEntropyLoss() if task == "classification" else torch.nn.MSELoss()
    expected = loss(network(torch.from_numpy(inputs)), torch.from_numpy(targets))
    expected.backward()
    gradient = torch.cat([parameter.grad.flatten() for parameter in network.parameters()])

    sums = [0.0] * len(model.weights)
    samples = zip(inputs.tolist(), targets.tolist(), strict=True)
    losses = [model.add_gradient(sums, 1 / 3, *sample) for sample in samples]
    assert np.mean(losses) == pytest.approx(expected.item())
    np.testing.assert_allclose(sums, gradient, rtol=1e-9, atol=1e-9)


@pytest.mark.some(1)
@each_task
def test_the_summary_and_the_held_out_rows(tmp_path: Path, task: str) -> None:
    twins = Twins(tmp_path, task)
    facts = twins.data.facts
    table = np.array([[row[name] for name in facts.columns] for row in twins.rows])
    np.testing.assert_allclose(facts.mean, table.mean(0), rtol=1e-6, atol=1e-6)
    np.testing.assert_allclose(facts.deviation, table.std(0), rtol=1e-5, atol=1e-12)
    assert facts.labels == (CLASSES if task == "classification" else ())
    if task == "regression":
        targets = np.array([[row["growth"], row["air"]] for row in twins.rows])
        np.testing.assert_allclose(facts.targets.mean, targets.mean(0), rtol=1e-6, atol=1e-6)
        np.testing.assert_allclose(facts.targets.deviation(), targets.std(0), rtol=1e-5)
    plain = {"inputs": None, "targets": None, "examples": 0}
    assert replace(facts, **plain) == replace(twins.loaded.facts, **plain)
    # A quarter of the first 192 rows, in their middle.
    assert np.array_equal(twins.read_held_out()[:, : table.shape[1]], np.float32(table[72:120]))
    assert facts.examples == 150 - 48


@each_task
def test_metrics_and_predictions(tmp_path: Path, task: str) -> None:
    metric = {"classification": "accuracy", "regression": "r2", "reconstruction": "mae"}[task]
    twins = Twins(tmp_path, task, evaluate={"metric": metric})
    reported, expected = twins.compare_evaluations(metric)
    rows = twins.read_held_out()
    twins.trainer.store_model()
    model = hierfl_micro.load_model()
    width = len(model.columns)
    predicted = [model.predict(row[:width].tolist()) for row in rows]
    by_name = dict(reversed([*zip(model.columns, rows[0].tolist(), strict=False)]))
    assert model.predict(by_name) == predicted[0]
    if task == "classification":
        labels = [twins.data.labels[int(number)] for number in rows[:, -1]]
        assert reported.worst == pytest.approx(metrics.accuracy_score(labels, predicted))
        confusion = metrics.confusion_matrix(labels, predicted)
        assert reported.baseline["confusion"].tolist() == confusion.ravel().tolist()
    elif task == "regression":
        r2 = metrics.r2_score(rows[:, width:], predicted)
        assert reported.worst == pytest.approx(r2, abs=1e-4)
        error = metrics.mean_absolute_error(rows[:, width:], predicted)
        assert reported.sums["mae"] / len(rows) == pytest.approx(error, rel=1e-4)
    else:
        assert reported.worst == pytest.approx(expected.worst, rel=1e-4)
        assert reported.sums["mse"] == pytest.approx(sum(predicted), rel=1e-4)


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("task", "name"),
    [
        ("classification", "hier-signsgd"),
        ("regression", "ef-lion"),
        ("reconstruction", "hier-signsgd"),
    ],
)
def test_ballots_are_the_algorithm_s_of_pytorch_s_gradients(
    tmp_path: Path, task: str, name: str
) -> None:
    twins = Twins(tmp_path, task, algorithm={"name": name, "batch_size": 16})
    model = twins.torch.model
    algorithm = make_plan(twins.config, model.layout, 0).algorithm
    state = algorithm.device_state()
    for step in range(1, 6):
        at = Step(1, "b-1", 1, step, np.float32(0.01), 0.7, device=1, devices=3)
        first, stride = draw_minibatch(at, twins.trainer.examples)
        chosen = (first + stride * torch.arange(16)) % twins.trainer.examples
        assert len(chosen.unique()) == 16
        model.zero_gradient()
        loss = twins.torch.task.loss(model.module, twins.torch.samples.get_batch(chosen))
        loss.backward()
        model.gather_gradient()
        ballot, reported_loss = twins.trainer.compute_ballot(at)
        assert reported_loss == pytest.approx(loss.item(), rel=1e-4)
        expected = algorithm.ballot(state, model.gradient, at)
        size = algorithm.sizes().ballot
        assert ballot[-size:] == expected[-size:]
        if ballot[:-size]:
            scales = [
                algorithm.scales_codec.decode(payload[:-size]) for payload in (ballot, expected)
            ]
            np.testing.assert_allclose(*scales, rtol=1e-3)
        np.testing.assert_allclose(
            twins.board.client.trainer.state, next(iter(state.values())), atol=1e-4
        )
        for weights in (model.weights, twins.trainer.model.weights):
            algorithm.apply(weights, ballot[-size:], at)
        twins.trainer.queue_decision(ballot[-size:], at)


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("task", "model"),
    [
        ("classification", "linear"),
        ("regression", "mlp"),
        ("reconstruction", "mlp"),
        ("reconstruction", "autoencoder"),
        ("reconstruction", {"autoencoder": {"hidden": [2]}}),
    ],
)
def test_the_layers_are_those_of_the_built_in_models(
    tmp_path: Path, task: str, model: object
) -> None:
    write_rows(tmp_path / "b-1", 1, 30)
    config = make_board_config(tmp_path, task, model=model)
    facts = summarize_board_data(config, BoardInProcess(tmp_path / "b-1").request).facts
    built = build_flat_model(config, make_task(config), facts)
    assert make_layout(list_layer_sizes(config, facts)) == built.layout


def test_balanced_classes(tmp_path: Path) -> None:
    twins = Twins(tmp_path, "classification", loss={"balance": True})
    trained = [row["state"] for row in (*twins.rows[:72], *twins.rows[120:])]
    assert twins.data.facts.counts == tuple(map(trained.count, CLASSES))
    twins.compare_all()


@pytest.mark.some(2)
@pytest.mark.parametrize("missing", ["drop", "previous", "mean", "previous-or-mean"])
def test_missing_values(tmp_path: Path, missing: str) -> None:
    rows = write_rows(tmp_path / "b-1", 1)
    for row in rows[::7]:
        row["air"] = None
    pd.DataFrame(rows).to_csv(tmp_path / "b-1/rows.csv", index=False)
    twins = Twins(tmp_path, "classification", csv={"missing": missing})
    twins.compare_all()
    expected = [CLASSES[i] for i in twins.compute_outputs().argmax(1)]
    twins.trainer.store_model()
    model = hierfl_micro.load_model()
    answers = []
    for row in rows:
        with suppress(ValueError):
            answers.append(model.predict(row))
    assert answers == expected


@pytest.mark.parametrize(
    ("task", "keys"), [("classification", {"stride": 5}), ("regression", {"horizon": 0})]
)
def test_windows(tmp_path: Path, task: str, keys: dict) -> None:
    rows = write_rows(tmp_path / "b-1", 1, 400)
    for i, row in enumerate(rows):
        row["state"] = CLASSES[i // 37 % 3]
    pd.DataFrame(rows).to_csv(tmp_path / "b-1/rows.csv", index=False)
    twins = Twins(tmp_path, task, {"window": 8, **keys}, model="statistics")
    assert twins.trainer.model.layout == twins.torch.model.layout
    twins.compare_all()
    outputs = twins.compute_outputs()[0]
    twins.trainer.store_model()
    answer = hierfl_micro.load_model().predict(rows[:8])
    if task == "classification":
        assert answer == CLASSES[outputs.argmax()]
    else:
        mean, deviation = twins.torch.task.target_scale
        np.testing.assert_allclose(answer, outputs * deviation + mean, rtol=1e-4)


@pytest.mark.parametrize("false_alarms", [None, 0.1, 0.001])
def test_alarms(tmp_path: Path, false_alarms: float | None) -> None:
    twins = Twins(tmp_path, "reconstruction", evaluate={"false_alarms": false_alarms})
    device = twins.torch
    expected = calibrate_alarms(
        device.task, device.model, [device.samples], [device.test], false_alarms
    )
    score = expected.make_score_function(device.task)
    scores = score(device.model.module, twins.all_samples.get_batch(slice(None)))["mse"].detach()
    twins.trainer.store_model(with_alarm=True)
    model = hierfl_micro.load_model()
    assert model.threshold == pytest.approx(expected.threshold, rel=1e-4)
    np.testing.assert_allclose([*map(model.predict, twins.rows)], scores, rtol=1e-4)
    assert [*map(model.is_alarm, twins.rows)] == (scores > expected.threshold).tolist()
    assert model.is_alarm(twins.rows[0] | {"air": 1e38})
