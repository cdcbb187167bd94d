"""Starts a run from a stored model, so that the run begins with that model's predictions."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, replace
from pathlib import Path

from hierfl.config import Config
from hierfl.datastats.class_numbering import find_common_order
from hierfl.datastats.facts import Facts
from hierfl.errors import ConfigError, HierflError
from hierfl.learning.data.preprocessing import InputStandardizer, PreparedSamples
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.models.forecaster import Forecaster
from hierfl.learning.models.forecaster_conversion import convert_forecaster
from hierfl.learning.models.layer_conversion import ConversionError, convert_network
from hierfl.learning.models.weights_file import START_FROM_KEY, get_tensor_state, load_weights
from hierfl.learning.training.model_matching import (
    ModelMatch,
    adopt_scaling,
    keep_absent_classes,
    keep_class_order,
    match_model,
    resize_input_shape,
)
from hierfl.learning.training.tasks import Task
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.runs.stored_model import StoredModel, read_stored_model

log = logging.getLogger(__name__)

MAX_KEPT_DRIFT = 2.0
"""The drift (see `ModelMatch.measure_drift`) above which repeated runs update their scaling."""

MAX_USUAL_DRIFT = 100.0
"""The drift above which users are warned, because a unit has probably changed."""

_BY_POSITION_HINT = (
    "To load the tensors unchanged, ignoring columns and classes, set start_matching: position."
)

ModelBuilder = Callable[[Config, Task, Facts], FlatModel]


def use_former_scaling(config: Config, trainer: DeviceTrainer, folder: Path) -> None:
    """Let a device evaluate the previous run's model with that run's input standardization.

    Args:
        config: the configuration.
        trainer: the device's trainer; its `former_test` is set.
        folder: the device's model folder of the last run.

    Raises:
        ConfigError: if the folder is damaged.
    """
    test = trainer.test
    if not config.scales_per_device or config.start_matching == "position":
        return
    stored = read_stored_model(folder)
    if stored is None or not isinstance(test, PreparedSamples):
        return
    facts = trainer.task.facts
    if facts.shape is None or not isinstance(test.standard, InputStandardizer):
        return
    own_facts = replace(facts, inputs=test.standard.moments(trainer.examples))
    moments = adopt_scaling(stored, config, own_facts).inputs
    assert moments is not None
    former_test = copy(test)
    former_test.standard = InputStandardizer.of(moments, facts.shape, facts.dtype)
    trainer.former_test = former_test


def _has_other_numbered_classes(former: Facts, facts: Facts) -> bool:
    are_numbered = all(
        summary.labels and isinstance(summary.labels[0], int) for summary in (former, facts)
    )
    if former.numbering and facts.numbering and former.class_names and facts.class_names:
        are_numbered = bool(find_common_order(former.class_names, facts.class_names))
    return are_numbered and former.labels != facts.labels


@dataclass(frozen=True)
class InitialModel:
    """The model with which a run begins.

    Attributes:
        model: the model.
        task: the task that has built the model, and that evaluates it.
        facts: the facts of the run, with the scaling that the model needs.
        difference: why the model predicts otherwise than the model of `start_from`; "" if both
            predict the same.
        former_facts: facts with which samples can be prepared so that the model nevertheless gives
            the former predictions; None: there are none, or they are not needed.
        is_scaling_matched: false if the weights were trained with another scaling than in `facts`.
        doubts: the warnings about the result that were logged while the model was built.
        is_start_unfit: whether the model is new, because `start_from` has not fitted.
        data_facts: the facts about the data as they are, without the stored model's classes and
            scaling; None if the run is resumed with stored facts.
    """

    model: FlatModel
    task: Task
    facts: Facts
    difference: str = ""
    former_facts: Facts | None = None
    is_scaling_matched: bool = True
    doubts: tuple[str, ...] = ()
    is_start_unfit: bool = False
    data_facts: Facts | None = None


@dataclass(frozen=True)
class WarmStart:
    """Adapts a saved model to a new run's data, whose columns, classes or scaling may differ.

    Attributes:
        config: the run's configuration.
        task: the run's task; its `facts` are set to the facts of the result.
        build: builds a model with its initial weights.
    """

    config: Config
    task: Task
    build: ModelBuilder

    def build_model(self, file: Path, facts: Facts, can_change_facts: bool) -> InitialModel:
        """Return a model for the run's data that predicts like the model in a file.

        Where it can, the run takes over the stored scaling, which works for every network.
        Otherwise the network is converted to the new scaling. Repeated runs prefer that once the
        data have drifted, so that the scaling of the first run does not stay for ever.

        Args:
            file: the weights.
            facts: the facts about all nodes' data.
            can_change_facts: whether all nodes will use the facts of the result.

        Raises:
            ConfigError: if the stored model does not fit.
            DataError: if the file cannot be read.
        """
        stored = self._read_description(file, facts)
        if stored is not None and can_change_facts and self.config.repeat is not None:
            facts = keep_absent_classes(stored.facts, facts)
        if stored is not None and can_change_facts and self.config.data.class_order is None:
            facts = keep_class_order(stored.facts, facts)
        drift = 1.0 if stored is None else self._match(stored, facts).measure_drift()
        if stored is not None and can_change_facts:
            adopted = adopt_scaling(stored, self.config, facts)
            if self.config.scales_per_device:
                facts = replace(facts, inputs=adopted.inputs)
            if self.config.repeat is not None and drift > MAX_KEPT_DRIFT:
                with suppress(ConfigError):
                    converted = self._build_from(file, stored, facts)
                    if converted.is_scaling_matched:
                        return self._report(file, stored, converted, drift)
            facts = adopted
        return self._report(file, stored, self._build_from(file, stored, facts), drift)

    def load_into(self, model: FlatModel, file: Path) -> None:
        """Load a saved model's weights into `model`, converted to fit the current data.

        Raises:
            ConfigError: if the stored model does not fit; `model` is unchanged then.
            DataError: if the file cannot be read.
        """
        facts = self.task.facts
        self._carry_over(file, self._read_description(file, facts), model, facts)

    def _read_description(self, file: Path, facts: Facts) -> StoredModel | None:
        stored = None if self.config.start_matching == "position" else read_stored_model(file)
        if stored is None or (shape := resize_input_shape(stored.facts, facts)) is None:
            return stored
        # Some networks, such as recurrent ones, take series or images of any size.
        resized = replace(stored, facts=replace(stored.facts, shape=shape))
        return resized if self._fits_tensors(file, resized.facts) else stored

    def _fits_tensors(self, file: Path, facts: Facts) -> bool:
        """Return whether the network for some facts has exactly the tensors of a file."""
        try:
            load_weights(self.build(self.config, copy(self.task), facts), file)
        except HierflError:
            return False
        return True

    def _match(self, stored: StoredModel, facts: Facts) -> ModelMatch:
        if _has_other_numbered_classes(stored.facts, facts):
            # A user's network can have a fixed number of outputs, one for each class number.
            renumbered = replace(stored.facts, labels=facts.labels, counts=facts.counts)
            if self._fits_tensors(stored.file, renumbered):
                stored = replace(stored, facts=renumbered)
        try:
            return match_model(stored, self.config, self.task, facts)
        except ConversionError as error:
            raise ConfigError(
                START_FROM_KEY, f"{stored.file} does not fit: {error}", _BY_POSITION_HINT
            ) from None

    def _build_from(self, file: Path, stored: StoredModel | None, facts: Facts) -> InitialModel:
        return self._carry_over(file, stored, self.build(self.config, self.task, facts), facts)

    def _carry_over(
        self, file: Path, stored: StoredModel | None, model: FlatModel, facts: Facts
    ) -> InitialModel:
        match = ModelMatch() if stored is None else self._match(stored, facts)
        if stored is None or all(values.is_identity for values in match.maps):
            load_weights(model, file)
            return InitialModel(model, self.task, facts, "; ".join(match.losses))
        try:
            self._convert(stored, model, match)
        except ConversionError as error:
            if not all(values.keeps_positions for values in match.maps):
                changes = "; ".join([*match.additions, *match.losses]) or "another order"
                raise ConfigError(
                    START_FROM_KEY,
                    f"{file} cannot be converted to the columns and classes of the data "
                    f"({changes}): {error}",
                    _BY_POSITION_HINT,
                ) from None
            load_weights(model, file)
            reason = f"it cannot be converted to the data's mean and deviation: {error}"
            only_inputs_differ = (
                not match.losses
                and (match.outputs is None or match.outputs.is_identity)
                and stored.config.data.standardize == self.config.data.standardize
            )
            former_facts = (
                replace(facts, inputs=stored.facts.inputs) if only_inputs_differ else None
            )
            difference = "; ".join([*match.losses, reason])
            return InitialModel(
                model, self.task, facts, difference, former_facts, is_scaling_matched=False
            )
        return InitialModel(model, self.task, facts, "; ".join(match.losses))

    def _convert(self, stored: StoredModel, model: FlatModel, match: ModelMatch) -> None:
        if match.inputs is None:
            raise ConversionError("its inputs are not one tensor of numbers")
        # The former network is built with the former facts, on which its shapes depend.
        try:
            former = self.build(self.config, copy(self.task), stored.facts)
        except HierflError as error:
            raise ConversionError(f"it cannot be built as it was: {error.message}") from None
        load_weights(former, stored.file)
        before = former.module
        now = model.module
        if isinstance(before, Forecaster) and isinstance(now, Forecaster) and match.outputs:
            tensors = convert_forecaster(before, now, match.inputs, match.outputs)
            if before.window < now.window:  # it measures the usual step over all rows
                match.losses.append("data.window has changed")
        else:
            are_classes = bool(self.task.facts.labels)
            tensors = convert_network(before, now, match.inputs, match.outputs, are_classes)
        for name, tensor in get_tensor_state(model.module).items():
            tensor.copy_(tensors[name])

    def _report(
        self, file: Path, stored: StoredModel | None, initial: InitialModel, drift: float
    ) -> InitialModel:
        if stored is not None and (additions := self._match(stored, initial.facts).additions):
            log.warning("the model of %s is extended by %s", file, "; ".join(additions))
        doubts = tuple(self._describe_doubts(file, stored, initial, drift))
        for line in doubts:
            log.warning("%s", line)
        return replace(initial, doubts=doubts)

    def _describe_doubts(
        self, file: Path, stored: StoredModel | None, initial: InitialModel, drift: float
    ) -> Iterator[str]:
        if drift > MAX_USUAL_DRIFT:
            yield (
                f"a mean or deviation of the data is {drift:.3g} deviations of those of {file}, so "
                "its predictions are a poor start; if a unit has changed, set start_matching: "
                "position for one run"
            )
        if stored is None:
            facts = initial.facts
            has_names = facts.columns or (facts.class_names and not facts.has_dataset_numbers)
            if has_names and self.config.start_matching != "position":
                yield (
                    f"{file} does not say which columns, classes and scaling it has learnt with, "
                    "so its tensors are taken by position; a run folder or a model folder says it"
                )
        if initial.difference:
            yield (
                f"the training does not begin with the predictions of {file}: {initial.difference}"
            )
