"""Builds the options of both ends of a link from the federation's configuration."""

from __future__ import annotations

import functools
import os
import uuid
from collections.abc import Sequence

from hierfl.config import Config
from hierfl.config.boards import list_boards
from hierfl.config.digest import compute_config_digest
from hierfl.config.hosts import list_process_nodes, list_process_roles
from hierfl.config.kept_settings import format_derived_options, list_unset_settings
from hierfl.config.reach import EdgeReach
from hierfl.config.user_modules import fingerprint_user_code
from hierfl.link.channel_keeper import ChannelKeeper
from hierfl.link.connector import ConnectorOptions
from hierfl.link.listener import ListenerOptions
from hierfl.link.network_meter import NetworkMeter
from hierfl.membership.deadlines import compute_max_retry_delay_s
from hierfl.membership.idle import get_idle_heartbeat_s
from hierfl.membership.policy import MembershipPolicy
from hierfl.process.program import RUN_SECRET_VARIABLE
from hierfl.tls.identity import NodeIdentity
from hierfl.tls.policy import (
    is_loopback_address,
    load_identity,
    load_revocation_list,
    warn_of_expiry,
)


class ParentOptions(ListenerOptions):
    """The settings with which a parent listens for children, for `ParentListener` or `LinkGrid`."""

    address: str
    children: Sequence[str]


class ChildOptions(ConnectorOptions):
    """The settings with which a child calls its parent, for a `ParentConnector` or a client."""

    address: str
    name: str


def make_parent_options(config: Config, name: str, token: str = "") -> ParentOptions:
    """Return the options with which the cloud, a region or an edge listens for its children.

    If the parent's certificate expires soon, a warning is logged.

    Args:
        config: the configuration.
        name: the parent's name.
        token: on Flower's engine, the secret of the link. The configuration has only the nodes that
            were found there.

    Raises:
        ConfigError: if plain text would leave this machine, or the certificate cannot be used.
        LinkError: see `load_revocation_list`.
    """
    quorum = config.quorum
    credentials = load_identity(config, name)
    warn_of_expiry(credentials)
    secret = os.environ.get(RUN_SECRET_VARIABLE, "")
    launched = {
        node
        for process in list_process_roles(config)
        for node in list_process_nodes(config, process)
    }
    return ParentOptions(
        address=config.address_of(name),
        children=config.tree.children[name],
        quorum=config.quorum_of(name),
        max_missed=quorum.max_missed,
        least=config.tree.min_children.get(name),
        guests=EdgeReach(config).list_guests(name),
        policy=MembershipPolicy.from_config(config, name, is_launched=bool(secret)),
        heartbeat=quorum.heartbeat,
        credentials=credentials,
        revoked=load_revocation_list(config, complete=not token),
        plan=compute_config_digest(config).to_text(),
        derived_options=format_derived_options(config),
        token=token or secret,
        federation=config.name,
        launched=launched if secret and not token else None,
        boards=list_boards(config.tree, name),
        meter=_find_meter(config, name),
    )


_METERS_BY_PROCESS: dict[tuple[int, str], NetworkMeter] = {}


def _find_meter(config: Config, parent: str) -> NetworkMeter:
    """Return a parent's meter; with `repeat`, a run keeps the meter of the pause before it."""
    tree = config.tree
    children = {*tree.children[parent], *EdgeReach(config).list_guests(parent)}
    # A board's own link ends at its gateway.
    meter = NetworkMeter({child: tree.tier_of(child) for child in children - {*list_boards(tree)}})
    if config.repeat is None:
        return meter
    return _METERS_BY_PROCESS.setdefault((os.getpid(), parent), meter)  # each run has a process


def make_child_options(
    config: Config,
    name: str,
    credentials: NodeIdentity | None,
    token: str = "",
    patience: float | None = None,
) -> ChildOptions:
    """Return the options of a node's link to its parent.

    Args:
        config: the configuration.
        name: the node's name.
        credentials: the node's certificate and key; None: plain text.
        token: on Flower's engine, the secret of the link.
        patience: seconds without its parent after which the node exits; None: `round_timeout`.
    """
    parent = config.tree.parent_of(name)
    unset_settings = list_unset_settings(config, name)
    environment = fingerprint_user_code(config).with_model_options(unset_settings)
    return ChildOptions(
        address=config.address_of(parent),
        name=name,
        plan=compute_config_digest(config).to_text(),
        common=environment.to_text(),
        token=token or os.environ.get(RUN_SECRET_VARIABLE, ""),
        federation=config.name,
        instance=_make_process_id(os.getpid()),
        patience=patience or config.quorum.round_timeout,
        heartbeat=config.quorum.heartbeat,
        credentials=credentials.make_parent_credentials(parent) if credentials else None,
        proxy=choose_proxy(config, parent),
        max_retry_delay=compute_max_retry_delay_s(config),
    )


def make_idle_options(config: Config, options: ChildOptions) -> ChildOptions:
    """Return a copy of a child's options for the calls between runs, which share a connection."""
    idle = options.copy()
    idle["idle_heartbeat"] = get_idle_heartbeat_s(config)
    idle["repeat"] = config.repeat
    idle["channels"] = ChannelKeeper()
    return idle


@functools.cache
def _make_process_id(pid: int) -> str:
    """Return one random id for all calls of a process, so that no call looks like a duplicate."""
    return uuid.uuid4().hex[:16]


def _redirect_child_options(
    config: Config, options: ChildOptions, credentials: NodeIdentity | None, edge: str
) -> ChildOptions:
    """Return a copy of a device's options that leads to another edge."""
    redirected = options.copy()
    redirected["address"] = config.address_of(edge)
    redirected["credentials"] = credentials.make_parent_credentials(edge) if credentials else None
    redirected["proxy"] = choose_proxy(config, edge)
    return redirected


def make_options_by_edge(
    config: Config, options: ChildOptions, credentials: NodeIdentity | None
) -> dict[str, ChildOptions]:
    """Return a device's options for each edge that it may use, its own edge first."""
    edges = EdgeReach(config).list_edges(options["name"])
    if credentials is not None and credentials.name != options["name"]:
        edges = edges[:1]  # only its own edge knows which device has taken a free name
    return {edge: _redirect_child_options(config, options, credentials, edge) for edge in edges}


def choose_proxy(config: Config, parent: str) -> str | None:
    """Return the URL of the HTTP proxy to a parent; None if the connection is direct."""
    return None if is_loopback_address(config.address_of(parent)) else config.proxy
