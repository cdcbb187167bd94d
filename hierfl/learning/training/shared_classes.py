"""Gives nodes that share a data set the cloud's order of `Data.labels`.

Such nodes do not enrol, and a loader with `list(set(names))` has another order in each process.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace

from hierfl.config import Config
from hierfl.datastats.class_order import describe_own_class_order, reorder_classes
from hierfl.datastats.facts import Facts
from hierfl.errors import ConfigError
from hierfl.learning.training.model_matching import keep_class_order
from hierfl.learning.training.node_data import NodeData, require_facts
from hierfl.runs.stored_model import read_stored_model

log = logging.getLogger(__name__)


def keep_start_classes(config: Config, data: NodeData) -> NodeData:
    """Return the cloud's data with the order of classes that the model of `start_from` has."""
    is_kept = config.data.class_order is None and config.start_matching != "position"
    if not (data.shared_classes and is_kept and config.start_from):
        return data
    with suppress(ConfigError):  # `prepare_initial_model` decides whether the run can do without it
        if stored := read_stored_model(config.start_from):
            return replace(data, facts=keep_class_order(stored.facts, require_facts(data)))
    return data


def encode_classes(data: NodeData) -> bytes:
    """Return the order of a node's classes, for `adopt_classes`; b"" if nodes need not be told."""
    if not data.shared_classes:
        return b""
    facts = require_facts(data)
    return Facts(0, labels=facts.labels, numbering=facts.numbering).to_bytes()


def adopt_classes(data: NodeData, classes: bytes, name: str = "") -> NodeData:
    """Return a node's data with the run's order of classes, if the run has all of them.

    Args:
        data: the data that the node has loaded.
        classes: the cloud's `encode_classes`, or its whole summary; b"": the run sorts them.
        name: the node's name, for a warning that shows another order; "": no warning.
    """
    if not data.shared_classes:
        return data
    own = require_facts(data)
    run = Facts.from_bytes(classes) if classes else replace(own, labels=data.shared_classes)
    if not {*data.shared_classes} <= {*run.labels}:
        return data  # these are other data, as the fingerprints will show
    for warning in describe_own_class_order(name, own, run) if name else ():
        log.warning("%s", warning)
    return replace(data, facts=reorder_classes(replace(own, numbering=run.numbering), run.labels))
