"""Finds the files of a project that a model folder needs, by running the model's code."""

from __future__ import annotations

import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from hierfl.config import Config
from hierfl.config.user_modules import has_own_loader
from hierfl.errors import HierflError
from hierfl.learning.data.types import Node
from hierfl.learning.inference.export_trial import compute_trial_outputs, has_other_outputs
from hierfl.learning.inference.given_path import has_first_sample
from hierfl.learning.inference.saved_model import SavedModel, find_opened_files, load_model
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.learning.runtime.user_code import OptionalTrial
from hierfl.learning.training.node_data import find_local_devices, make_node
from hierfl.learning.training.tasks import make_task
from hierfl.process.opened_files import is_imported_file, watch_opened_files
from hierfl.process.stored_code import StoredCode
from hierfl.runs.earlier_results import link_or_copy
from hierfl.runs.model_code import read_project_code


def find_unneeded_files(folder: Path, topology: Config, paths: list[str]) -> list[str]:
    """Return those files of a node's model folder without which its model gives the same answers.

    See `select_needed_files` for the other arguments.

    Raises:
        HierflError: if the model does not load, even with all its files.
    """
    configure_torch()
    run = load_model(folder)
    needed = select_needed_files(run, paths, topology)
    unread = [path for path in paths if path not in needed]
    if not unread or _works_without(run, unread):
        return unread
    if not _works_without(run, []):
        raise HierflError("a copy of its folder does not give its answers")
    # A compiled library opens files unseen, and halving the candidates finds these.
    unneeded: list[str] = []
    groups = [unread]
    while groups:
        group = groups.pop()
        if _works_without(run, unneeded + group):
            unneeded += group
        elif middle := len(group) // 2:
            groups += (group[:middle], group[middle:])
    return unneeded


def _works_without(run: SavedModel, paths: list[str]) -> bool:
    """Return whether a copy of a model folder that lacks some files gives the same answers."""
    with TemporaryDirectory(prefix="hierfl-") as scratch:
        copy = shutil.copytree(run.folder, Path(scratch, "model"), copy_function=link_or_copy)
        for path in paths:
            Path(copy, path).unlink(missing_ok=True)  # `adapt` writes a folder in two steps
        with suppress(Exception):
            return not has_other_outputs(run, compute_trial_outputs(load_model(copy)))
    return False


def select_needed_files(
    run: SavedModel, paths: list[str], topology: Config | None = None
) -> set[str]:
    """Return those of the project's files that loading a model and predicting read.

    Args:
        run: the model.
        paths: the files in question, relative to the folder of the modules.
        topology: for a node's own model, the node's configuration, which says where its data are.
    """
    code = run.code or read_project_code(run.config)
    if code is None:
        return set()
    files = {path: {(code.root / path).resolve(), (code.home / path).resolve()} for path in paths}
    packaged = {file for path in paths for file in files[path]}
    opened = find_opened_files(run, code)
    config = topology or run.config
    if config.data.root is not None and has_own_loader(config, run.task):
        nodes = _choose_two_devices(config, lends_data=topology is not None)
        opened |= _find_loader_files(config, run, code, packaged, nodes)
    return {path for path in paths if files[path] & opened}


def _choose_two_devices(config: Config, lends_data: bool) -> list[Node]:
    """Return up to two devices; with `lends_data`, one without data here gets the other's."""
    local = find_local_devices(config)
    names = [*dict.fromkeys((*local, *config.tree.devices))][:2]
    nodes = [make_node(config, name) for name in names]
    if lends_data and len(local) == 1:
        return [replace(node, root=nodes[0].root) for node in nodes]
    return nodes


def _find_loader_files(
    config: Config, run: SavedModel, code: StoredCode, packaged: set[Path], nodes: list[Node]
) -> set[Path]:
    """Return the files that the user's loader needs for any `root`, such as a vocabulary.

    `hierfl predict` calls a loader that reads its data from `data.root`. What such a loader opens
    for two devices alike is neither device's data. A loader that opens only `packaged` files there,
    as with `root: .`, has its data among these.
    """
    common: set[Path] | None = None
    for node in nodes:
        with (
            watch_opened_files() as opened,
            code.renew().activate(),
            OptionalTrial("the loader"),
        ):
            # A Dataset, such as one of images, opens its files only for a sample.
            has_first_sample(make_task(config, run.facts).load(node).train)
        others = (file for file in opened - packaged if not is_imported_file(file))
        if not any(file.is_relative_to(node.root.resolve()) for file in others):
            return set()
        common = opened if common is None else common & opened
    return common or set()
