"""Lets a device choose among the common model, an adapted model, and a model trained alone.

The common model of a federation is not the best model for every device. So after the run, a device
adapts the common model to its own samples, trains another model on these samples alone, and
compares the three models on its held-out samples.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass

import numpy as np
import torch

from hierfl.config import Config
from hierfl.config.adapt_section import AdaptationSettings
from hierfl.errors import DataError
from hierfl.learning.adaptation.blocks import cut_into_blocks, evaluate_blocks, is_thin_evidence
from hierfl.learning.adaptation.comparison import (
    MIN_BLOCKS,
    ModelJudge,
    NamedSums,
    TrainingStages,
    find_best_stage,
    score_best_stage,
)
from hierfl.learning.adaptation.local_training import ModelState, train_locally
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.data.statistics import read_class_labels, split_inputs_and_targets
from hierfl.learning.inference.alarm_calibration import calibrate_device
from hierfl.learning.models.class_guard import guard_classes
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.training.evaluation import (
    compute_metrics_from_devices,
)
from hierfl.learning.training.setup import build_flat_model
from hierfl.learning.training.tasks import Segmentation, Task, has_own_method, predicts_one_class
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.numerics.rng import make_keyed_generator
from hierfl.protocol.adaptation_sums import ALARMS, MODEL_KINDS, VERDICTS, AdaptationSums
from hierfl.protocol.evaluation_sums import EvaluationSums
from hierfl.records.metrics import MAIN_METRICS, METRIC_MODES
from hierfl.runs.adaptation_record import AdaptationRecord, FalseAlarms

MIN_CLASS_SAMPLES = 20
MIN_CLASS_SHARE = 0.1
"""A device knows a class from `MIN_CLASS_SAMPLES` samples, or this share of its largest class."""


@dataclass(frozen=True)
class ChosenModel:
    """The model that a device uses.

    Attributes:
        kind: "common", "adapted" or "alone".
        model: the model.
        guarded_classes: the `classes` of the model if it is a `GuardedClassifier`.
        sums: the comparison on the device.
        remark: for alarms, the line that replaces the comparison in the device's log.
    """

    kind: str
    model: FlatModel
    guarded_classes: list[int]
    sums: AdaptationSums
    remark: str = ""


class CandidateTrainer:
    """Adapts the common model to a device, trains a model alone, and compares all three.

    Args:
        config: the configuration.
        name: the device's name, which keys the random draws.
        trainer: has the device's samples and the common model, which is not changed.
        gradients: the number of gradients for the training alone.
        on_progress: called after each step with the share of the work that is done.

    Raises:
        DataError: if the device holds out no samples.
    """

    def __init__(
        self,
        config: Config,
        name: str,
        trainer: DeviceTrainer,
        gradients: int,
        on_progress: Callable[[float], None] = lambda share: None,
    ) -> None:
        held_out = trainer.held_out
        if held_out is None:
            raise DataError(
                f"{name} holds out no samples on which models could be compared",
                "Set data.validation, or add data.",
            )
        self._config = config
        self._settings = config.adapt or AdaptationSettings()
        self._name = name
        self._trainer = trainer
        self._task = trainer.task
        self._samples = trainer.samples
        self._common = trainer.model
        self._gradients = gradients if self._settings.alone else 0
        self._on_progress = on_progress
        groups = trainer.held_out_groups
        self._blocks = cut_into_blocks(held_out, groups)
        self._needs_check = is_thin_evidence(held_out, groups) and not config.has_table_alarms
        self._steps_done = 0
        self._total_steps = self._gradients + self._settings.steps * (1 + self._needs_check)
        self._model = build_model_like(config.model_copy(update={"personal": ()}), trainer)

    def choose_model(self) -> ChosenModel:
        """Train the candidate models, and return the chosen model. Call this method once.

        Raises:
            UserCodeError: if the user's code fails.
        """
        unfamiliar = find_unfamiliar_classes(self._task, self._samples)
        guarded = unfamiliar if _can_guard_classes(self._task) else []
        model = guard_classes(self._model, self._common, guarded)
        initial = ModelState.from_model(self._model)
        stages: dict[str, TrainingStages] = {
            "common": [evaluate_blocks(self._task, self._common, self._blocks)]
        }
        states = {}
        self._load_common_model()
        stages["adapted"], states["adapted"] = self._train("adapted", self._settings.steps, model)
        if self._gradients:
            initial.load_into(self._model)
            stages["alone"], states["alone"] = self._train("alone", self._gradients, self._model)
        if self._config.has_table_alarms:
            return self._measure_false_alarms(stages)

        judge = make_judge(self._task, stages["common"][0].add_blocks())
        eligible = dict(stages)
        if unfamiliar:
            eligible.pop("alone", None)
        if unfamiliar != guarded or (self._needs_check and not self._helps_elsewhere(model, judge)):
            eligible = {"common": stages["common"]}
        kind = judge.choose_model(eligible)
        scores = {name: score_best_stage(stages[name]) for name in stages}
        scores["used"] = judge.score_choice(eligible)
        counts = {kind: 1}
        if "alone" in scores:
            verdict = 0 if kind == "alone" else judge.compare(scores["used"], scores["alone"])
            counts[{1: "better", 0: "level", -1: "worse"}[verdict]] = 1
        totals = {
            name: EvaluationSums(block_sums.add_blocks(), math.nan)
            for name, block_sums in scores.items()
        }
        sums = AdaptationSums(totals, counts)
        if kind == "common":
            return ChosenModel(kind, self._common, [], sums)
        states[kind].load_into(self._model)
        return ChosenModel(kind, model, guarded, sums)

    def _measure_false_alarms(self, stages: Mapping[str, TrainingStages]) -> ChosenModel:
        """Keep the common model of an anomaly detector, and measure its false alarms.

        A model with a lower reconstruction error may merely copy its inputs, including faults.
        """
        totals = {
            name: EvaluationSums(score_best_stage(model_stages).add_blocks(), math.nan)
            for name, model_stages in stages.items()
        }
        totals["used"] = totals["common"]
        calibration = calibrate_device(self._trainer, self._config.evaluate.false_alarms)
        alarms, count = calibration.latest
        if count:
            follows = calibration.recent_past is not None
            counts = {"examples": count, "alarms": alarms, "devices": 1, "following": follows}
            sums = {name: np.array(float(value)) for name, value in counts.items()}
            totals[ALARMS] = EvaluationSums(sums, alarms / count)
        remark = calibration.describe_latest(self._name, self._task.facts.columns)
        return ChosenModel(
            "common", self._common, [], AdaptationSums(totals, {"common": 1}), remark
        )

    def _load_common_model(self) -> None:
        # By name, since the common model's flat vector lacks the personal parameters.
        parameters = dict(self._common.module.named_parameters())
        for name, part in self._model.layout.views(self._model.weights).items():
            part[...] = parameters[name].detach().cpu().numpy()
        self._model.set_buffers(self._common.buffers())

    def _train(
        self, purpose: str, steps: int, evaluated: FlatModel
    ) -> tuple[TrainingStages, ModelState]:
        """Return the evaluations of `evaluated` during a training, and the best stage's state."""
        stages = []
        for _ in self._iter_stages(purpose, self._samples, steps):
            stages.append(evaluate_blocks(self._task, evaluated, self._blocks))
            if find_best_stage(stages) == len(stages) - 1:
                best = ModelState.from_model(self._model)
        return stages, best

    def _helps_elsewhere(self, evaluated: FlatModel, judge: ModelJudge) -> bool:
        """Return whether adapting to each half of the training samples helps on the other half.

        One held-out machine or person can suit an adapted model by luck, in all of its blocks.
        """
        first, second = _split_in_halves(self._task, self._samples)
        if len(first) < MIN_BLOCKS:
            return False
        for seen, unseen in ((first, second), (second, first)):
            blocks = cut_into_blocks(unseen, None)
            self._load_common_model()
            pauses = self._iter_stages("half", seen, max(1, self._settings.steps // 2))
            stages = {
                "common": [evaluate_blocks(self._task, self._common, blocks)],
                "adapted": [evaluate_blocks(self._task, evaluated, blocks) for _ in pauses],
            }
            if judge.choose_model(stages) == "common":
                return False
        return True

    def _iter_stages(self, purpose: str, samples: SampleSet, steps: int) -> Iterator[int]:
        batch_size = self._config.algorithm.batch_size_of(self._name)
        trainer = DeviceTrainer(self._task, self._model, samples, batch_size)
        rng = make_keyed_generator(self._config.seed, self._name, 0, 0, purpose)
        return train_locally(trainer, steps, rng, self._count_step)

    def _count_step(self) -> None:
        self._steps_done += 1
        self._on_progress(min(1.0, self._steps_done / self._total_steps))


def build_model_like(config: Config, trainer: DeviceTrainer) -> FlatModel:
    """Return a new model with the initial weights, and a trainer's compute device and threads."""
    model = build_flat_model(config, copy(trainer.task), trainer.task.facts)
    model.threads = trainer.model.threads
    if trainer.model.device.type != "cpu":
        model.to(trainer.model.device)
    return model


def _can_guard_classes(task: Task) -> bool:
    """Return whether the model maps an input to logits, as `GuardedClassifier` needs."""
    traits = task.model_traits
    if traits.tuple_position is not None or traits.activation == "sigmoid":
        return False
    if has_own_method(task, "loss") and traits.output_shape is None:
        return False
    if isinstance(task, Segmentation):
        return traits.output_shape is None or traits.output_shape[:1] != (1,)
    return predicts_one_class(task)


def find_unfamiliar_classes(task: Task, samples: SampleSet) -> list[int]:
    """Return the positions of the classes of which prepared samples have too few to learn them."""
    if not task.facts.labels:
        return []
    counts = np.zeros(task.facts.classes, np.int64)
    with seeded_rng(0, user_code=samples.runs_user_code):
        for batch in samples.iter_batches():
            if (targets := split_inputs_and_targets(batch)[1]) is not None:
                labels = targets.long().numpy()
                counts += np.bincount(labels[labels >= 0], minlength=len(counts))[: len(counts)]
    needed = min(MIN_CLASS_SAMPLES, MIN_CLASS_SHARE * counts.max())
    return [position for position, count in enumerate(counts) if count < needed]


def _split_in_halves(task: Task, samples: SampleSet) -> tuple[SampleSet, SampleSet]:
    """Return the earlier and the later half of the samples; with classes, of each class."""
    has_classes = predicts_one_class(task) and bool(task.facts.labels)
    labels = read_class_labels(samples) if has_classes else np.zeros(len(samples))
    is_early = torch.zeros(len(samples), dtype=torch.bool)
    for label in np.unique(labels):
        positions = torch.from_numpy(np.flatnonzero(labels == label))
        is_early[positions[: len(positions) // 2]] = True
    indices = torch.arange(len(samples))
    return samples.take_subset(indices[is_early]), samples.take_subset(indices[~is_early])


def make_judge(task: Task, example: NamedSums) -> ModelJudge:
    """Return a judge for `evaluate.metric` or, if that is the loss, for the task's main metric."""

    def compute(sums: NamedSums) -> dict[str, float]:
        return compute_metrics_from_devices(task, EvaluationSums(sums, math.nan))

    settings = task.config.evaluate
    if settings.metric != "loss":
        return ModelJudge(compute, settings.metric, settings.higher_is_better)
    defined = {name for name, value in compute(example).items() if math.isfinite(value)}
    known = defined & METRIC_MODES.keys()
    metric = next((name for name in MAIN_METRICS if name in known), "loss")
    return ModelJudge(compute, metric, METRIC_MODES[metric] == "max")


def summarize_adaptation(task: Task, sums: AdaptationSums, devices: int) -> AdaptationRecord:
    """Return the metrics and counts for the sums that some of `devices` devices have sent."""
    if not sums.evaluations:
        return AdaptationRecord(devices=devices)
    common = sums.evaluations["common"].sums
    judge = make_judge(task, common)
    return AdaptationRecord(
        devices=devices,
        samples=round(float(common["examples"])),
        metric=judge.metric,
        metrics={
            name: {**judge.compute(evaluation.sums)}
            for name, evaluation in sums.evaluations.items()
            if name != ALARMS
        },
        false_alarms=_summarize_alarms(task.config, sums.evaluations.get(ALARMS)),
        uses={kind: sums.counts.get(kind, 0) for kind in MODEL_KINDS},
        versus_alone={verdict: sums.counts.get(verdict, 0) for verdict in VERDICTS},
    )


def _summarize_alarms(config: Config, latest: EvaluationSums | None) -> FalseAlarms | None:
    if not config.has_table_alarms:
        return None
    intended = config.evaluate.false_alarms or 0
    if latest is None or not (latest.is_finite and math.isfinite(latest.worst)):
        return FalseAlarms(intended=intended)
    sums = {name: float(value.sum()) for name, value in latest.sums.items()}
    return FalseAlarms(
        intended=intended,
        share=sums.get("alarms", 0) / sums["examples"],
        worst=latest.worst,
        devices=round(sums.get("devices", 0)),
        following=round(sums.get("following", 0)),
    )
