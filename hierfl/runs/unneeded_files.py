"""Takes those files of a project out of a new model folder that its model does not need.

Such a file may be another device's data, which a loader reads from its package.
"""

from __future__ import annotations

import hashlib
import logging
import re
import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from hierfl.config import Config
from hierfl.errors import HierflError
from hierfl.file_names import RunFiles
from hierfl.process.program import run_in_subprocess
from hierfl.process.replace_file import replace_file
from hierfl.records.description import read_description
from hierfl.shipping.exported_files import list_unlisted_files, may_be_data, omit_unlisted_files
from hierfl.units import join_names

log = logging.getLogger(__name__)

_TRIAL = "hierfl.learning.inference.needed_files:find_unneeded_files"

_NO_TABLE = re.compile(r".*\.(ya?ml|toml|ini|cfg)|(README|LICENSE)(\.\w+)?|py\.typed")
"""These files are not worth a trial, which needs as much memory as a second device."""

_unneeded: dict[object, list[str]] = {}
"""The result for each version of a project, since a process may save the models of many devices."""

_trial_lock = threading.Lock()


def remove_unneeded_files(folder: Path, config: Config, contents: Mapping[str, bytes]) -> None:
    """Remove the unlisted files that a model does not need, and list the others in `model.json`.

    Args:
        folder: a complete model folder that is not in use yet.
        config: the configuration with which the folder was written.
        contents: the project's files in the folder, by path.

    Raises:
        OSError: if the folder cannot be changed.
    """
    unlisted = list_unlisted_files(config)
    if all(_NO_TABLE.fullmatch(Path(path).name) for path in unlisted):
        return
    hashes = ((path, hashlib.sha256(content).digest()) for path, content in contents.items())
    key = (repr((config.task, config.model, config.data, config.edges)), *unlisted, *hashes)
    try:
        with _trial_lock:
            if key not in _unneeded:
                _unneeded[key] = _try_model(folder, config, unlisted)
        unneeded = _unneeded[key]
    except (HierflError, ImportError) as error:
        # A missing file can be added later, but a table that was shared cannot be taken back.
        if unneeded := [path for path in unlisted if may_be_data(config, path)]:
            log.warning(
                "the model could not be tried (%s), so its folder lacks %s, which may be data. "
                "List the files that the model needs in include_files",
                error,
                join_names(unneeded),
            )
    if not unneeded:
        return
    for path in unneeded:
        (folder / path).unlink(missing_ok=True)
        with suppress(OSError):  # at the first folder that has other files
            for parent in Path(path).parents[:-1]:  # these may be named after devices
                (folder / parent).rmdir()
    description = read_description(folder)
    settings = {**description.settings}
    settings.pop("include_files", None)
    if listed := omit_unlisted_files(config, unneeded).include_files:
        settings["include_files"] = listed
    replace_file(folder / RunFiles.DESCRIPTION, replace(description, settings=settings).to_bytes())


def _try_model(folder: Path, config: Config, unlisted: list[str]) -> list[str]:
    """Try the model in a process of its own, since other threads may use the same modules here."""
    if find_spec("torch") is None:
        raise ImportError("PyTorch is not installed")
    unneeded: list[str] = run_in_subprocess(_TRIAL, folder, config, unlisted)
    return unneeded
