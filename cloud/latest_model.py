"""Keeps a usable model in the folder of a run that is not finished."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from pathlib import Path

from hierfl.cloud.evaluation import ModelEvaluation
from hierfl.cloud.run_writer import RunWriter
from hierfl.file_names import RunFiles
from hierfl.process.replace_file import replace_file

log = logging.getLogger(__name__)

MAX_WRITING_SHARE = 0.02
"""The largest share of the run's time that writing the latest model may take."""


class LatestModelWriter:
    """Saves the model after the last round as `RunFiles.LATEST_WEIGHTS`, as often as that is cheap.

    The run does not depend on the file, so errors are only logged.

    Args:
        run_writer: saves the model with its description.
        folder: the run folder.
    """

    def __init__(self, run_writer: RunWriter, folder: Path) -> None:
        self._run_writer = run_writer
        self._file = folder / RunFiles.LATEST_WEIGHTS
        self._unsaved: ModelEvaluation | None = None
        self._next_write_at = 0.0

    def add_round(self, evaluation: ModelEvaluation) -> None:
        """Note the model after a round, and save it unless the last write was too recent."""
        self._unsaved = evaluation
        if time.monotonic() >= self._next_write_at:
            self.flush()

    def flush(self) -> None:
        """Save the model of the last round, if it is not saved yet."""
        evaluation = self._unsaved
        if evaluation is None:
            return
        self._unsaved = None
        started_at = time.monotonic()
        try:
            self._run_writer.save_model(self._file.name, evaluation, replace_file)
        except OSError as error:
            log.info("round %d: cannot write %s: %s", evaluation.round, self._file, error.strerror)
        self._next_write_at = started_at + (time.monotonic() - started_at) / MAX_WRITING_SHARE

    def delete_files(self) -> None:
        """Delete the model and its description; call this once the final model is saved."""
        for file in (self._file, self._file.with_suffix(".json")):
            with suppress(OSError):
                file.unlink()
