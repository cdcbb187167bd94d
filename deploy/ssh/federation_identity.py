"""Tells whether two deployments belong to the same federation.

A federation has no identifier that could be lost with a laptop. Anybody can copy its name and its
nodes from a tutorial, so its CA shows whose it is; without a CA, the project's folder does. Apart
from that, it stays itself while only one of its four traits changes at a time.
"""

from __future__ import annotations

import getpass
import hashlib
import json
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

import yaml
from pydantic import BaseModel, ConfigDict

from hierfl.config import CLOUD, Config
from hierfl.config.digest import HASH_HEX_DIGITS
from hierfl.tls.identity import CA_FILE_STEM

_DEFAULT_NAME = Config.model_fields["name"].default

NO_AUTHORITY = "none"
"""The `authority` of a federation without TLS, which differs from every CA."""


class FederationIdentity(BaseModel):
    """The traits of a federation; a hash is "" if its trait is not known.

    Attributes:
        name: the topology's `name`.
        nodes: a hash of the names and addresses of all nodes.
        authority: a hash of the CA's certificate, or `NO_AUTHORITY`.
        origin: a hash of the computer, the user and the folder from which it was installed.
    """

    model_config = ConfigDict(frozen=True)

    name: str
    nodes: str
    authority: str = ""
    origin: str = ""

    @property
    def has_chosen_name(self) -> bool:
        """Whether the topology has a `name`; all that have none are called alike."""
        return bool(self.name != _DEFAULT_NAME)

    def list_differences(self, other: FederationIdentity) -> list[str]:
        """Return the names of the traits that differ.

        The origin does not count if a name and a CA show that both are one federation. On a machine
        without a record, the origin is unknown, which counts as a difference only for topologies
        without `name`.
        """
        has_other_authority = len({self.authority, other.authority} - {""}) > 1
        has_other_origin = len({self.origin, other.origin} - {""}) > 1
        is_origin_known = bool(self.origin and other.origin)
        if self.name == other.name and self._shares_authority(other):
            has_other_origin = False
        elif self.name == other.name and not self.has_chosen_name:
            has_other_origin |= not is_origin_known
        differs = {
            "name": self.name != other.name,
            "CA": has_other_authority,
            "nodes": self.nodes != other.nodes,
            "project folder": has_other_origin,
        }
        return [trait for trait in differs if differs[trait]]

    def is_same(self, other: FederationIdentity) -> bool:
        """Return whether both are one federation: of one owner, and at most one trait differs."""
        return self._has_same_owner(other) and len(self.list_differences(other)) <= 1

    def _shares_authority(self, other: FederationIdentity) -> bool:
        return self.authority == other.authority and self.authority not in ("", NO_AUTHORITY)

    def _has_same_owner(self, other: FederationIdentity) -> bool:
        """Compare the CAs if both have one, and otherwise the origins."""
        authorities = {self.authority, other.authority}
        if authorities.isdisjoint(["", NO_AUTHORITY]):
            return self.authority == other.authority
        if self.origin and other.origin:
            return self.origin == other.origin
        # A machine without a record tells no origin, but still whether its nodes use TLS.
        return len(authorities - {""}) <= 1


def identify_federation(config: Config) -> FederationIdentity:
    """Return the identity of a topology on this machine, which need not have the certificates."""
    authority = NO_AUTHORITY
    if config.security.certs is not None:
        certificate_file = config.security.certs / f"{CA_FILE_STEM}.crt"
        try:
            authority = _hash_certificate(certificate_file.read_bytes())
        except OSError:
            authority = ""
    user = ""
    with suppress(OSError, KeyError, ImportError):  # a container's user may have no name
        user = getpass.getuser()
    folder = (config.folder or Path.cwd()).resolve()
    return FederationIdentity(
        name=config.name,
        nodes=_hash_nodes(config.model_dump(mode="json", include={"cloud", "edges"})),
        authority=authority,
        origin=_hash_plain_data([socket.gethostname(), user, str(folder)]),
    )


@lru_cache(maxsize=16)  # most hosts have the same text
def identify_topology(text: str) -> FederationIdentity | None:
    """Return the name and nodes of a stored topology as an identity; None if it has no name."""
    tree = parse_stored_topology(text)
    if "name" not in tree:
        return None
    return FederationIdentity(name=str(tree["name"]), nodes=_hash_nodes(tree))


def parse_stored_topology(text: str) -> dict[str, Any]:
    """Return the keys of a topology from a host as plain data; {} if the text is damaged."""
    with suppress(yaml.YAMLError, RecursionError, ValueError):
        if isinstance(tree := yaml.safe_load(text), dict):
            return tree
    return {}


def list_stored_nodes(tree: Mapping[str, Any]) -> list[str]:
    """Return the names of all nodes in the result of `parse_stored_topology`."""
    names = [CLOUD]
    with suppress(KeyError, TypeError, AttributeError):
        for edge in _iter_edges(tree):
            devices = edge.get("devices")
            names += [edge["name"], *(devices if isinstance(devices, list) else ())]
    return [*map(str, names)]


@lru_cache(maxsize=16)
def identify_stored_authority(topology: str, certificate: bytes) -> str:
    """Return `FederationIdentity.authority`, given a host's topology and CA's certificate."""
    security = parse_stored_topology(topology).get("security")
    has_tls = isinstance(security, dict) and security.get("certs") is not None
    return _hash_certificate(certificate) if has_tls else NO_AUTHORITY


def _hash_certificate(certificate: bytes) -> str:
    # The line ends do not count, since Git may have changed them.
    return _hash_plain_data(certificate.decode(errors="replace").split()) if certificate else ""


def _hash_nodes(tree: Mapping[str, Any]) -> str:
    with suppress(KeyError, TypeError, AttributeError):
        edges = [
            [edge["name"], edge["address"], edge.get("devices") or []] for edge in _iter_edges(tree)
        ]
        return _hash_plain_data([tree["cloud"]["address"], edges])
    return ""


def _iter_edges(parent: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    for edge in parent.get("edges") or ():
        yield edge
        yield from _iter_edges(edge)


def _hash_plain_data(value: object) -> str:
    return hashlib.sha256(json.dumps(value, default=str).encode()).hexdigest()[:HASH_HEX_DIGITS]
