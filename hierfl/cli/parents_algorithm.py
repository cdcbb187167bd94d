"""Lets an edge or a device go on with a run whose algorithm is not today's default.

Only the cloud has the run's folder. A node's checkpoints tell that it has been in such a run, but
not whether the cloud continues the run, so the node asks its parent.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import grpc

from hierfl.checkpoint.store import CheckpointStore
from hierfl.config import Config
from hierfl.config.kept_settings import keep_former_algorithm
from hierfl.errors import LinkError
from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.admission import OTHER_CONFIG
from hierfl.link.connector import ParentConnector
from hierfl.link.options import make_child_options
from hierfl.tls.policy import load_identity, wait_for_valid_certificate


def follow_parents_algorithm(config: Config, name: str, state: Path) -> Config:
    """Return `config` with the algorithm of the node's last run, unless its parent has another.

    This waits for the parent only if the topology names no algorithm, and that run had an earlier
    release's default.

    Args:
        config: the resolved configuration.
        name: the node's name.
        state: the folder of the node's checkpoints.
    """
    if config.app is not None or config.algorithm.is_named or name not in config.tree.names:
        return config
    store = CheckpointStore(state, name)
    run = store.find_current_run()
    if run is None:
        return config
    checkpoints = store.open_run(run)
    last = checkpoints.read_best_or_last(arrays=())
    if last is None or (checkpoints.is_finished and config.repeat is not None):
        return config
    kept = keep_former_algorithm(config, last.config)
    if kept is config or _has_parent_other_config(kept, name):
        return config
    return kept


def _has_parent_other_config(config: Config, name: str) -> bool:
    """Return whether a node's parent refuses this configuration; False if none answers."""
    wait_for_valid_certificate(config, name)
    patience = None
    if config.failover is not None:  # the run may go on at another edge
        patience = config.failover.after
    options = make_child_options(config, name, load_identity(config, name), patience=patience)
    hello = frames.encode_hello(name, plan=options["plan"], federation=config.name)

    def probe(channel: grpc.Channel) -> pb.Verdict:
        call = channel.unary_unary(frames.PROBE_METHOD, response_deserializer=pb.Verdict.FromString)
        verdict: pb.Verdict = call(hello, timeout=config.quorum.step_timeout)
        return verdict

    connector = ParentConnector(**options)
    with suppress(LinkError), connector.channels:  # the node's own calls report a link's fault
        return OTHER_CONFIG in connector.call_with_retries(probe).reason
    return False
