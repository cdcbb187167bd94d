"""Lets a device join a federation without a configuration file; see `hierfl.link.joining`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from hierfl.config import Config, read_config
from hierfl.errors import ConfigError
from hierfl.link import link_pb2 as pb
from hierfl.link.rendezvous import register_at_parent
from hierfl.tls.identity import NodeIdentity
from hierfl.tls.policy import retry_until_valid

JOIN_TIMEOUT_S = 600.0
"""Seconds for which a joining device waits for the edge."""


def join_federation(
    address: str, own_name: str, edge: str | None, certs: Path | None, overrides: Sequence[str]
) -> tuple[Config, str]:
    """Ask an edge for an unused device name and for the federation's configuration.

    Args:
        address: "host:port" of the edge.
        own_name: the device's own name, which is in its certificate.
        edge: the edge's name, which is in the edge's certificate; needed with `certs`.
        certs: the folder of the device's certificates; None: plain text.
        overrides: strings `key=value` for keys that this machine sets itself, such as `data.root`.

    Returns:
        The federation's configuration, and the device's name in it.

    Raises:
        ConfigError: if a certificate cannot be used, or a key is wrong.
        PeerRefused: if the edge does not admit the device.
        LinkError: if the edge cannot be reached.
    """
    credentials = None
    if certs is not None:
        if edge is None:
            raise ConfigError("--edge", "is missing", "The edge's certificate must have its name.")
        credentials = retry_until_valid(
            lambda: NodeIdentity.from_folder(certs, own_name)
        ).make_parent_credentials(edge)
        overrides = [f"security.certs={json.dumps(str(certs))}", *overrides]
    entry = pb.Entry(name=own_name)
    proxy = next(
        (
            override.removeprefix("proxy=")
            for override in overrides
            if override.startswith("proxy=")
        ),
        None,
    )
    assignment = register_at_parent(
        address, entry, JOIN_TIMEOUT_S, credentials, JOIN_TIMEOUT_S, proxy
    )
    tree = read_config(assignment.config).tree
    address_override = f"{tree.find(tree.parent_of(assignment.name)).key}.address={address}"
    # `meter` holds commands, and a device must not run commands that it has received.
    config = read_config(assignment.config, [address_override, "meter={}", *overrides])
    return config, assignment.name
