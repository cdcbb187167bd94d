"""Evaluates the model of a finished run, and writes its output for each sample."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from glob import escape
from inspect import signature
from math import isfinite, nan
from pathlib import Path

import torch

from hierfl.config import CLOUD, Config
from hierfl.config.data_section import Csv, Dataset, Npz
from hierfl.errors import ConfigError, DataError, HierflError
from hierfl.learning.data import Data, Targets
from hierfl.learning.evaluation import evaluate, evaluation_size
from hierfl.learning.flat_model import FlatModel
from hierfl.learning.loaded import (
    Loaded,
    devices_here,
    known,
    load_data,
    node_of,
    prepared,
    with_samples,
)
from hierfl.learning.model_folder import of_run
from hierfl.learning.models import evaluating
from hierfl.learning.predict import Predictor
from hierfl.learning.prepare import Prepared
from hierfl.learning.processor import moved
from hierfl.learning.readers.dialect import places_of
from hierfl.learning.readers.files import halves
from hierfl.learning.readers.npz import arrays_in
from hierfl.learning.readers.records import CsvFile
from hierfl.learning.samples import Samples, drawing
from hierfl.learning.saved import SavedModel
from hierfl.learning.scores_file import check_not_read, scores_file
from hierfl.learning.setup import evaluation_samples
from hierfl.learning.sources import FORMS, SOURCES, find
from hierfl.learning.survey import survey
from hierfl.learning.tasks import Reconstruction, Task
from hierfl.learning.user_code import guard, load_own, takes_any
from hierfl.protocol.names import ABSENT

TRIED = 5000
"""The most samples of a device that decide which errors are unusual."""


def score(run: SavedModel, data: Path | None, out: Path | None) -> dict[str, float]:
    """Return the metrics of a run's model; optionally write its output for each sample.

    Args:
        run: the run.
        data: a file or a folder in the format of the run's data; None: the cloud's data.
        out: the path of a CSV file or a workbook with a row per sample; None: no file.

    Returns:
        The metrics; empty if the samples have no targets.

    Raises:
        HierflError: for a failure that the user can correct.
    """
    check_not_read(out, [] if data is None else [data])
    samples, targets = _cloud_data(run) if data is None else user_data(run, data)
    model = run.flat()
    if out is not None:
        predictor = Predictor(model.module.eval(), run.task, run.config, run.facts)
        with scores_file(out) as write:
            for scores in predictor.of_prepared(samples):
                write(scores, "")
    if not targets:
        return {}
    return evaluate(run.task, model, samples, evaluation_size(run.config.algorithm.batch_size))


def threshold(task: Task, model: FlatModel, parts: Sequence[Samples]) -> float | None:
    """Return the error that one in a hundred samples exceeds; None: no rows are reconstructed.

    Args:
        task: the task.
        model: its model.
        parts: the training samples of some devices, prepared for the model.
    """
    if not parts or not isinstance(task, Reconstruction) or not task.facts.columns:
        return None
    model.enter()
    with evaluating(model.module), torch.no_grad(), drawing(0, user_code=False), guard("scores"):
        batches = (part.batch(torch.arange(0, len(part), 1 + len(part) // TRIED)) for part in parts)
        scores = [task.scores(model.module, moved(batch, model.device)) for batch in batches]
    errors = [one["mse"].float().cpu() for one in scores if "mse" in one]
    found = float(torch.cat(errors).quantile(0.99)) if errors else nan
    return found if isfinite(found) else None


def threshold_of(run: SavedModel) -> float | None:
    """Return the stored `threshold` of a model, or that of its run's tables on this machine."""
    config, parts = run.config, []
    if not (run.folder / "config.yaml").exists():
        return of_run(run.folder).get("threshold")
    if isinstance(run.task, Reconstruction) and config.data.dataset.csv:
        for name in devices_here(config)[: 10 if config.data.is_own else 1]:
            with suppress(HierflError):
                loaded = load_data(config, name)
                if not run.facts.difference(known(loaded), "the run", name):
                    parts.append(prepared(config, loaded, loaded.held(), run.facts))
    return threshold(run.task, run.flat(), parts) if parts else None


def _cloud_data(run: SavedModel) -> tuple[Samples, bool]:
    where = "the cloud of this run"
    if run.config.data.dataset.name is None and not (run.folder / "config.yaml").exists():
        where, samples = "a model folder", None
    else:
        loaded = load_data(run.config, CLOUD)
        samples = evaluation_samples(run.config, loaded, run.facts)
    if samples is None:
        raise DataError(
            f"there are no data for the evaluation: {where} has none", "Use --data FILE_OR_FOLDER."
        )
    return samples, True


def user_data(run: SavedModel, path: Path, targets: bool = True) -> tuple[Prepared, bool]:
    """Load samples from a path; return them, and whether they have the task's targets.

    Args:
        run: the run.
        path: a file or a folder.
        targets: whether to read the targets of tables and arrays, if they are there.
    """
    if not path.exists():
        raise ConfigError("--data", f"{path} does not exist")
    config, targets = _with_path(run, path, targets)
    run.task.config = config
    with guard(run.config.task):
        data = run.task.load(node_of(config, CLOUD))
    data = with_samples(config, data, run.facts)
    samples = data.train if data.test is None else data.test
    if not len(samples):
        raise DataError(f"{path}: there are no samples")
    _check(run, data, samples, path, run.task.targets if targets else "none")
    loaded = Loaded(run.task, samples, None, run.facts, data)
    return prepared(config, loaded, samples, run.facts), targets


def _check(run: SavedModel, data: Data, samples: Samples, path: Path, targets: Targets) -> None:
    """Raise a DataError if the run's model has not learnt from samples like these."""
    found = survey(data, samples, targets, run.facts.inputs is not None)
    if targets == "none":
        found = replace(found, target_shape=run.facts.target_shape)
    if not run.facts.columns:
        found = replace(found, columns=())  # tables had no names when this run was made
    if difference := run.facts.difference(found, "the run", str(path)):
        raise DataError(f"the model cannot be applied to these data: {difference}")
    if targets == "classes" and (unknown := run.facts.unknown_labels(found)):
        raise DataError(
            f"{path}: there is the class {unknown[0]!r}, for which the model has no output"
        )


def is_built_in(run: SavedModel) -> bool:
    """Return whether a run's data are a built-in data set, not those that its own task loads."""
    return run.config.data.dataset.name in FORMS and type(run.task).load is Task.load


def _check_reads(name: str, path: Path) -> None:
    """Raise a ConfigError if the user's function for data would load the same from every path."""
    function = load_own(name, "data.dataset")
    if not takes_any(function) and not {"root", "node"} & {*signature(function).parameters}:
        raise ConfigError(
            "--data",
            f"{name} cannot read {path}: it has no parameter root",
            "In Python, hierfl.load_model(RUN).predict(inputs) takes any inputs.",
        )


def _has_files(name: str, path: Path) -> bool:
    """Return whether a path has the files of a built-in data set, which others may have, too."""
    source = SOURCES.get(name)
    place = find(source, path) if source is not None and path.is_dir() else None
    return place is not None and place.is_relative_to(path)


def _with_path(run: SavedModel, path: Path, targets: bool) -> tuple[Config, bool]:
    """Return the configuration with another path of the data, and whether they have targets."""
    config = run.config
    root, file = (path, None) if path.is_dir() else (path.parent, path.name)
    update: dict[str, object] = {"root": root}
    dataset = config.data.dataset
    if is_built_in(run) and not _has_files(str(dataset.name), path):
        dataset = Dataset(npz=Npz())
    if ":" in str(dataset.name) and type(run.task).load is Task.load:
        _check_reads(str(dataset.name), path)
    if dataset.name is None:
        key, keys = dataset.reader
        changed: dict[str, object] = {"test": None}
        if file is not None and "files" in type(keys).model_fields:
            changed["files"] = escape(file)
        if isinstance(keys, Csv | Npz):
            first = halves(root, str(changed.get("files", keys.files)), None)[0][0]
            if isinstance(keys, Csv):
                table = CsvFile(first, keys)
                targets &= ABSENT not in places_of(keys.target or (), table.names)
                changed["features"] = run.facts.sources
                changed["categories"] = tuple(run.facts.categories) or None
                is_run = (run.folder / "config.yaml").exists()
                if not is_run and table.dialect.separator != keys.delimiter:
                    changed["decimal"] = None  # a device has remembered it of other files
            elif keys.target:
                targets &= keys.target in arrays_in(first)
            if not targets:
                changed["target"] = None
        update["dataset"] = Dataset(**{key: keys.model_copy(update=changed)})
    data = config.data.model_copy(update=update)
    return config.model_copy(update={"data": data}), targets
