"""Finds the run that a model folder lies in, and the project from which its code was copied."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from hierfl.config.read import read_config
from hierfl.config.schema import Config
from hierfl.errors import HierflError
from hierfl.file_names import RunFiles


def read_enclosing_run(model: Path) -> Config | None:
    """Return the configuration of the run whose folder has a model folder; None without one."""
    for run in model.resolve().parents[:2]:
        with suppress(OSError, ValueError, HierflError):
            return read_config((run / RunFiles.CONFIG).read_text(encoding="utf-8"))
    return None


def locate_original_code(folder: Path, source: Path) -> Path:
    """Return the project from which a model folder has its code; else the folder itself.

    Args:
        folder: the folder from which the user's modules are imported.
        source: the file or package of one of these modules, relative to `folder`.
    """
    if not _is_model_folder(folder):
        return folder
    candidates = [*folder.parents, Path.cwd()]
    run = read_enclosing_run(folder)
    if run is not None and run.folder is not None:
        candidates.insert(0, run.folder.resolve())
    for candidate in candidates:
        if (candidate / source).exists() and not _is_model_folder(candidate):
            return candidate
    return folder


def _is_model_folder(folder: Path) -> bool:
    return (folder / RunFiles.DESCRIPTION).is_file() and (folder / RunFiles.WEIGHTS).is_file()
