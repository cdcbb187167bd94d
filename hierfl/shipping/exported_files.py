"""Chooses the files of a model folder, also where the run's paths do not say which are data.

In a container or on a host, `data.root` is not the path of the data among the code. An export from
such a run could therefore take a node's data for common files. So the command that sends the code
lists the files that all nodes get in the nodes' `include_files`. The run stores that list, and a
later export chooses among the list's files.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path, PurePosixPath

from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.schema import Config
from hierfl.config.secrets import drop_cloud_secrets
from hierfl.config.user_modules import has_own_loader
from hierfl.file_names import RunFiles
from hierfl.migrate.file_lists import UNLESS_IGNORED_PREFIX
from hierfl.shipping.code_bundle import SETTINGS_SUFFIXES, UserCodeBundle, is_code
from hierfl.shipping.data_owners import has_only_public_data, list_fitting_paths
from hierfl.shipping.file_patterns import escape_pattern
from hierfl.shipping.file_routes import QUIET_REASONS, FileReason, FileRoute
from hierfl.shipping.file_rules import FileRules
from hierfl.shipping.model_origin import read_enclosing_run
from hierfl.shipping.project_files import list_code_files, list_project_files

MAX_SINGLE_PATTERNS = 100
"""More files are named by their folders, since the patterns must fit into a command line."""


def list_node_patterns(
    config: Config, private: Iterable[Path | None], code: UserCodeBundle | None = None
) -> tuple[str, ...] | None:
    """Return `include_files` for nodes with other paths; None if they can keep the topology's.

    `code`, the result of `list_project_files` for the other arguments, saves a second walk.

    Raises:
        ConfigError: see `list_project_files`.
    """
    if config.app is not None or has_only_public_data(config):
        return None
    shared = drop_cloud_secrets(config)
    if code is None or config.cloud.strategy:  # the files of a strategy are not exported
        code = list_project_files(shared, private)
    patterns = _make_exact_patterns(shared, code)
    return patterns if patterns or code.node_data else None


def choose_exported_files(config: Config, folder: Path) -> tuple[Config, list[str]]:
    """Return the configuration whose files an export may have, and warnings about these.

    Args:
        config: the model's configuration.
        folder: its run folder, or its model folder.

    Raises:
        ConfigError: see `list_project_files`.
    """
    config = drop_cloud_secrets(config)  # only the cloud has its strategy's code
    is_run = (folder / RunFiles.CONFIG).is_file()
    stored = config if is_run else read_enclosing_run(folder)
    if not is_run:
        # model.json lacks these keys, and a device's data may lie among its code.
        no_data = Path(os.devnull)  # null would stand for the current folder
        root = (stored and stored.data.root) or no_data
        config = replace_config_values(
            config, {"edges": (stored or config).edges, "data.root": root}
        )
    source = FileRules.from_config(config).folder
    is_copy = source == (folder / RunFiles.CODE_FOLDER).resolve()  # which has no data
    knows_data = stored is None or is_copy or _has_local_paths(stored, source)
    code = list_code_files(FileRules.from_config(config, knows_data=knows_data))
    code.check_keys()
    lines = []
    if any(route.reason is FileReason.POSSIBLE_DATA for route in code.routes.values()):
        file = folder / (RunFiles.CONFIG if is_run else RunFiles.DESCRIPTION)
        lines.append(
            "warning: this run's data cannot be told from other files here, so the export has only "
            "code and named files. If the model reads others, add their paths to include_files "
            f"in {file}"
        )
        config = replace_config_values(
            config, {"include_files": _make_exact_patterns(config, code)}
        )
    return config, lines


def list_exported_patterns(config: Config, folder: Path) -> tuple[str, ...]:
    """Return `include_files` for a model that is made from another one, with other paths of data.

    Raises:
        ConfigError: see `choose_exported_files`, which has the same arguments.
    """
    config, _ = choose_exported_files(config, folder)
    return _make_exact_patterns(config, list_project_files(config))


def may_be_data(config: Config, path: str) -> bool:
    """Return whether a file of `list_unlisted_files` may be data, without running any code."""
    # A loader of the user's can read its data from anywhere, and JSON is a format of data too.
    is_settings = path.endswith(SETTINGS_SUFFIXES) and not path.endswith(".json")
    return has_own_loader(config) and not is_settings


def list_unlisted_files(config: Config) -> list[str]:
    """Return the files that are not code, and go to all nodes although the user lists none."""
    code = list_project_files(config)
    return [path for path in code.other_paths if code.routes[path].reason is FileReason.AMONG_CODE]


def omit_unlisted_files(config: Config, omitted: Collection[str]) -> Config:
    """Return a configuration whose code lacks some unlisted files, and which lists the others."""
    if not (unlisted := list_unlisted_files(config)):
        return config
    own = [
        text for text in config.include_files or () if not text.startswith(UNLESS_IGNORED_PREFIX)
    ]
    kept = [path for path in unlisted if path not in omitted]
    if len(own) < len(config.include_files or ()):  # a generated list can name modules, too
        routes = list_project_files(config).routes
        kept += [
            path for path in routes if is_code(path) and routes[path].reason is FileReason.NAMED
        ]
    return replace_config_values(config, {"include_files": (*own, *map(escape_pattern, kept))})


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


def _make_exact_patterns(config: Config, code: UserCodeBundle) -> tuple[str, ...]:
    """Return the patterns of the files and empty folders that all nodes get, beside modules."""
    common = [
        path
        for path, route in code.routes.items()
        if route.nodes is None and route.reason is not FileReason.CODE
    ]
    groups: tuple[str, ...] = ()
    if len(common) > MAX_SINGLE_PATTERNS:
        # Outside of the packages, the first walk finds the files beside the named ones.
        routes = _list_routes(config, _group_paths(common, code.routes))
        groups = _group_paths(common, {**routes, **code.routes})
        routes = _list_routes(config, groups)
        common = [path for path in common if path not in routes or routes[path].nodes is not None]
    unlisted = {path for path in code.routes if code.routes[path].reason is FileReason.AMONG_CODE}
    # With this prefix, an export does not take a pattern for the user's wish to share the file.
    return (
        *((UNLESS_IGNORED_PREFIX if unlisted else "") + group for group in groups),
        *(
            (UNLESS_IGNORED_PREFIX if path in unlisted else "") + escape_pattern(path.rstrip("/"))
            for path in common
        ),
    )


def _list_routes(config: Config, patterns: tuple[str, ...]) -> Mapping[str, FileRoute]:
    config = replace_config_values(config, {"include_files": patterns})
    return list_code_files(FileRules.from_config(config, knows_data=False)).routes


def _group_paths(common: list[str], routes: Mapping[str, FileRoute]) -> tuple[str, ...]:
    """Return patterns for whole folders, or for a folder's files of one suffix.

    A pattern is made only if no other path of `routes` than the `common` ones would match, apart
    from the files of `QUIET_REASONS`.
    """
    others = [
        PurePosixPath(path)
        for path in routes.keys() - common
        if routes[path].reason not in QUIET_REASONS
    ]
    mixed_folders = {folder for path in others for folder in path.parents}
    mixed_kinds = {(path.parent, path.suffix) for path in others}
    patterns = set()
    for path in map(PurePosixPath, common):
        if whole := [folder for folder in path.parents[:-1] if folder not in mixed_folders]:
            patterns.add(f"{escape_pattern(str(whole[-1]))}/")
        elif (
            path.parent.name
            and path.suffix[1:].isalnum()
            and (path.parent, path.suffix) not in mixed_kinds
        ):
            patterns.add(f"{escape_pattern(str(path.parent))}/*{path.suffix}")
    return tuple(sorted(patterns))
