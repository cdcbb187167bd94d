"""Refuses a folder whose format is too new for this program."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from hierfl.config.stored_config import check_format_supported
from hierfl.file_names import RunFiles
from hierfl.migrate.run_config import check_format_number

_WEIGHTS_FILES = (RunFiles.WEIGHTS, RunFiles.BEST_WEIGHTS, RunFiles.LATEST_WEIGHTS)


def check_folder_format(folder: Path) -> None:
    """Check the formats in a run folder or a model folder; a missing or damaged file passes.

    A resume does not rewrite config.yaml, so the models of a run can have a later format than it.

    Raises:
        IncompatibleReleaseError: if the configuration or a model has a later format.
    """
    check_format_supported(folder / RunFiles.CONFIG)
    for name in _WEIGHTS_FILES:
        file = (folder / name).with_suffix(".json")
        with suppress(OSError, ValueError, RecursionError):
            match json.loads(file.read_bytes()):
                case {"format": int(number), "release": release} if number > 1:
                    check_format_number(number, release, str(file))
