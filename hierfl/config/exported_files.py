"""Chooses the files of a model folder, also where the run's paths do not say which are data.

In a container or on a host, `data.root` is not the path of the data among the code. So whoever
sends the code names its common files in the nodes' `include_files`, which their run then stores.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path, PurePosixPath

from hierfl.config.code_bundle import UserCodeBundle
from hierfl.config.data_owners import has_only_public_data, list_fitting_paths
from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.file_notice import MAX_FILES_OF_KIND
from hierfl.config.file_patterns import escape_pattern
from hierfl.config.file_routes import FileReason
from hierfl.config.file_rules import FileRules
from hierfl.config.project_files import list_code_files, list_project_files
from hierfl.config.read import read_config
from hierfl.config.schema import Config
from hierfl.config.secrets import drop_cloud_secrets
from hierfl.errors import HierflError
from hierfl.file_names import RunFiles


def list_node_patterns(config: Config, private: Iterable[Path | None]) -> tuple[str, ...] | None:
    """Return `include_files` for nodes with other paths; None if they can keep the topology's.

    Raises:
        ConfigError: see `list_project_files`.
    """
    if config.app is not None or has_only_public_data(config):
        return None
    code = list_project_files(drop_cloud_secrets(config), private)
    patterns = _make_exact_patterns(code)
    return patterns if patterns or code.node_data else None


def choose_exported_files(config: Config, folder: Path) -> tuple[Config, list[str]]:
    """Return the configuration with which to export a model, and the lines that name its files.

    Args:
        config: the model's configuration.
        folder: its run folder, or its model folder.

    Raises:
        ConfigError: see `list_project_files`.
    """
    config = drop_cloud_secrets(config)  # only the cloud has its strategy's code
    is_run = (folder / RunFiles.CONFIG).is_file()
    stored = config if is_run else _read_enclosing_run(folder)
    if not is_run:
        # model.json lacks these keys, and earlier releases put data among a device's code.
        no_data = Path(os.devnull)  # null would stand for the current folder
        root = (stored and stored.data.root) or no_data
        config = replace_config_values(
            config, {"edges": (stored or config).edges, "data.root": root}
        )
    knows_data = stored is None or _has_local_paths(stored, FileRules.from_config(config).folder)
    code = list_code_files(FileRules.from_config(config, knows_data=knows_data))
    lines = code.describe_other_files(to_nodes=False)
    if any(route.reason is FileReason.POSSIBLE_DATA for route in code.routes.values()):
        file = folder / (RunFiles.CONFIG if is_run else RunFiles.DESCRIPTION)
        lines.append(
            "warning: this run's data cannot be told from other files here, so the export has only "
            "code and named files. If the model reads others, add their paths to include_files "
            f"in {file}"
        )
        config = replace_config_values(config, {"include_files": _make_exact_patterns(code)})
    return config, lines


def _read_enclosing_run(model: Path) -> Config | None:
    for run in model.resolve().parents[:2]:
        with suppress(OSError, ValueError, HierflError):
            return read_config((run / RunFiles.CONFIG).read_text(encoding="utf-8"))
    return None


def _has_local_paths(run: Config, code: Path) -> bool:
    """Return whether a run's `data.root` says which files in the folder `code` are data."""
    root = run.data.root
    if has_only_public_data(run) or (root is None and run.data.dataset.name is not None):
        return True
    # Without the key, `folder` is the run's own.
    if run.folder is None or not run.folder.is_dir() or (run.folder / RunFiles.FACTS).exists():
        return False
    root = Path(os.path.normpath(root or run.folder))
    # Modules that the run's folder lacks are looked for in the current one.
    if code == Path.cwd() and not run.folder.is_relative_to(code):
        return root.is_relative_to(code)
    return root.is_relative_to(run.folder) or bool(list_fitting_paths(root))


def _make_exact_patterns(code: UserCodeBundle) -> tuple[str, ...]:
    """Return the patterns of the files and empty folders that all get, beside imported modules."""
    routes = {PurePosixPath(path): route for path, route in code.routes.items()}
    common = [
        path
        for path, route in routes.items()
        if route.nodes is None and route.reason is not FileReason.CODE
    ]
    kinds = Counter((path.parent, path.suffix) for path in common)
    mixed = {
        (path.parent, path.suffix) for path, route in routes.items() if route.nodes is not None
    }
    patterns = []
    for path in common:
        kind = (path.parent, path.suffix)
        can_share = path.suffix[1:].isalnum() and path.parent.name and path.name[0] != "."
        if can_share and kinds[kind] > MAX_FILES_OF_KIND and kind not in mixed:
            patterns.append(f"{escape_pattern(str(path.parent))}/*{path.suffix}")
        else:
            patterns.append(escape_pattern(str(path)))
    return tuple(dict.fromkeys(patterns))
