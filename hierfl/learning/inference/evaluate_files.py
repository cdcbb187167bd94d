"""Evaluates a saved model for `hierfl evaluate`, and loads samples for it from a path."""

from __future__ import annotations

import io
import logging
import math
from collections.abc import Callable
from contextlib import redirect_stdout
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from hierfl.config import CLOUD, Config
from hierfl.config.data_section import Dataset, Npz
from hierfl.config.user_modules import has_own_loader
from hierfl.datastats.facts import Facts
from hierfl.errors import ConfigError, DataError
from hierfl.file_names import RunFiles
from hierfl.learning.data.loader_results import convert_loader_results
from hierfl.learning.data.preprocessing import PreparedSamples
from hierfl.learning.data.profiling import measure_profile
from hierfl.learning.data.readers.base import (
    ModelInputFiles,
)
from hierfl.learning.data.readers.registry import make_reader
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.data.statistics import compute_data_facts
from hierfl.learning.data.types import Data, TargetKind
from hierfl.learning.inference.alarms import add_alarms
from hierfl.learning.inference.given_path import (
    PYTHON_ADVICE,
    LoaderTrial,
    isolate_file,
    require_reading,
)
from hierfl.learning.inference.predict_tables import CsvScorer
from hierfl.learning.inference.saved_model import SavedModel
from hierfl.learning.inference.scaling_check import require_device_scaling
from hierfl.learning.inference.scores_file import check_output_is_not_input, open_scores_file
from hierfl.learning.runtime.dataset_sources import (
    BUILTIN_DATASET_FACTS,
    DATASET_SOURCES,
    find_dataset_folder,
)
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import (
    accepts_any_keyword,
    guard_user_code,
    import_user_object,
)
from hierfl.learning.splitting.layout import Mask
from hierfl.learning.training.evaluation import (
    choose_central_batch_size,
    choose_evaluation_batch_size,
    evaluate_model,
)
from hierfl.learning.training.node_data import (
    NodeData,
    convert_tables,
    convert_to_samples,
    load_node_data,
    make_node,
    prepare_samples,
    read_dataset_classes,
)
from hierfl.learning.training.target_kinds import adopt_soft_targets, summarize_samples
from hierfl.learning.training.tasks import Task, choose_sample_form, has_own_method
from hierfl.learning.training.trained_samples import drop_learnt_cloud_samples, find_learnt_samples
from hierfl.signatures import read_signature

log = logging.getLogger(__name__)

UNKNOWN_SAMPLES_WARNING = (
    "there is no complete record here of the samples that this model has learnt, so these metrics "
    "are its score only if the samples are new to it"
)


def evaluate_saved_model(
    run: SavedModel,
    data: Path | None,
    out: Path | None,
    measure_alarms: Callable[[], dict[str, float]] = dict,
) -> dict[str, float]:
    """Return the metrics of a run's model; optionally write its output for each sample.

    Args:
        run: the saved model, from a run folder or a model folder.
        data: a file or a folder in the format of the run's data; None: the cloud's data.
        out: the path of a CSV file or a workbook with a row per sample; None: no file.
        measure_alarms: returns the metrics of the alarms on all rows of `data`.

    Returns:
        The metrics on the samples that the model has not learnt, and those of its alarms; empty
        without targets and labels. A name begins with `train_` if learnt samples have counted.

    Raises:
        HierflError: for a failure that the user can correct.
    """
    check_output_is_not_input(out, [] if data is None else [data])
    samples: SampleSet
    is_learnt: Mask | None
    if data is None:
        samples, targets = _load_cloud_samples(run)
        is_learnt = np.zeros(len(samples), bool)
    else:
        loaded, source, targets = _read_path(run, data, targets=True)
        unprepared = loaded.require_train_samples()
        samples = prepare_samples(run.task.config, loaded, unprepared, run.facts)
        weights = run.folder / run.file
        is_learnt = find_learnt_samples(run.config, weights, source, unprepared, run.facts)
    model = run.flat()
    if out is not None:
        _write_scores(run, data, samples, out)
    alarms = measure_alarms()
    if is_learnt is None:
        is_learnt = np.zeros(len(samples), bool)
        if targets or alarms:
            log.warning("%s", UNKNOWN_SAMPLES_WARNING)
    if alarms and is_learnt.any():  # an alarm depends on the rows before it, so none is left out
        log.warning("the model has learnt some of these rows: to test its alarms, give new ones")
        alarms = {f"train_{name}": value for name, value in alarms.items()}
    if not targets:
        return alarms
    batch_size = choose_evaluation_batch_size(run.config.algorithm.min_batch_size)
    if data is None:
        batch_size = choose_central_batch_size(run.config)
    prefix = ""
    if is_learnt.all():
        log.warning("the model has learnt all these samples: for its score, give new ones")
        prefix = "train_"
    elif is_learnt.any():
        log.warning("the metrics leave out %d samples that the model has learnt", is_learnt.sum())
        unseen = unprepared.take_subset(torch.from_numpy(np.flatnonzero(~is_learnt)))
        samples = prepare_samples(run.task.config, loaded, unseen, run.facts)
    metrics = evaluate_model(run.task, model, samples.drop_short_batch(), batch_size)
    metrics = {prefix + name: value for name, value in metrics.items()}
    return metrics | alarms | metrics  # a task's own metrics come first, and keep their values


def _write_scores(run: SavedModel, data: Path | None, samples: SampleSet, out: Path) -> None:
    if run.predictor.recent_past:
        if data is None:
            raise ConfigError("--out", "this model scores rows in their order", "Add --data FILE.")
        scorer = CsvScorer(run.predictor, run.predictor.csv_settings)
        with open_scores_file(out) as write:
            for _, scores in scorer.score_files([data], follow=False):
                write(add_alarms(scores, run.alarms.threshold), "")
    else:
        threshold = run.alarms.threshold if run.alarms.scorer else None  # else `mse` is the error
        with open_scores_file(out) as write:
            for scores in run.predictor.score_prepared_samples(samples):
                write(add_alarms(scores, threshold), "")


def _load_cloud_samples(run: SavedModel) -> tuple[SampleSet, bool]:
    where = "the cloud of this run"
    samples = None
    if run.config.data.dataset.name is None and not (run.folder / RunFiles.CONFIG).exists():
        where = "a model folder"
    else:
        loaded = load_node_data(run.config, CLOUD)
        loaded = drop_learnt_cloud_samples(run.folder / run.file, loaded)
        for remark in loaded.remarks:
            if remark not in loaded.logged_remarks:
                log.warning("%s", remark)
        if loaded.test is not None:
            samples = prepare_samples(run.config, loaded, loaded.test, run.facts)
        if loaded.facts is not None and loaded.test is not None:
            _warn_of_unusual_samples(run, loaded.facts, loaded.test, "the cloud's data")
    if samples is None:
        raise DataError(
            f"there are no data for the evaluation: {where} has none", "Use --data FILE_OR_FOLDER."
        )
    return samples, True


def load_samples_from_path(
    run: SavedModel, path: Path, targets: bool = True
) -> tuple[PreparedSamples, bool]:
    """Load samples from a path; return them, and whether they have the task's targets.

    Args:
        run: the saved model, whose reader and preprocessing are used.
        path: a file or a folder.
        targets: whether to read the targets of tables and arrays, if the files have them.
    """
    loaded, _, targets = _read_path(run, path, targets)
    samples = loaded.require_train_samples()
    return prepare_samples(run.task.config, loaded, samples, run.facts), targets


def _read_path(run: SavedModel, path: Path, targets: bool) -> tuple[NodeData, Data, bool]:
    """Return a path's samples as `train`, these before transforms, and if they have targets."""
    if not path.exists():
        raise ConfigError("--data", f"{path} does not exist")
    require_device_scaling(run.folder, run.config)
    needs_each_sample = not targets  # as for `hierfl predict`
    config, targets = override_data_path(run, path, targets)
    run.task.config = config
    with require_reading(config, run.task, CLOUD, path) as opened:
        source = _load_tables(run.task, run.facts, targets)
    data = convert_to_samples(config, source, run.facts)
    if has_own_loader(config, run.task):

        def load(task: Task) -> Data:
            return convert_to_samples(config, _load_tables(task, run.facts, targets), run.facts)

        trial = LoaderTrial(run.task, load, path, data, opened)
        with redirect_stdout(io.StringIO()):  # the loader has printed its lines once
            trial.require_dependence(run.config)
            if needs_each_sample:
                trial.require_whole_files()
            # The loader may keep something in its module, such as a scaling that its Dataset uses.
            _load_tables(run.task, run.facts, targets)
    if source.test is not None:
        source = replace(source, train=source.test, groups=None)
    samples = data.train if data.test is None else data.test
    if not len(samples):
        raise DataError(f"{path}: there are no samples")
    check_samples_match_model(run, data, samples, path, run.task.targets if targets else "none")
    return NodeData(run.task, samples, None, run.facts, data), source, targets


def _load_tables(task: Task, facts: Facts, targets: bool) -> Data:
    """Return what a task loads from its `data.root`, before transforms and the encoder."""
    config = task.config
    # As in the run, so that random samples or a random split are the same in each call.
    with seeded_rng(config.seed % 2**63, user_code=True), guard_user_code(config.task):
        data = task.load(make_node(config, CLOUD))
    if ":" in config.task or ":" in str(config.data.dataset):
        converted = convert_loader_results(
            data, choose_sample_form(task, targets), None, has_own_method(task, "loss")
        )
        data, classes = read_dataset_classes(config, task, data, converted)
        if classes.names and not classes.is_ignored and data.labels is None and facts.class_names:
            data = replace(data, labels=classes.names)
    return convert_tables(data, has_text_encoder=config.data.encoder is not None)


def check_samples_match_model(
    run: SavedModel, data: Data, samples: SampleSet, path: Path, targets: TargetKind
) -> None:
    """Raise a DataError if the samples' shapes, columns or classes do not fit the model."""
    moments = run.facts.inputs is not None
    if run.facts.target_shape is None and has_own_method(run.task, "loss"):
        targets = "none"
    if targets == "none":
        found_facts = compute_data_facts(data, samples, targets, moments)
    else:
        (found_facts,), _ = summarize_samples(run.task, data, [samples], moments)
    new_facts = adopt_soft_targets(run.task, run.facts, found_facts)
    if targets == "none":
        new_facts = replace(new_facts, target_shape=run.facts.target_shape)
    if not run.facts.columns:
        new_facts = replace(new_facts, columns=())  # the model takes them by position
    if difference := run.facts.difference(new_facts, "the run", str(path)):
        raise DataError(f"the model cannot be applied to these data: {difference}")
    unknown = run.facts.unknown_labels(new_facts) if targets == "classes" else []
    if unknown and not run.facts.class_names:
        run.flat()  # which finds out the model's width
        width = (run.task.model_traits.output_shape or (0,))[0]
        unknown = [label for label in unknown if label not in range(width)]
    if unknown:
        raise DataError(
            f"{path}: there is the class {unknown[0]!r}, for which the model has no output"
        )
    _warn_of_unusual_samples(run, found_facts, samples, str(path))


def _warn_of_unusual_samples(
    run: SavedModel, facts: Facts, samples: SampleSet, source: str
) -> None:
    """Compare the time steps and ranges of samples, whose summary is `facts`, with the model's."""
    if run.facts.profile is None or not (profile := measure_profile(run.config, facts, samples)):
        return
    run.checker.check_time_steps((source, step) for step, _ in profile.time_steps)
    row_count = len(samples) * math.prod((facts.shape or ())[:-1])
    run.checker.check_ranges(source, profile.ranges, row_count)


def is_trained_on_builtin_dataset(run: SavedModel) -> bool:
    """Return whether a model was trained on a built-in data set, with no custom `Task.load`."""
    return (
        run.config.data.dataset.name in BUILTIN_DATASET_FACTS and type(run.task).load is Task.load
    )


def _check_loader_accepts_path(name: str, path: Path) -> None:
    """Raise a ConfigError if the user's data function has no parameter for the path."""
    function = import_user_object(name, "data.dataset")
    if not accepts_any_keyword(function) and not {"root", "node"} & {
        *read_signature(function).parameters
    }:
        raise ConfigError(
            "--data",
            f"{name} cannot read {path}: it has no parameter root",
            PYTHON_ADVICE,
        )


def _has_dataset_files(name: str, path: Path) -> bool:
    """Return whether a built-in data set's files are in `path`, not just on this machine."""
    source = DATASET_SOURCES.get(name)
    folder = find_dataset_folder(source, path) if source is not None and path.is_dir() else None
    return folder is not None and folder.is_relative_to(path)


def override_data_path(run: SavedModel, path: Path, targets: bool) -> tuple[Config, bool]:
    """Return the run's configuration changed to read `path`, and whether targets are read."""
    config = run.config
    root, file = (path, None) if path.is_dir() else (path.parent, path.name)
    update: dict[str, object] = {"root": root}
    dataset = config.data.dataset
    if is_trained_on_builtin_dataset(run) and not _has_dataset_files(str(dataset.name), path):
        # For a model of a built-in data set, any other input is read as .npz files.
        dataset = Dataset(npz=Npz())
    if ":" in str(dataset.name) and type(run.task).load is Task.load:
        _check_loader_accepts_path(str(dataset.name), path)
    if file is not None and dataset.name is not None and has_own_loader(config, run.task):
        update["root"] = isolate_file(path, run.task)
    if dataset.name is None:
        reader = make_reader(dataset)
        is_model_folder = not (run.folder / RunFiles.CONFIG).exists()
        inputs = ModelInputFiles(root, file, run.facts, targets, is_model_folder)
        with guard_user_code(str(dataset)):
            changes, targets = reader.adapt_settings(inputs)
        update["dataset"] = dataset.with_reader_settings(reader.settings.model_copy(update=changes))
    data = config.data.model_copy(update=update)
    return config.model_copy(update={"data": data}), targets
