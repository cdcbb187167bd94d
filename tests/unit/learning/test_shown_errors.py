"""An error of the user's code, or of a stored model, is raised or logged, and never hidden."""

from __future__ import annotations

import logging

import pytest
import torch
from torch import nn

import hierfl
from hierfl.clients.previous_model import load_previous_model
from hierfl.errors import ConfigError
from hierfl.file_names import NodeFiles, RunFiles
from hierfl.learning.runtime.user_code import OptionalTrial, UserCodeError
from hierfl.learning.training.evaluation import evaluate_model
from hierfl.learning.training.node_data import load_node_data, require_facts
from hierfl.learning.training.setup import make_trainer
from hierfl.process import log_throttle


@pytest.fixture(autouse=True)
def _log_anew(caplog):
    log_throttle.WARNED_IN_PROCESS.clear()
    caplog.set_level(logging.INFO, "hierfl")


class FailingLoss(hierfl.Classification):
    """Raises `error` in evaluation mode."""

    error = None

    def loss(self, model, batch):
        if self.error and not model.training:
            model(batch[0])
            raise self.error
        return super().loss(model, batch)

    def metrics(self, model, batch):
        return {"examples": len(batch[0])}


class Net(nn.Linear):
    is_detector = False

    def __init__(self):
        super().__init__(4, 2)

    def forward(self, inputs):
        self.anchors = [torch.ones(1)]  # torchvision's detectors assign theirs in each pass
        outputs = super().forward(inputs)
        return [*outputs] if self.is_detector and not self.training else outputs


def load():
    inputs = torch.randn(32, 4)
    return hierfl.Data((inputs, (inputs[:, 0] > 0).long()))


def make_device(**keys):
    config = hierfl.Topology(
        task=f"{__name__}:FailingLoss",
        model=f"{__name__}:Net",
        data={"dataset": f"{__name__}:load"},
        edges=[{"name": "east", "devices": ["a"]}],
        **keys,
    ).config
    data = load_node_data(config, "a")
    return make_trainer(config, "a", data, require_facts(data))


def evaluate(trainer, error):
    trainer.task.error = error
    return evaluate_model(trainer.task, trainer.model, trainer.samples)["loss"]


def fail_to_allocate():
    with pytest.raises(RuntimeError) as caught:
        torch.empty(1 << 60, dtype=torch.uint8)
    return caught.value


@pytest.mark.parametrize("error", [MemoryError(), torch.OutOfMemoryError(), fail_to_allocate()])
def test_a_lack_of_memory_is_no_reason_for_training_mode(error):
    with pytest.raises(UserCodeError, match=type(error).__name__):
        evaluate(make_device(), error)


def test_a_loss_that_has_worked_in_evaluation_mode_stays_there():
    trainer = make_device()
    evaluate(trainer, None)
    with pytest.raises(UserCodeError, match="KeyError: 'boxes'"):
        evaluate(trainer, KeyError("boxes"))


@pytest.mark.parametrize("is_detector", [False, True])
def test_training_mode_is_named_once_with_its_cause(is_detector, caplog):
    trainer = make_device()
    trainer.model.module.is_detector = is_detector
    losses = [evaluate(trainer, KeyError("boxes")) for _ in range(2)]
    inputs, classes = trainer.samples.get_batch(slice(None))
    expected = nn.functional.cross_entropy(trainer.model.module(inputs), classes).item()
    assert losses == pytest.approx([expected] * 2)
    (record,) = (logged for logged in caplog.records if "training mode" in logged.message)
    assert "boxes" in record.message
    assert record.levelname == ("INFO" if is_detector else "WARNING")
    assert len(trainer.check_state(is_final=False)) == (0 if is_detector else 1)


def test_a_failure_on_a_last_batch_of_one_sample_is_explained():
    trainer = make_device()
    trainer.model.module.register_forward_hook(lambda _, inputs, outputs: outputs.squeeze())
    task = hierfl.Classification()
    vars(task).update(vars(trainer.task))
    assert evaluate_model(task, trainer.model, trainer.samples, batch_size=31)  # it is raised
    trainer.samples.batch_size = 31  # as of a user's loader
    with pytest.raises(ConfigError, match="last batch of an evaluation has one sample"):
        evaluate_model(task, trainer.model, trainer.samples)


def test_a_failed_trial_is_logged(caplog):
    with OptionalTrial("the loss"):
        raise ValueError("two\nlines")
    assert caplog.messages == ["a trial of the loss failed: ValueError: two lines"]
    with pytest.raises(KeyboardInterrupt), OptionalTrial("the loss"):
        raise KeyboardInterrupt


def test_a_device_says_that_its_last_model_is_damaged(tmp_path, caplog):
    trainer = make_device(repeat={"every": "1d"})
    folder = NodeFiles(tmp_path, "a").model
    folder.mkdir(parents=True)
    (folder / RunFiles.WEIGHTS).write_bytes(b"damaged")
    load_previous_model(trainer.task.config, trainer, "a", tmp_path)
    (record,) = (logged for logged in caplog.records if logged.levelname == "WARNING")
    assert f"a cannot continue with its model in {folder}: " in record.message
