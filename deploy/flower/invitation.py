"""The one message that a parent sends a child through Flower, and the child's identity."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from flwr.app import ConfigRecord, Context, Message, RecordDict

from hierfl.config import Config, read_config
from hierfl.deploy.flower.home import get_flower_home
from hierfl.deploy.flower.subtree import Subtree
from hierfl.errors import ConfigError, PayloadError, PeerRefused
from hierfl.link import link_pb2 as pb
from hierfl.link.rendezvous import register_at_parent
from hierfl.link.versions import OWN_VERSION, NodeVersion, describe_version_mismatch
from hierfl.tls.identity import NodeIdentity

JOIN_MESSAGE_TYPE = "query.join"

NODE_CONFIG_MINIMA = {"edges": 0, "devices": 1, "rounds": 1, "reserve": 0}
"""The minimum, and default, of each integer in the node config of an edge or a region."""

MESSAGE_TTL_S = 10 * 365 * 86_400.0
"""Seconds for which a message and its reply are valid. Flower's default is 12 hours, but the reply
to an invitation comes at the end of the run."""

PARENT_TIMEOUT_S = 15.0
"""Seconds without its parent after which a node exits; Flower then starts it again."""


@dataclass(frozen=True)
class JoinInvitation:
    """The Flower message that asks a child to connect to its parent's link.

    Attributes:
        parent: the parent's name.
        address: the address of the parent's rendezvous server, and later of its link.
        token: the secret that admits a child to the rendezvous and to the link.
        wait: seconds to wait at the rendezvous.
        config: the federation's configuration, YAML; "" while nodes gather at the rendezvous.
        registered: the name under which the child is registered at the SuperLink, or "".
    """

    parent: str
    address: str
    token: str
    wait: float
    config: str = ""
    registered: str = ""

    def to_message(self, node_id: int, message_type: str = JOIN_MESSAGE_TYPE) -> Message:
        """Return the invitation as a Flower message to a node."""
        content = RecordDict(
            {"invitation": ConfigRecord(vars(self)), "version": ConfigRecord(OWN_VERSION._asdict())}
        )
        return Message(content, node_id, message_type, ttl=MESSAGE_TTL_S)

    @classmethod
    def from_message(cls, message: Message, context: Context) -> JoinInvitation:
        """Read an invitation from a Flower message, at the SuperNode that `context` describes.

        Raises:
            PayloadError: if the message is not an invitation.
            PeerRefused: if the parent uses another version of the protocol.
        """
        try:
            records = message.content.config_records
            values: dict[str, Any] = dict(records["invitation"])
            # First, since the invitation of another version may have other keys.
            version = read_version(records.get("version", {}))
            name = context.node_config.get("name") or f"the SuperNode {context.node_id}"
            if mismatch := describe_version_mismatch(values["parent"], version, str(name)):
                raise PeerRefused(mismatch)
            return cls(**values)
        except (KeyError, TypeError, ValueError) as error:
            raise PayloadError(f"a message that is not an invitation: {error}") from None


def read_version(values: Mapping[str, Any]) -> NodeVersion:
    """Return the version that a node has named in a Flower message."""
    return NodeVersion(int(values.get("protocol", 0)), str(values.get("release", "")))


@dataclass(frozen=True)
class FlowerNode:
    """A node, as described by the node config of its SuperNode.

    Attributes:
        name: the node's name in the federation.
        certs: the folder of the node's certificates; None: plain text.
        config: the whole node config.
    """

    name: str
    certs: Path | None
    config: Mapping[str, Any]

    @classmethod
    def from_context(cls, context: Context, registered: str) -> FlowerNode:
        """Return the node that the context of a ClientApp describes.

        Raises:
            ConfigError: if the node has neither a `name` in its node config nor a registered name.
        """
        config = context.node_config
        name = str(config.get("name", "") or registered)
        if not name:
            raise ConfigError(
                "name",
                f"the SuperNode {context.node_id} has no name",
                "Start it with --node-config 'name=\"...\"', or register it with --name.",
            )
        certs = config.get("certs")
        return cls(name, Path(str(certs)).expanduser() if certs else None, config)

    def get_config_number(self, key: str) -> int:
        """Return an integer of the node config, or its default from `NODE_CONFIG_MINIMA`.

        Raises:
            ConfigError: if the value is not an integer, or too small.
        """
        value = self.config.get(key, NODE_CONFIG_MINIMA[key])
        minimum = NODE_CONFIG_MINIMA[key]
        if type(value) is not int or value < minimum:
            raise ConfigError(
                key,
                f"{self.name} has {key}={value!r} in its node config, "
                f"where a number from {minimum} on is needed",
            )
        return value

    def load_identity(self) -> NodeIdentity | None:
        """Load the node's TLS certificate and key; return None if links are plain text.

        Raises:
            ConfigError: if the node's certificate is not valid.
        """
        return None if self.certs is None else NodeIdentity.from_folder(self.certs, self.name)

    def join_parent(self, invitation: JoinInvitation, subtree: Subtree | None = None) -> pb.Place:
        """Register at the parent, and wait for the federation's configuration.

        Args:
            invitation: the parent's invitation.
            subtree: the edge or region with all nodes below it; None for a device.

        Raises:
            LinkError: if the parent cannot be reached, or refuses this node.
        """
        below = "" if subtree is None else json.dumps(subtree)
        entry = pb.Entry(name=self.name, token=invitation.token, subtree=below)
        identity = self.load_identity()
        credentials = identity.make_parent_credentials(invitation.parent) if identity else None
        return register_at_parent(invitation.address, entry, invitation.wait, credentials)

    def localize_config(self, config_yaml: str) -> Config:
        """Return the federation's configuration with this node's certificates and data folder.

        The data folder is `data-root` of the node config or, by default, the run config's
        `data.root`.
        """
        config = read_config(config_yaml)
        root = self.config.get("data-root")
        data = config.data.model_copy(update={"root": Path(str(root)).expanduser()})
        return config.model_copy(
            update={
                "security": config.security.model_copy(update={"certs": self.certs}),
                "data": data if root else config.data,
            }
        )


def get_state_folder(config: Config) -> Path:
    """Return the folder of a federation's checkpoints on this machine."""
    return get_flower_home() / "hierfl" / config.name
