"""Discovery and enrolment over Flower's messages: each node is asked for its name and its data."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from flwr.serverapp import Grid

from hierfl.deploy.flower.invitation import Invitation
from hierfl.deploy.flower.node_dispatcher import gather, nodes
from hierfl.deploy.flower.polling.grid import ask_all, to_request
from hierfl.deploy.flower.subtree import Subtree
from hierfl.errors import RunFailed
from hierfl.link import link_pb2 as pb
from hierfl.protocol.facts import Facts
from hierfl.version import __version__

TYPE = "query.who"


class Found(NamedTuple):
    """The nodes of a SuperLink, sorted by name.

    Attributes:
        node_ids: name -> Flower's node id.
        facts: name -> the node's reply.
        seconds: the duration of the exchange.
    """

    node_ids: dict[str, int]
    facts: dict[str, dict[str, Any]]
    seconds: float

    def subtrees(self) -> dict[str, Subtree | None]:
        """Return what is below each node; None for a device."""
        return {name: facts.get("subtree") for name, facts in self.facts.items()}


def call(
    grid: Grid, invitation: Invitation, number: int, what: str, look: Callable[[], object] = bool
) -> Found:
    """Wait until `number` nodes are connected, and ask all of them for their names.

    `look` is called about twice a second while waiting; its exceptions are propagated.

    Raises:
        RunFailed: if too few nodes connect in time, one does not reply or is of the first release,
            or two have the same name.
    """
    gather(grid, number, invitation.wait, what, look)
    messages = [
        replace(invitation, registered=name).to_message(node_id, TYPE)
        for node_id, name in nodes(grid).items()
    ]
    begin = time.monotonic()
    replies = ask_all(grid, messages, invitation.wait, look)
    seconds = time.monotonic() - begin
    found = Found({}, {}, seconds)
    told = {node_id: json.loads(reply) for node_id, reply in replies.items()}
    for node_id, facts in sorted(told.items(), key=lambda item: item[1]["name"]):
        if facts["name"] in found.facts:
            raise RunFailed(
                f"two nodes are called {facts['name']}", "Give each SuperNode a name of its own."
            )
        if not facts.get("revision"):
            raise RunFailed(
                f"{facts['name']} has hierfl 0.1.0, which cannot read the configuration of this "
                "run in Flower's messages",
                f'Install hierfl {__version__} there, or set link = "stream".',
            )
        found.node_ids[facts["name"]], found.facts[facts["name"]] = node_id, facts
    return found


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
