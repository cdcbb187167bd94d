"""Reads the `context.state` that a node of a Flower app has saved, for the node's owner."""

from __future__ import annotations

import os
import warnings
from pathlib import Path

from flwr.app import RecordDict

from hierfl.apps.device_state import STATE_PART
from hierfl.apps.serialized_state import SerializedState
from hierfl.checkpoint.store import CheckpointStore
from hierfl.errors import CheckpointError, ConfigError, ResultWarning
from hierfl.file_names import RunFiles
from hierfl.units import join_names

OWN_RECORD_PREFIX = "hierfl."
"""The records with this prefix are hierfl's, and the app has not seen them."""


def load_node_state(folder: str | os.PathLike[str], name: str) -> RecordDict:
    """Return the `context.state` of a Flower app's node, as the node's latest run has left it.

    The state has what the saved model lacks, such as the personal layers of FedRep or FedBN. This
    function only reads files on this machine. If the run has not finished, the state may be from
    an interrupted round, and a `ResultWarning` says so.

    Args:
        folder: the node's state folder, or the folder of a run whose nodes were on this machine.
        name: the node's name, such as `node-0`.

    Raises:
        ConfigError: if the folder has no state of this node.
        CheckpointError: if the node's last state is damaged.
    """
    states = Path(folder).expanduser()
    if (states / RunFiles.CONFIG).is_file() and (states / RunFiles.CHECKPOINTS).is_dir():
        states /= RunFiles.CHECKPOINTS
    store = CheckpointStore(states, name).make_sibling_store(STATE_PART)
    runs = store.list_runs()
    if not runs:
        raise _make_no_state_error(states, name)
    checkpoints = store.open_run(runs[0])
    version = checkpoints.list_rounds()[-1]
    state = checkpoints.restore(version, SerializedState.from_checkpoint)
    if state is None:  # an earlier version would not fit the saved model
        raise CheckpointError(
            f"{checkpoints.get_path(version)} is damaged, or cannot be read",
            "Check that this user may read the file, or restore it from a backup.",
        )
    if not checkpoints.is_finished:
        line = f"{name} has not finished its run in {states}, so this may not be its final state"
        warnings.warn(line, ResultWarning, stacklevel=2)
    records = state.to_records(RecordDict())
    return RecordDict(
        {key: record for key, record in records.items() if not key.startswith(OWN_RECORD_PREFIX)}
    )


def _make_no_state_error(states: Path, name: str) -> ConfigError:
    problem = f"there is no context.state of {name}"
    if not os.access(states, os.R_OK | os.X_OK) or not states.is_dir():
        hint = "Give a state folder or a run folder that this user may read."
        return ConfigError(str(states), "this folder is missing, or cannot be read", hint)
    files = states.glob(f"*/*.{STATE_PART}.*.state")
    if names := sorted({file.name.rpartition(f".{STATE_PART}.")[0] for file in files}):
        return ConfigError(str(states), problem, f"This folder has those of {join_names(names)}.")
    return ConfigError(
        str(states),
        problem,
        "A node saves its state only if the app writes to it, and only on its own machine: give\n"
        "the folder of its --state there.",
    )
