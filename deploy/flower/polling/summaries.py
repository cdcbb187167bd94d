"""Enrolment over Flower's messages: each child is asked once for the summary of its data."""

from __future__ import annotations

from collections.abc import Mapping

from flwr.serverapp import Grid

from hierfl.deploy.flower.polling.grid import ask_all, to_request
from hierfl.link import link_pb2 as pb
from hierfl.protocol.facts import Facts


def enrol(
    grid: Grid, children: Mapping[str, int], config: str, token: str, timeout: float
) -> dict[str, Facts]:
    """Return what each child's data, or that of an edge's devices together, is like.

    Args:
        grid: Flower's own.
        children: Flower's node id by name.
        config: the federation's configuration, YAML.
        token: the run's secret.
        timeout: seconds within which all must answer.

    Raises:
        RunFailed: a child has failed, or does not answer in time.
        PayloadError: a child's answer is not a summary.
    """
    messages = [
        to_request(pb.Tunnelled(config=config, token=token, name=name), node_id)
        for name, node_id in children.items()
    ]
    replies = ask_all(grid, messages, timeout)
    return {name: Facts.from_bytes(replies[node_id]) for name, node_id in children.items()}
