"""Checks that an exported model does without the files that stay behind, by trying it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Collection
from pathlib import Path

import torch

from hierfl.config import Config
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.learning.inference.example_outputs import compute_example_outputs
from hierfl.learning.inference.saved_model import SavedModel
from hierfl.shipping.code_bundle import LISTING_ADVICE, is_code
from hierfl.shipping.project_files import list_project_files
from hierfl.units import join_names

TOLERANCE = 1e-4
"""Two processes may round differently, by this share of an output's largest value."""

_TRIAL_PROGRAM = """
import sys
import torch
from hierfl.learning.inference.export_trial import compute_trial_outputs
from hierfl.learning.inference.saved_model import load_model
try:
    torch.save(compute_trial_outputs(load_model(sys.argv[1])), sys.argv[2])
except Exception as error:
    sys.exit(str(error))
"""


def check_exported_folder(
    exported: Path, config: Config, run: SavedModel, unread: Collection[str]
) -> list[str]:
    """Take a new export back if it needs a file that stays behind.

    Args:
        exported: the model folder that was just written.
        config: the configuration with which it was written.
        run: the model from which it was made.
        unread: the files that stay behind only because the model was not seen to open them.

    Returns:
        The files of `unread` with which to export again; none if the export is complete.

    Raises:
        ConfigError: if the user must list the missing file.
    """
    code = list_project_files(config)
    if not code.left_out:
        return []
    # This process has imported the project's modules, and the current folder may have them.
    with tempfile.TemporaryDirectory(prefix="hierfl-") as elsewhere:
        outputs_file = Path(elsewhere, "outputs.pt")
        trial = subprocess.run(
            [sys.executable, "-B", "-c", _TRIAL_PROGRAM, exported.resolve(), outputs_file],
            cwd=elsewhere,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
        if trial.returncode != 0:
            # A compiled library opens files unseen.
            if unseen := [path for path in unread if is_named_in(trial.stderr, Path(path))]:
                shutil.rmtree(exported)
                return unseen
            missed = [path for path in code.ignored_paths if is_named_in(trial.stderr, Path(path))]
            if missed:
                problem = f"the model needs {join_names(missed)}, which Git ignores"
            elif unread:
                problem = (
                    f"the model does not load without {join_names([*unread])} "
                    f"({trial.stderr.strip().rpartition(os.linesep)[2].strip()})"
                )
            else:
                return []
        elif has_other_outputs(run, torch.load(outputs_file, weights_only=True)):
            problem = (
                "the model gives other answers without the files that Git ignores or "
                f"include_files lacks ({join_names(code.left_out)})"
            )
        else:
            return []
    shutil.rmtree(exported)
    file = run.folder / RunFiles.CONFIG
    if not file.is_file():
        file = run.folder / RunFiles.DESCRIPTION
    raise ConfigError(
        "include_files",
        f"{problem}, so nothing was exported",
        f"If others may have the file, add it to include_files in {file}, and export again; "
        f"the topology counts only for new runs.\n{LISTING_ADVICE}",
    )


def compute_trial_outputs(run: SavedModel) -> list[torch.Tensor]:
    """Return a saved model's outputs for inputs that are always the same."""
    with run.use_code():
        return compute_example_outputs(run.build_module(), run.task)


def has_other_outputs(run: SavedModel, outputs: list[torch.Tensor]) -> bool:
    """Return whether a model has other example outputs, unless its own differ from call to call."""
    own = compute_trial_outputs(run)
    return not _are_alike(own, outputs) and _are_alike(own, compute_trial_outputs(run))


def _are_alike(first: list[torch.Tensor], second: list[torch.Tensor]) -> bool:
    if [tensor.shape for tensor in first] != [tensor.shape for tensor in second]:
        return False
    return all(
        (one - other).abs().max() <= TOLERANCE * one.abs().max()
        for one, other in zip(first, second, strict=True)
        if one.numel()
    )


def is_named_in(error: str, file: Path) -> bool:
    """Return whether an error names a file, or the module in it, as `'study.net'` or `'net'`."""
    if not is_code(file.name):
        return file.name in error
    module = file.name.partition(".")[0]
    if module == "__init__":
        module = file.parent.name
    return f"'{module}'" in error or f".{module}'" in error
