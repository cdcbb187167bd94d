"""Computes the metrics of a model on samples."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from math import isfinite, nan
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch

from hierfl.config import Config
from hierfl.config.sections import Evaluate
from hierfl.errors import ConfigError
from hierfl.findings import Finding
from hierfl.learning.data.samples import Batch, SampleSet, copy_batch
from hierfl.learning.models.builder import use_eval_mode
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.models.state_snapshot import StateSnapshot, preserve_state
from hierfl.learning.runtime.compute_device import move_batch, seeded_gpu_rng
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.torch_settings import use_threads
from hierfl.learning.runtime.user_code import (
    OptionalTrial,
    guard_user_code,
    has_user_model_or_task,
    locate_user_error,
    summarize_error,
)
from hierfl.learning.training.baseline_counter import BaselineCounter
from hierfl.learning.training.metric_objects import (
    STATE_PREFIX,
    UNSUMMED_PREFIX,
    compute_metric_objects,
    find_batch_results,
    find_metric_objects,
    is_metric_object,
    read_metric_states,
    reset_metric_objects,
)
from hierfl.learning.training.noisy_metrics import (
    compute_noisy_metrics,
    find_metric_limits,
    has_noise,
)
from hierfl.learning.training.task_device import keep_task_on_host
from hierfl.learning.training.tasks import (
    MetricSums,
    PartlyMeasuredBatch,
    Reconstruction,
    Task,
    guard_inherited_method,
    has_own_method,
)
from hierfl.limits import is_lack_of_memory
from hierfl.process.log_throttle import warn_once
from hierfl.protocol.evaluation_sums import EvaluationSums
from hierfl.runs.missing_metric import explain_missing_metric
from hierfl.telemetry.slow_evaluation import count_small_batch_time

log = logging.getLogger(__name__)

MetricValues = Mapping[str, float]
"""The loss and the task's metrics, by name; empty if the model was not evaluated."""

MIN_EVALUATION_BATCH_SIZE = 64
"""The batch size of trials and predictions, unless training has much smaller batches."""

MAX_CHECKED_SAMPLES = 64
"""The number of samples with which metrics are tried before a run, and compared in `TrialSums`.

A check evaluates these samples several times, so it cannot afford all held-out samples.
"""

MAX_THRESHOLD_SAMPLES = 5000
"""The maximum number of samples per device from which the anomaly threshold is computed."""

MAX_RESTORED_BYTES = 1 << 20
"""The bytes (1 MiB) of large tensors other than buffers whose changes an evaluation can undo.

The limit is lower than a trial's, because every evaluation copies these tensors.
"""

PROBED_SAMPLES = 8

_sample_axes: WeakKeyDictionary[FlatModel, dict[type, dict[str, int]]] = WeakKeyDictionary()
"""The results of `_find_sample_axes`, by model and class of task."""

_have_evaluation_loss: WeakSet[FlatModel] = WeakSet()
"""The models whose loss has worked in evaluation mode, so that a failure there is an error."""


def choose_evaluation_batch_size(batch_size: int) -> int:
    """Return the batch size for evaluation, given the batch size for training.

    A gradient needs the outputs of all layers, an evaluation only the outputs of a few layers at a
    time. So a batch can be four times as large with the same memory, which takes a third less CPU
    time. There is no minimum: a device may train with tiny batches because its memory is short.
    """
    return 4 * batch_size


def choose_central_batch_size(config: Config) -> int:
    """Return the batch size for the cloud's test data, which need not fit a device's memory."""
    size = choose_evaluation_batch_size(config.algorithm.min_batch_size)
    return max(MIN_EVALUATION_BATCH_SIZE, size)


def choose_modest_batch_size(task: Task, limit: int = MIN_EVALUATION_BATCH_SIZE) -> int:
    """Return a batch size up to `limit` with which every device can apply a task's model."""
    if not hasattr(task, "config"):  # a program can use a task outside of a run
        return limit
    return min(limit, choose_evaluation_batch_size(task.config.algorithm.min_batch_size))


def evaluate_model(
    task: Task, model: FlatModel, samples: SampleSet, batch_size: int | None = None
) -> dict[str, float]:
    """Evaluate a model on all samples, and return the task's metrics by name."""
    return compute_metrics(task, compute_metric_sums(task, model, samples, batch_size))


def compute_evaluation_sums(
    task: Task, model: FlatModel, samples: SampleSet, batch_size: int | None = None
) -> EvaluationSums:
    """Evaluate a model, and return totals over the samples that can be added across devices.

    The result has the sums of the task's metrics, and the sums needed to score trivial predictors
    (baselines). Its field `worst` is NaN.
    """
    counter = BaselineCounter(task, samples)
    sums = compute_metric_sums(task, model, samples, batch_size, counter)
    arrays = {name: total.numpy() for name, total in sums.items()}
    split: dict[str, int] = {samples.group_kind: len(samples)} if samples.group_kind else {}
    return EvaluationSums(arrays, nan, counter.finish(sums), split)


def compute_metric_sums(
    task: Task,
    model: FlatModel,
    samples: SampleSet,
    batch_size: int | None = None,
    counter: BaselineCounter | None = None,
) -> dict[str, torch.Tensor]:
    """Return a task's metrics and its loss as sums over all samples, float64.

    The model is in evaluation mode meanwhile, and unchanged afterwards. Values for each sample are
    concatenated; like all results that cannot be added, they get `UNSUMMED_PREFIX`.

    Args:
        task: defines the metrics.
        model: the model.
        samples: the samples, prepared for the model.
        batch_size: the batch size, unless the samples have their own; None: see
            `choose_modest_batch_size`.
        counter: watches each batch, if given.

    Raises:
        UserCodeError: if the user's code fails.
        ConfigError: if the task's metrics are invalid.
    """
    has_small_batches = 0 < (samples.batch_size or 0) < MIN_EVALUATION_BATCH_SIZE
    batch_size = samples.batch_size or _avoid_lone_sample(
        batch_size or choose_modest_batch_size(task), len(samples)
    )
    known_axes = _sample_axes.setdefault(model, {})
    if (axes := known_axes.get(type(task))) is None:
        axes = known_axes[type(task)] = _find_sample_axes(task, model, samples, batch_size)
    total: dict[str, torch.Tensor] = {}
    sample_values: dict[str, list[torch.Tensor]] = {}
    with (
        enter_evaluation(task, model) as evaluator,
        count_small_batch_time() if has_small_batches else nullcontext(),
    ):
        reset_metric_objects(task, model.device)
        for number, batch in enumerate(_iter_scored_batches(task, samples, batch_size)):
            is_single = number * batch_size + 1 == len(samples) and batch_size > 1
            with (
                _explain_single_sample() if is_single else nullcontext(),
                counter.watch_batch(model.module, batch) if counter else nullcontext(),
            ):
                batch_sums = evaluator.compute_sums(batch)
            for name, part in batch_sums.items():
                if name in axes:
                    sample_values.setdefault(name, []).append(part if part.ndim else part[None])
                elif name in total and total[name].shape != part.shape:
                    raise _make_shape_error(name)
                else:
                    total[name] = total[name] + part if name in total else part
        total |= read_metric_states(task)
    # Only a user's `compute` reads them, and devices could not send them.
    for name, parts in sample_values.items() if has_own_method(task, "compute") else ():
        try:
            total[UNSUMMED_PREFIX + name] = torch.cat(parts, axes[name])
        except (RuntimeError, IndexError):
            raise _make_shape_error(name) from None
    return total


def _avoid_lone_sample(batch_size: int, count: int) -> int:
    """Raise a small batch size until the last batch has several samples, as some models need.

    >>> _avoid_lone_sample(8, 97), _avoid_lone_sample(8, 98)
    (9, 8)
    """
    while batch_size < min(count, MIN_EVALUATION_BATCH_SIZE) and count % batch_size == 1:
        batch_size += 1
    return batch_size


@contextmanager
def _explain_single_sample() -> Iterator[None]:
    """Turn the error of a model that cannot take a last batch of one sample into a ConfigError."""
    try:
        yield
    except (IndexError, RuntimeError, ValueError) as error:
        if is_lack_of_memory(error) or locate_user_error(error):
            raise
        raise ConfigError(
            "model",
            f"the last batch of an evaluation has one sample, and fails: {summarize_error(error)}",
            "Name the axis in squeeze(), or use a test DataLoader with drop_last and a full batch.",
        ) from error


def _make_shape_error(name: str) -> ConfigError:
    return ConfigError(
        "task",
        f"the shape of the sum {name!r} changes",
        "Return sums of a fixed shape; for other metrics, such as AUC, use a torchmetrics.Metric.",
    )


def _find_sample_axes(
    task: Task, model: FlatModel, samples: SampleSet, batch_size: int
) -> dict[str, int]:
    """Return the results of `metrics` that have a value for each sample, and along which axis.

    A sum is not empty, and keeps its shape if each sample of a batch occurs twice. If no such batch
    can be evaluated, an axis counts whose values move with the samples.
    """
    if not has_own_method(task, "metrics") or not len(samples):
        return {}

    def try_batch(positions: torch.Tensor) -> dict[str, torch.Tensor]:
        with (
            OptionalTrial("the metrics"),  # the evaluation reports what fails on a real batch
            enter_evaluation(task, model) as evaluator,
            preserve_state(None, task),
        ):
            reset_metric_objects(task, model.device)
            return evaluator.compute_sums(copy_batch(samples.get_batch(positions)))
        return {}

    count = min(batch_size, len(samples))
    # The probe is doubled, and should then still fit the memory.
    for size in (min(count, PROBED_SAMPLES, max(2, batch_size // 2)), count):
        positions = torch.linspace(0, len(samples) - 1, size).long()
        if (once := try_batch(positions)) and (twice := try_batch(positions.repeat(2))):
            return {
                name: _find_growing_axis(part.shape, twice.get(name, part).shape)
                for name, part in once.items()
                if twice.get(name, part).shape != part.shape or not part.numel()
            }
    once, moved = (try_batch(torch.arange(count).roll(shift)) for shift in (0, 1))
    return {
        name: axis
        for name, part in once.items()
        for axis in reversed(range(part.ndim))
        if part.shape[axis] == count and not _ignores_order(part, moved.get(name), axis)
    }


def _find_growing_axis(once: torch.Size, twice: torch.Size) -> int:
    axes = (axis for axis, size in enumerate(once) if not size or (size,) != twice[axis : axis + 1])
    return next(axes, 0)


def _ignores_order(part: torch.Tensor, moved: torch.Tensor | None, axis: int) -> bool:
    """Return whether different values have stayed in their places, though the samples moved."""
    if moved is None or moved.shape != part.shape:
        return False
    return part.allclose(moved, rtol=1e-4) and not part.allclose(part.roll(1, axis), rtol=1e-4)


def iter_sample_metrics(
    task: Task, model: FlatModel, samples: SampleSet
) -> Iterator[dict[str, float]]:
    """Yield the scalar metrics of each sample, which the model sees apart from all others."""
    with enter_evaluation(task, model) as evaluator:
        for batch in _iter_scored_batches(task, samples, 1):
            values = evaluator.compute_sums(batch)
            yield {name: float(value) for name, value in values.items() if not value.ndim}


class BatchEvaluator:
    """Computes the metrics of batches, none of which changes the model for the next one."""

    def __init__(self, task: Task, model: FlatModel) -> None:
        self._task = task
        self._model = model
        self._modes = [(part, part.training) for part in model.module.modules()]
        self._buffer_names = {*model.buffer_layout.names}
        self._needs_training_mode = False
        self._batches = 0
        self._has_changed = False
        self._is_watching = True
        self._snapshot: StateSnapshot | None = None

    @contextmanager
    def preserve_model(self) -> Iterator[None]:
        """Put the model into evaluation mode, and then undo what a user's code has changed."""
        with use_eval_mode(self._model.module):
            if has_user_model_or_task(self._task):
                self._snapshot = StateSnapshot(
                    {"": self._model.module}, MAX_RESTORED_BYTES, is_metric_object
                )
            try:
                yield
            finally:
                self._undo_metrics(lambda name: True)

    def compute_sums(self, batch: Batch) -> dict[str, torch.Tensor]:
        """Return the metrics of a batch and its loss, float64.

        Raises:
            ConfigError: if the task has no metrics, or if they are invalid.
        """
        batch = move_batch(batch, self._model.device)
        sums = _call_metrics(self._task, self._model, batch)
        self._model.summed_batch_results.update(find_batch_results(self._task, sums))
        # Comparing the state can take as long as a small batch, so code that has changed nothing
        # in the first batch is checked again only at the end.
        self._is_watching = self._has_changed or not self._batches
        self._batches += 1
        if "loss" not in sums:
            if self._is_watching:
                self._undo_metrics(lambda name: True)
            sums["loss"] = self._compute_loss(batch) * sums["examples"]
        elif self._is_watching and self._buffer_names:  # caches may serve all batches
            self._undo_metrics(self._buffer_names.__contains__)
        return sums

    def _undo_metrics(self, selects: Callable[[str], bool]) -> None:
        if self._snapshot is not None and (undone := self._snapshot.restore(selects)):
            self._has_changed = True
            saved = self._buffer_names.union(dict(self._model.module.named_parameters()))
            self._model.changed_by_evaluation.update(saved.intersection(undone))

    def _compute_loss(self, batch: Batch) -> torch.Tensor:
        if self._needs_training_mode:
            return self._call_loss_in_training_mode(batch)
        if self._model in _have_evaluation_loss:
            return self._call_loss(batch)
        output_types: set[type] = set()
        try:
            with _record_output_types(self._model.module, output_types):
                loss = self._call_loss(batch)
        except Exception as error:
            if is_lack_of_memory(error):
                raise
            self._needs_training_mode = True
            # Undoing what the first call has changed may have removed its hook too.
            with _record_output_types(self._model.module, output_types):
                loss = self._call_loss_in_training_mode(batch)
            self._report_training_mode(error, is_detector=len(output_types) > 1)
        else:
            _have_evaluation_loss.add(self._model)
        return loss

    def _report_training_mode(self, error: Exception, is_detector: bool) -> None:
        """Log why the loss needs training mode; a detector has no losses in evaluation mode."""
        line = f"the loss is computed in training mode, after {summarize_error(error)}"
        warn_once(log.info if is_detector else log.warning, line)
        if not is_detector:
            self._model.errors_in_evaluation_mode.add(type(error).__name__)

    def _call_loss_in_training_mode(self, batch: Batch) -> torch.Tensor:
        former = [(part, part.training) for part, _ in self._modes]
        for part, mode in self._modes:
            part.training = mode
        loss = self._call_loss(batch)
        for part, mode in former:  # a snapshot lacks the mode of TorchScript
            part.training = mode
        return loss

    def _call_loss(self, batch: Batch) -> torch.Tensor:
        module = self._model.module
        if not (self._is_watching or self._needs_training_mode):
            return self._task.loss(module, batch).cpu().double()
        of_task = StateSnapshot(
            {"task": self._task}, MAX_RESTORED_BYTES, lambda part: part is module
        )
        networks = _count_networks(self._task)
        try:
            return self._task.loss(module, batch).cpu().double()
        finally:
            # A network that the loss makes at its first call must not be made for each batch.
            is_kept = _count_networks(self._task) > networks
            self._has_changed |= is_kept
            for snapshot in filter(None, (None if is_kept else of_task, self._snapshot)):
                self._has_changed |= bool(snapshot.restore())


@contextmanager
def _record_output_types(module: torch.nn.Module, types: set[type]) -> Iterator[None]:
    """Add the types of what a model returns in the block to `types`."""
    if isinstance(module, torch.jit.ScriptModule):  # it takes no hooks
        yield
        return
    with module.register_forward_hook(lambda _, inputs, outputs: types.add(type(outputs))):
        yield


def _count_networks(task: Task) -> int:
    return sum(isinstance(value, torch.nn.Module) for value in vars(task).values())


@contextmanager
def enter_evaluation(
    task: Task, model: FlatModel, description: str = "the metrics"
) -> Iterator[BatchEvaluator]:
    """Prepare a model for passes that leave no trace; `description` names them in errors."""
    model.enter()
    evaluator = BatchEvaluator(task, model)
    with (
        # A fixed seed makes the metrics repeatable even if the samples or the model are random.
        seeded_rng(0, user_code=True),
        evaluator.preserve_model(),
        torch.no_grad(),
        seeded_gpu_rng(0, model.device),
        use_threads(model.threads),
        guard_user_code(description),
    ):
        yield evaluator


def _iter_scored_batches(task: Task, samples: SampleSet, size: int) -> Iterator[Batch]:
    """Yield all samples in order; a reconstruction's batches say which values are made up."""
    # A user's `metrics` expects the batches of training.
    scores_inputs = type(task).metrics is Reconstruction.metrics
    batches = samples.iter_batches(size)
    if has_user_model_or_task(task):
        batches = map(copy_batch, batches)
    for number, batch in enumerate(batches):
        where = slice(number * size, (number + 1) * size)
        is_made_up = samples.find_made_up(where) if scores_inputs else None
        if is_made_up is not None and isinstance(batch, torch.Tensor):
            yield PartlyMeasuredBatch(batch, is_made_up)
        else:
            yield batch


def check_metrics(
    task: Task, model: FlatModel, samples: SampleSet, evaluate: Evaluate
) -> dict[str, torch.Tensor]:
    """Compute the metrics of a few samples before a run, and return their sums.

    Args:
        task: defines the metrics.
        model: the model.
        samples: the samples for evaluation, prepared for the model.
        evaluate: the settings, with a metric that the task must have if models are compared.

    Raises:
        ConfigError: if the task lacks that metric, or if its metrics are invalid.
        UserCodeError: if the user's code fails.
    """
    with seeded_rng(0), preserve_state(None, task):
        sums = compute_metric_sums(task, model, select_checked_samples(samples))
        metrics = compute_metrics(task, sums)
    model.changed_by_evaluation.clear()  # an untrained layer may initialize itself in any mode
    if evaluate.compares and evaluate.metric not in metrics:
        metric_names = ", ".join(metrics)
        raise ConfigError(
            "evaluate.metric", f"the task has no metric {evaluate.metric!r}; it has {metric_names}"
        )
    return sums


def check_noisy_metrics(config: Config, task: Task) -> None:
    """Raise ConfigError if devices that add noise lack the metric that compares models."""
    if not (config.is_noisy and config.evaluate.compares):
        return
    if config.evaluate.metric not in (names := find_metric_limits(task)):
        raise ConfigError(
            "evaluate.metric",
            f"with privacy.epsilon, devices have no metric {config.evaluate.metric!r}; they have "
            f"{', '.join(names)}",
        )


def select_checked_samples(samples: SampleSet) -> SampleSet:
    """Return at most `MAX_CHECKED_SAMPLES` samples or one batch, for a trial of the evaluation."""
    # Evenly spaced samples cover all classes even if the data are sorted by class.
    count = min(len(samples), MAX_CHECKED_SAMPLES)
    if size := samples.batch_size:  # the user's code may need whole batches
        count = min(len(samples), max(size, count - count % size))
    return samples.take_subset(torch.arange(count) * len(samples) // count)


def _call_metrics(task: Task, model: FlatModel, batch: Batch) -> dict[str, torch.Tensor]:
    """Return the results of a task's `metrics`, float64.

    Raises:
        ConfigError: if the task has no metrics, or if they are invalid.
    """
    try:
        with guard_inherited_method(task, "metrics"):
            sums = task.metrics(model.module, batch)
    except NotImplementedError:
        # If the task overrides `metrics`, the exception comes from the user's own code.
        if type(task).metrics is not Task.metrics:
            raise
        raise ConfigError(
            "task",
            f"{type(task).__name__} defines no metrics",
            'Implement metrics(model, batch), which returns sums and "examples".',
        ) from None
    if not isinstance(sums, Mapping) or not all(isinstance(name, str) for name in sums):
        raise ConfigError("task", f"metrics must return {{name: sum}}, not {sums!r:.200}")
    if "examples" not in sums:
        raise ConfigError("task", "metrics must return the number of samples as 'examples'")
    examples = float(_to_float64_sum("examples", sums["examples"]))
    if not examples > 0:
        raise ConfigError("task", f"metrics returned {sums['examples']} as 'examples'")
    objects = [name for name, value in sums.items() if is_metric_object(value)]
    for name in objects:
        if find_metric_objects(task).get(name) is not sums[name]:
            raise ConfigError(
                "task",
                f"metrics returns a torchmetrics object as {name!r}",
                f"Create it once, as self.{name}, and only call its update in metrics.",
            )
    return {name: _to_float64_sum(name, sums[name]) for name in sums if name not in objects}


def _to_float64_sum(name: str, value: Any) -> torch.Tensor:
    """Return a metric's sum over a batch, float64."""
    try:
        return torch.as_tensor(value).detach().cpu().double()
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError("task", f"the metric {name!r} is not a number: {value!r:.200}") from None


def compute_metrics(task: Task, sums: MetricSums) -> dict[str, float]:
    """Return the metrics that a task computes from sums over all samples.

    Raises:
        UserCodeError: if the user's code fails.
        ConfigError: if its result is invalid.
    """
    own = {name.removeprefix(UNSUMMED_PREFIX): value for name, value in sums.items()}
    own = {name: value for name, value in own.items() if not name.startswith(STATE_PREFIX)}
    has_objects = len(own) < len(sums)
    # With the generators' lock, since the nodes of one process may share a Metric.
    with seeded_rng(0) if has_objects else nullcontext(), guard_user_code("compute"):
        results = compute_metric_objects(task, sums) if has_objects else {}
        # The sums are on the host, so tensors such as class weights must be there too.
        with keep_task_on_host(task) if has_own_method(task, "compute") else nullcontext():
            metrics = _call_compute(task, own)
        try:
            # A sum with a Metric's name has only its values for single batches.
            results = {key: results[key] for key in results if key in own or key not in metrics}
            return {str(name): float(value) for name, value in metrics.items()} | results
        except (AttributeError, TypeError, ValueError, RuntimeError):
            raise ConfigError(
                "task", f"compute must return {{name: number}}, not {metrics!r:.200}"
            ) from None


def _call_compute(task: Task, sums: MetricSums) -> dict[str, float]:
    """Return `task.compute`; only the loss is defined if it divides a plain number by zero."""
    try:
        return task.compute(sums)
    except ZeroDivisionError as error:  # such as a recall on a device that lacks the class
        problem = "`compute` has divided by zero, so only the loss has a value for these samples"
        remedy = "Return NaN for the metric that is undefined, to keep the others"
        if location := locate_user_error(error):
            remedy += f":\n{location}"
        warn_once(log.warning, Finding("undefined-metrics", problem, remedy))
        loss = float(sums["loss"] / sums["examples"]) if "loss" in sums else nan
        return {task.config.evaluate.metric: nan, "loss": loss}


def compute_metrics_from_devices(task: Task, evaluation: EvaluationSums) -> dict[str, float]:
    """Return the final metrics, such as accuracy, from the devices' summed evaluations."""
    if has_noise(evaluation):
        return compute_noisy_metrics(task, evaluation)
    # Copies, since a user's `compute` may change its sums in place.
    return compute_metrics(task, {name: torch.tensor(v) for name, v in evaluation.sums.items()})


def compute_anomaly_threshold(
    task: Task, model: FlatModel, device_samples: Sequence[SampleSet]
) -> float | None:
    """Return the 99th percentile of reconstruction errors of tables or sound; otherwise None.

    Args:
        task: the task.
        model: the task's model.
        device_samples: the training samples of some devices, prepared for the model.
    """
    if not device_samples or not isinstance(task, Reconstruction):
        return None
    if not task.facts.columns and task.config.data.dataset.sound is None:
        return None
    with enter_evaluation(task, model, "scores"):
        batches = (
            part.get_batch(torch.arange(0, len(part), 1 + len(part) // MAX_THRESHOLD_SAMPLES))
            for part in device_samples
        )
        scores = [task.scores(model.module, move_batch(batch, model.device)) for batch in batches]
    errors = [batch_scores["mse"].float().cpu() for batch_scores in scores if "mse" in batch_scores]
    quantile = float(torch.cat(errors).quantile(0.99)) if errors else nan
    return quantile if isfinite(quantile) else None


def should_evaluate_at_devices(config: Config, test: SampleSet | None) -> bool:
    """Return whether the devices, rather than the cloud, evaluate the models.

    Args:
        config: the configuration.
        test: the cloud's test samples, or None.

    Raises:
        ConfigError: if the cloud must evaluate, but has no test samples.
    """
    if config.evaluate.at == "cloud" and test is None:
        raise ConfigError(
            "evaluate.at",
            "the cloud has no data for evaluation",
            "Put data into its data.root, or let devices hold out a part of theirs: "
            "evaluate: {at: devices}, data: {validation: 0.1}.",
        )
    privacy = config.privacy
    lacks_budget = privacy is not None and privacy.is_noisy and privacy.metrics_noise is None
    if test is None and (lacks_budget or (privacy is not None and config.overlap.rounds)):
        if config.evaluate.is_required:
            raise ConfigError(
                "evaluate", f"models must be compared, but {explain_missing_metric(config)}"
            )
        return False
    if not config.data.is_own:
        if test is None and (config.evaluate.is_required or config.devices_evaluate):
            raise make_no_evaluation_data_error()
        return config.devices_evaluate
    at_devices = config.evaluate.at == "devices" or bool(config.personal) or test is None
    if at_devices and config.overlap.rounds:
        raise ConfigError(
            "overlap.rounds",
            "should be 0: the cloud has no data for evaluation, and devices are one global "
            "model behind",
            "Put data into the cloud's data.root.",
        )
    return at_devices


def make_no_evaluation_data_error() -> ConfigError:
    """Return the error for a run that must compare models, but has no data for evaluation."""
    return ConfigError(
        "evaluate",
        "models must be compared, but there are no data for their evaluation",
        "Set data.validation: 0.1, or `test` of the data set, or put data into the cloud's "
        "data.root.",
    )
