"""Fetches the trained model from the parent, for a node that has missed the end of a run."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import grpc

from hierfl.checkpoint.store import CheckpointStore
from hierfl.config import Config
from hierfl.config.digest import shared_config_values
from hierfl.config.paths import MODEL_DESCRIPTION_FILE
from hierfl.errors import HierflError, ParentUnreachable, RunFailed
from hierfl.link.connector import ParentBusy, ParentConnector, RetryPolicy
from hierfl.link.options import ChildOptions
from hierfl.link.pause import download_model_parts, read_model_hash
from hierfl.link.run_waiter import WAIT_POLL_S
from hierfl.membership.deadlines import compute_model_wait_s
from hierfl.rounds.follower import RoundFollower
from hierfl.runs.adapted_folder import find_common_model
from hierfl.runs.model_folder import replace_model_folder

log = logging.getLogger(__name__)

NO_IMPROVEMENT_ROUND = 1
"""The best round of a run that did not improve on its initial model, the base of round 1."""


def fetch_parent_model(
    config: Config, parent: ChildOptions, folder: Path, patience: float = 0.0
) -> bool:
    """Download the parent's model if it differs from the local one; return whether it did.

    Args:
        config: the configuration.
        parent: the options of the link to the parent.
        folder: the local model folder, which is replaced; it need not exist.
        patience: seconds to keep trying while the parent is unreachable or in a run.
    """
    return bool(download_parent_model(config, parent, folder, patience))


def download_parent_model(
    config: Config, parent: ChildOptions, folder: Path, patience: float
) -> bool | None:
    """Do what `fetch_parent_model` does, but return None if the parent offers no model."""
    connector = replace(ParentConnector(**parent), patience=patience)

    def download(channel: grpc.Channel) -> bool:
        parts = download_model_parts(
            connector, channel, read_model_hash(find_common_model(folder) / MODEL_DESCRIPTION_FILE)
        )
        # No part means that there is nothing new; the folder must stay untouched then.
        if (first := next(parts, None)) is None:
            return False
        with replace_model_folder(folder, config) as new:
            for part in (first, *parts):
                with (new / Path(part.file).name).open("ab") as stream:
                    stream.write(part.data)
        log.info(
            "%s missed the end of a run, and has now received that run's model: %s",
            connector.name,
            folder,
        )
        return True

    try:
        return connector.call_with_retries(download, RetryPolicy(connector, log.debug))
    except ParentUnreachable:
        return None
    except HierflError as error:
        log.warning("%s", error.message)
        return None


def offers_other_model(parent: ChildOptions, node: RoundFollower) -> bool:
    """Return whether a node has the final base of its run, but its parent offers another model."""
    if sha256 := node.hash_final_base():
        connector = ParentConnector(**parent)
        with connector.create_channel() as channel, suppress(ParentBusy):
            return next(download_model_parts(connector, channel, sha256), None) is not None
    return False


def has_finished_before(config: Config, state: Path, name: str) -> bool:
    """Return whether a node's checkpoints show that it had the final model of its last run."""
    return CheckpointStore(state, name, shared_config_values(config)).is_last_run_finished()


def fetch_missed_model(
    config: Config, parent: ChildOptions, folder: Path, others: Sequence[ChildOptions] = ()
) -> bool:
    """Fetch the final model for a node that has missed the end of a run; return whether it has it.

    With `repeat`, only a warning is logged: the node fetches the model while it waits for the next
    run.

    Args:
        config: the configuration.
        parent: the options of the link to the parent.
        folder: the local model folder, which is replaced.
        others: the links to the other edges that a device may use.

    Raises:
        RunFailed: if no parent offers the model in time. A node of `hierfl run` or of Flower's
            engine only warns, since its failure would count as that of the whole run.
    """
    name = parent["name"]
    if config.repeat is not None:
        log.warning("%s has missed the end of the run: requesting the final model", name)
        return False
    deadline = time.monotonic() + compute_model_wait_s(config)
    while not config.personal and time.monotonic() < deadline:
        for link in (parent, *others):
            if download_parent_model(config, link, folder, 0.0) is not None:
                return True
        time.sleep(WAIT_POLL_S)
    problem = f"{name} has missed the end of the run: {folder} does not have its model"
    remedy = (
        "With `personal`, no other node has this device's model; it needs another run."
        if config.personal
        else "Start this node again while its parents, up to the cloud, run with --stay, "
        "or copy the model: hierfl export RUN --out FOLDER"
    )
    if not parent.get("token"):
        raise RunFailed(problem, remedy)
    log.warning("%s. %s", problem, remedy)
    return False
