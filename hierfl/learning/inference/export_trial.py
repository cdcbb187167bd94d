"""Checks that an exported model does without the files that Git ignores, by loading it."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from hierfl.config import Config
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.shipping.code_bundle import LISTING_ADVICE, is_code
from hierfl.shipping.project_files import list_project_files
from hierfl.units import join_names

_LOADING_PROGRAM = """
import sys
from hierfl.learning.inference.saved_model import load_model
try:
    load_model(sys.argv[1]).model()
except Exception as error:
    sys.exit(str(error))
"""


def check_exported_folder(exported: Path, config: Config, source: Path) -> None:
    """Take a new export back, and raise ConfigError, if it fails for lack of an ignored file.

    Args:
        exported: the model folder that was just written.
        config: the configuration with which it was written.
        source: the run folder or the model folder from which it was made.
    """
    ignored = list_project_files(config).ignored_paths
    if not ignored:
        return
    # This process has imported the project's modules, and the current folder may have them.
    with tempfile.TemporaryDirectory(prefix="hierfl-") as elsewhere:
        trial = subprocess.run(
            [sys.executable, "-B", "-c", _LOADING_PROGRAM, exported.resolve()],
            cwd=elsewhere,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
    missed = [path for path in ignored if _is_named_in(trial.stderr, Path(path))]
    if trial.returncode == 0 or not missed:
        return
    shutil.rmtree(exported)
    file = source / RunFiles.CONFIG
    if not file.is_file():
        file = source / RunFiles.DESCRIPTION
    raise ConfigError(
        "include_files",
        f"the model needs {join_names(missed)}, which Git ignores, so nothing was exported",
        f"If others may have it, add it to include_files in {file}.\n{LISTING_ADVICE}",
    )


def _is_named_in(error: str, file: Path) -> bool:
    """Return whether an error names a file, or the module in it, as `'study.net'` or `'net'`."""
    if not is_code(file.name):
        return file.name in error
    module = file.name.partition(".")[0]
    if module == "__init__":
        module = file.parent.name
    return f"'{module}'" in error or f".{module}'" in error
