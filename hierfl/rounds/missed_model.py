"""Fetches the trained model from the parent, for a node that has missed the end of a run."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path

import grpc

from hierfl.config import Config
from hierfl.config.paths import MODEL_DESCRIPTION_FILE
from hierfl.errors import HierflError, ParentUnreachable
from hierfl.learning.inference.model_folder import replace_model_folder
from hierfl.link.connector import ParentConnector, RetryPolicy
from hierfl.link.options import ChildOptions
from hierfl.link.pause import download_model_parts, read_model_hash
from hierfl.runs.adapted_folder import find_common_model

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
        return False
    except HierflError as error:
        log.warning("%s", error.message)
        return False


def fetch_missed_model(config: Config, parent: ChildOptions, folder: Path) -> None:
    """Fetch the final model for a node that has missed the end of a run, or log a warning.

    With `repeat`, only the warning is logged: the node fetches the model while it waits for the
    next run.
    """
    if config.repeat is not None:
        log.warning("%s has missed the end of the run: requesting the final model", parent["name"])
    elif not fetch_parent_model(config, parent, folder, config.quorum.step_timeout):
        log.warning(
            "%s has missed the end of the run: %s does not have its model, but an earlier one. "
            "Start this node again while its parent runs with --stay, or copy the model: "
            "hierfl export RUN --out FOLDER",
            parent["name"],
            folder,
        )
