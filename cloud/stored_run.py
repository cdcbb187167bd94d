"""Checks that the present code and data give the model of the run that is to be resumed."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hierfl.checkpoint.state import Checkpoint
from hierfl.checkpoint.store import CheckpointStore, RunCheckpoints
from hierfl.cloud.model_outline import (
    ModelOutline,
    describe_outline_difference,
    outline_data,
    outline_network,
    read_weights_outline,
)
from hierfl.cloud.own_data import load_cloud_data
from hierfl.config import CLOUD, Config, load_config
from hierfl.config.boards import list_boards
from hierfl.config.stored_config import read_run_release
from hierfl.config.yaml_dialect import format_inline_value
from hierfl.datastats.facts import Facts
from hierfl.errors import CheckpointMismatchError, HierflError
from hierfl.file_names import RunFiles
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.learning.training.node_data import (
    NodeData,
    find_local_devices,
    load_node_data,
    require_facts,
)
from hierfl.learning.training.setup import build_flat_model
from hierfl.learning.training.shared_classes import adopt_classes
from hierfl.migrate.former_totals import check_no_former_total
from hierfl.migrate.model_outlines import rebuild_outline
from hierfl.migrate.run_config import is_0_13
from hierfl.planning.plan import RunPlan, make_plan, resolve_config
from hierfl.process.program import is_deployed_service
from hierfl.process.service_advice import NEW_RUN_ADVICE
from hierfl.quoting import format_shell_command
from hierfl.records.run_models import resolve_model_file
from hierfl.rounds.enrolment import describe_incompatibility, load_global_facts
from hierfl.rounds.state import ParentState
from hierfl.runs.earlier_results import copy_results_aside
from hierfl.runs.folder import report_write_errors
from hierfl.runs.repeated import read_run_facts
from hierfl.version import __version__

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class StoredRun:
    """The run in a folder, whose checks raise `CheckpointMismatchError`, and write nothing.

    Attributes:
        folder: the run folder.
        run_id: the run's identifier.
        outline: the model that the cloud's checkpoints belong to.
    """

    folder: Path
    run_id: str
    outline: ModelOutline

    @classmethod
    def from_folder(cls, config: Config, folder: Path) -> StoredRun | None:
        """Return the run in a folder; None if the cloud has no valid checkpoint."""
        store = CheckpointStore(folder / RunFiles.CHECKPOINTS, CLOUD)
        run = store.find_current_run()
        if run is None or (last := store.open_run(run).read_best_or_last(arrays=())) is None:
            return None
        return cls(
            folder, run, last.model or _read_outline_from_files(folder, run, config.tree.clusters)
        )

    def check_facts(self, facts: Facts) -> None:
        """Check the summary of all data; do so first, since a network may fail on other data."""
        self._refuse(describe_outline_difference(self.outline, outline_data(facts)))

    def check_own_data(self, name: str, data: NodeData, facts: Facts) -> None:
        """Check a node's own data against the run's summary of all data."""
        if data.facts is not None:
            summary = data.facts.to_bytes()
            self._refuse(describe_incompatibility(name, summary, facts, "the stored run"))

    def check_model(self, model: FlatModel, plan: RunPlan) -> None:
        """Check the network, and the state that the algorithm needs for it."""
        self._refuse(describe_outline_difference(self.outline, outline_network(model)))

        def unpack(checkpoint: Checkpoint) -> ParentState:
            checkpoint.get_array("buffers", np.float32, (model.buffer_layout.d,))
            return ParentState.from_checkpoint(checkpoint, plan.algorithm)

        try:
            self.open_checkpoints(CLOUD).restore_last(unpack)
        except CheckpointMismatchError as error:
            self._refuse(error.difference)

    def keep_other_model(self) -> None:
        """Move aside a final model of another network, which the run's end would overwrite."""
        weights = self.folder / RunFiles.WEIGHTS
        if not describe_outline_difference(self.outline, read_weights_outline(weights)):
            return
        with report_write_errors(self.folder):
            earlier = copy_results_aside(self.folder, (RunFiles.WEIGHTS, RunFiles.DESCRIPTION))
            weights.unlink()
        log.warning("the final model of another network is kept in %s", earlier)

    def open_checkpoints(self, name: str) -> RunCheckpoints:
        """Return the checkpoints that a node has in the run folder."""
        return CheckpointStore(self.folder / RunFiles.CHECKPOINTS, name).open_run(self.run_id)

    def _refuse(self, difference: str) -> None:
        if not difference:
            return
        release = read_run_release(self.folder)
        if release != __version__:
            difference += f" (the run is from hierfl {release})"
        start = format_shell_command(format_inline_value(str(self.folder)))
        error = CheckpointMismatchError(str(self.folder), difference, start)
        if is_deployed_service():
            error.hint = (
                "Its results are kept. To continue it, deploy the former code and restore the "
                f"data.\n{NEW_RUN_ADVICE}"
            )
        raise error


def _read_outline_from_files(folder: Path, run: str, edges: Iterable[str]) -> ModelOutline:
    """Return what a run's other files tell of the outline, for a checkpoint that has none."""
    data_outline: ModelOutline = {}
    if facts := read_run_facts(folder):
        data_outline = outline_data(facts)
    stores = (CheckpointStore(folder / RunFiles.CHECKPOINTS, edge) for edge in edges)
    checkpoints = (store.open_run(run).read_best_or_last(arrays=()) for store in stores)
    return rebuild_outline(
        data_outline,
        read_weights_outline(resolve_model_file(folder)),
        (checkpoint.values for checkpoint in checkpoints if checkpoint),
    )


def check_stored_run(folder: Path, overrides: Sequence[str]) -> None:
    """Check a run as its nodes will when they start; call this in a process of its own.

    Raises:
        HierflError: if the run does not fit, or the cloud could not load its data or model.
    """
    logging.disable()  # the nodes will log and print all this again
    configure_torch()
    with open(os.devnull, "w", encoding="utf-8") as unread, redirect_stdout(unread):
        config = resolve_config(load_config(folder / RunFiles.CONFIG, list(overrides)))
        if stored := StoredRun.from_folder(config, folder):
            _check_nodes(config, stored)


def _check_nodes(config: Config, stored: StoredRun) -> None:
    data = load_cloud_data(config)
    facts = load_global_facts(stored.open_checkpoints(f"{CLOUD}.enrolment"))
    if not config.data.is_own:
        data = adopt_classes(data, facts.to_bytes()) if facts else data
        facts = require_facts(data)
    elif facts := facts or read_run_facts(stored.folder):
        stored.check_own_data(CLOUD, data, facts)
        if config.repeat is None:  # otherwise a device with other data sits the run out
            _check_devices(config, stored, facts)
    else:
        return  # only a new enrolment tells the model
    stored.check_facts(facts)
    model = build_flat_model(config, data.task, facts)
    stored.check_model(model, make_plan(config, model.layout, model.buffer_layout.d))


def _check_devices(config: Config, stored: StoredRun, facts: Facts) -> None:
    boards = list_boards(config.tree)  # they read their files themselves
    # With `privacy`, the run's moments are not exact.
    may_have_former_totals = (
        is_0_13(read_run_release(stored.folder))
        and config.data.dataset.csv is not None
        and config.privacy is None
    )
    for name in find_local_devices(config):
        if name in boards or not stored.open_checkpoints(name).list_rounds():
            continue
        try:
            data = load_node_data(config, name)
        except HierflError:  # the device reports that, and the run may go on without it
            continue
        stored.check_own_data(name, data, facts)
        if may_have_former_totals and data.facts is not None:
            check_no_former_total(name, _get_spreads(data.facts), _get_spreads(facts))


def _get_spreads(facts: Facts) -> dict[str, float]:
    """Return the sum of squared deviations of each input and target, by a name for messages."""
    spreads = {}
    if facts.inputs is not None and len(facts.inputs.m2) == len(facts.columns):
        spreads = dict(zip(facts.columns, facts.inputs.m2, strict=True))
    if facts.targets is not None:
        spreads |= {f"target {number}": m2 for number, m2 in enumerate(facts.targets.m2, 1)}
    return spreads
