"""The addresses and credentials with which the devices of a process call their edges."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from hierfl.config import Config
from hierfl.link.channel_keeper import ChannelKeeper
from hierfl.link.options import ChildOptions, make_child_options, make_options_by_edge
from hierfl.rounds.model_holders import describe_held_model
from hierfl.tls.identity import NodeIdentity
from hierfl.tls.policy import load_identity, warn_of_expiry


class EdgeAccess:
    """What each device of a process needs for a call to an edge, from the enrolment to the end.

    Args:
        config: the configuration.
        folders: each device's model folder, whose model the device describes to its edge.
        token: see `hierfl.clients.main.run`.
        patience: see `hierfl.clients.main.run`.
        own_name: see `hierfl.clients.main.run`.

    Attributes:
        upstream: the options of each device's link to its edge.
        identities: each device's certificate and key; None: plain text.
        channels: lets the calls within its `with` block share their connections.
    """

    def __init__(
        self,
        config: Config,
        folders: Mapping[str, Path],
        token: str = "",
        patience: float | None = None,
        own_name: str | None = None,
    ) -> None:
        self._config = config
        self.upstream: dict[str, ChildOptions] = {}
        self.identities: dict[str, NodeIdentity | None] = {}
        self.channels = ChannelKeeper()
        for name, folder in folders.items():
            identity = load_identity(config, own_name or name)
            warn_of_expiry(identity)
            self.identities[name] = identity
            self.upstream[name] = make_child_options(config, name, identity, token, patience)
            self.upstream[name]["channels"] = self.channels
            self.upstream[name]["model_holders"] = describe_held_model(config, name, folder)

    def prefer_edge(self, name: str, edge: str) -> None:
        """Direct a device's further calls to another of the edges that it may use."""
        self.upstream[name] = self._make_options_by_edge(name)[edge]

    def list_edge_options(self, name: str) -> list[ChildOptions]:
        """Return a device's options for each edge that it may use, the preferred edge first."""
        first = self.upstream[name]
        links = self._make_options_by_edge(name).values()
        return [first, *(link for link in links if link["address"] != first["address"])]

    def _make_options_by_edge(self, name: str) -> dict[str, ChildOptions]:
        return make_options_by_edge(self._config, self.upstream[name], self.identities[name])
