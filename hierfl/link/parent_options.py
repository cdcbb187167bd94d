"""The options of both ends of a link from the topology file."""

from __future__ import annotations

import os
import uuid
from collections.abc import Sequence

from hierfl.config import Config
from hierfl.config.digest import digest
from hierfl.config.own_code import code_of
from hierfl.config.schema import nodes_in, processes_of
from hierfl.link.caller import CallerOptions
from hierfl.link.door import DoorOptions
from hierfl.process.program import SECRET
from hierfl.tls.identity import Identity
from hierfl.tls.policy import identity, is_loopback, revocations, warn_of_expiry


class ParentOptions(DoorOptions):
    """Arguments of `Door` and `LinkGrid`."""

    address: str
    children: Sequence[str]


class ChildOptions(CallerOptions):
    """Arguments of `Caller` and `LinkClient`."""

    address: str
    name: str


def parent_options(config: Config, name: str, token: str = "") -> ParentOptions:
    """Return the options of the link of the cloud, an edge or a region.

    If the parent's certificate expires soon, a warning is logged.

    Args:
        config: the configuration.
        name: the parent's name.
        token: on Flower's engine, the secret of the link. The configuration has only the nodes that
            were found there.

    Raises:
        ConfigError: if plain text would leave this machine, or the certificate cannot be used.
        LinkError: see `revocations`.
    """
    quorum, credentials = config.quorum, identity(config, name)
    warn_of_expiry(credentials)
    secret = os.environ.get(SECRET, "")
    launched = {node for process in processes_of(config) for node in nodes_in(config, process)}
    return ParentOptions(
        address=config.address_of(name),
        children=config.tree.children[name],
        quorum=config.quorum_of(name),
        max_missed=quorum.max_missed,
        least=config.tree.least.get(name),
        heartbeat=quorum.heartbeat,
        credentials=credentials,
        revoked=revocations(config, complete=not token),
        plan=digest(config).to_text(),
        token=token or secret,
        federation=config.name,
        launched=launched if secret and not token else None,
    )


def child_options(
    config: Config,
    name: str,
    credentials: Identity | None,
    token: str = "",
    patience: float | None = None,
) -> ChildOptions:
    """Return the options of a node's link to its parent.

    Args:
        config: the configuration.
        name: the node's name.
        credentials: its identity; None: plain text.
        token: on Flower's engine, the secret of the link.
        patience: seconds without its parent after which the node exits; None: `round_timeout`.
    """
    parent = config.tree.parent_of(name)
    return ChildOptions(
        address=config.address_of(parent),
        name=name,
        plan=digest(config).to_text(),
        common=code_of(config).to_text(),
        token=token or os.environ.get(SECRET, ""),
        federation=config.name,
        instance=uuid.uuid4().hex[:16],
        patience=patience or config.quorum.round_timeout,
        heartbeat=config.quorum.heartbeat,
        credentials=credentials.for_parent(parent) if credentials else None,
        proxy=proxy_to(config, parent),
    )


def proxy_to(config: Config, parent: str) -> str | None:
    """Return the proxy that leads to a parent; None if it is on the same machine."""
    return None if is_loopback(config.address_of(parent)) else config.proxy
