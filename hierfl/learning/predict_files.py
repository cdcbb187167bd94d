"""Applies a model to files: tables, pictures, arrays and texts, also while they grow."""

from __future__ import annotations

import io
import logging
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from hierfl.config.data_section import Csv
from hierfl.errors import ConfigError, DataError
from hierfl.learning.loaded import devices_here
from hierfl.learning.pictures import readable
from hierfl.learning.predict import Predictor
from hierfl.learning.predict_tables import (
    PIPE,
    POLL_S,
    Found,
    Tables,
    are_tables,
    check_exist,
    remembered,
)
from hierfl.learning.readers.files import files_below
from hierfl.learning.readers.images import Pictures
from hierfl.learning.readers.text import filled, lines_in
from hierfl.learning.saved import SavedModel
from hierfl.learning.scoring import is_built_in, threshold_of, user_data

log = logging.getLogger(__name__)


def scores_of(run: SavedModel, paths: Sequence[Path], follow: bool = False) -> Found:
    """Yield the scores of the samples in files and folders.

    Args:
        run: the model.
        paths: files or folders of the kind that the run has learnt from, or `PIPE`.
        follow: whether to wait for more: rows that are appended, and new files in folders.

    Raises:
        ConfigError: if there is no such file.
        DataError: if the model has not learnt from samples like these.
    """
    check_exist(paths)
    dataset = run.config.data.dataset
    if dataset.images is None and run.facts.columns and (dataset.csv or are_tables(paths)):
        here = remembered(run.config, devices_here(run.config)[0], run.facts)
        keys = here.data.dataset.csv or Csv()
        run.predictor.threshold = threshold_of(run)
        yield from Tables(run.predictor, keys).scores(paths, follow)
    elif run.facts.input_kind == "texts":
        yield from _of_lines(run.predictor, paths, follow)
    elif PIPE in paths:
        raise ConfigError("FILE", f"only tables can be on standard input, not data of {dataset}")
    elif dataset.images or _are_pictures(run, paths):
        yield from _of_files(run.predictor, paths, follow)
    elif follow:
        raise ConfigError(
            "FILE", f"only tables and pictures can be followed, not data of {dataset}"
        )
    else:
        for path in paths:
            samples, _ = user_data(run, path, targets=False)
            yield from ((str(path), scores) for scores in run.predictor.of_prepared(samples))


def _are_pictures(run: SavedModel, paths: Sequence[Path]) -> bool:
    """Return whether files are pictures for a model that has not learnt from such files."""
    if run.facts.encoding and run.facts.input_kind == "pixels":
        files = [file for path in paths for file in _files_in(path)]
        return not files or any(Path(file).suffix.lower() in readable() for file in files)
    return is_built_in(run) and all(path.suffix != ".npz" for path in paths)


def _of_lines(predictor: Predictor, paths: Sequence[Path], follow: bool) -> Found:
    """Yield the scores of the lines in text files, or on standard input."""
    if PIPE in paths:
        lines = io.TextIOWrapper(sys.stdin.buffer, "utf-8-sig", "replace")
        yield from ((str(PIPE), predictor.scores(line)) for line in filled(lines))
    elif follow and not all(path.is_dir() for path in paths):
        raise ConfigError("--follow", "needs folders of texts", "For a file: tail -f FILE | ... -")
    else:
        yield from _of_files(predictor, paths, follow)


def _of_files(predictor: Predictor, paths: Sequence[Path], follow: bool) -> Found:
    """Yield the scores of whole pictures or text files; a new one is read when its size is stable.

    One in a folder that is damaged is left out with a warning.
    """
    of_texts = predictor.facts.input_kind == "texts"
    suffixes, what = ({".txt"}, ".txt files") if of_texts else (readable(), "pictures")
    sizes: dict[str, int] = {}
    done: set[str] = set()
    while True:
        for file in (file for path in paths for file in _files_in(path) if file not in done):
            if Path(file).suffix.lower() not in suffixes and Path(file) not in paths:
                continue
            size = Path(file).stat().st_size
            if follow and sizes.get(file) != size:
                sizes[file] = size
                continue
            done.add(file)
            try:
                samples = lines_in(Path(file)) if of_texts else Pictures([file], predictor.mode)
                yield file, predictor.scores(samples)
            except DataError as error:
                if Path(file) in paths and not follow:
                    raise
                log.warning("%s", error.message)
        if not follow:
            if not done:
                raise DataError(f"{paths[0]}: there are no {what}")
            return
        time.sleep(POLL_S)


def _files_in(path: Path) -> Iterable[str]:
    return files_below(path) if path.is_dir() else [str(path)]
