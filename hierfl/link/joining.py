"""Joining: a new node takes a name of the topology that no other node uses.

A parent whose children may join later has more names than children. A new node asks for a free name
at the parent's address, and receives the name with the federation's configuration. From then on the
node is a child like any other.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Sequence
from pathlib import Path

from hierfl.errors import ConfigError
from hierfl.link import link_pb2 as pb
from hierfl.link.versions import OWN_VERSION
from hierfl.process.replace_file import replace_file

log = logging.getLogger(__name__)

ENTER_METHOD = "/hierfl.link.v1.Rendezvous/Enter"


class FreeNamePool:
    """The topology names that new devices can take at a parent, and which device holds each.

    The last names are taken first, since nodes that are started by name usually have the first
    names.

    Args:
        parent: the parent's name.
        names: the names that may be taken.
        file: stores the holder of each name, so that a returning node gets the same name again.
        config: the federation's configuration, YAML, without any device's own settings.
        render_config: given a device's name, returns the configuration with that device's own
            settings; None: no device has settings of its own.

    Raises:
        ConfigError: if the file cannot be read, or is malformed.
    """

    def __init__(
        self,
        parent: str,
        names: Sequence[str],
        file: Path,
        config: str,
        render_config: Callable[[str], str] | None = None,
    ) -> None:
        self.parent = parent
        self.config = config
        self._render_config = render_config
        self._names = names[::-1]
        self._file = file
        stored = _read_holders(file) if file.exists() else {}
        self._holders = {name: node for name, node in stored.items() if name in names}

    def select_config(self, name: str) -> str:
        """Return the configuration for the device with a name of the topology, YAML."""
        return self._render_config(name) if self._render_config else self.config

    def get_holder(self, name: str) -> str:
        """Return the certificate name of the node that holds `name`; `name` itself if none does."""
        return self._holders.get(name, name)

    def assign_name(self, node: str, is_used: Callable[[str], bool]) -> str | None:
        """Return the topology name that a node holds or now gets; None if no name is free.

        Args:
            node: the node's own name.
            is_used: returns whether a name is in use by a node that was started under that name.

        Raises:
            OSError: if the file cannot be written.
        """
        for name, holder in self._holders.items():
            if holder == node:
                return name
        for name in self._names:
            if name not in self._holders and not is_used(name):
                self._store_holder(name, node, durable=True)
                return name
        return None

    def reserve_name(self, name: str) -> None:
        """Keep a name for the node that was started with it, also after a restart of the parent."""
        if name in self._names and name not in self._holders:
            try:
                # Not synced to the disk: hundreds of nodes may connect at the same time.
                self._store_holder(name, name, durable=False)
            except OSError as error:  # the node is connected, and `is_used` knows it
                log.error("cannot record that the name %s is in use: %s", name, error)

    def _store_holder(self, name: str, node: str, *, durable: bool) -> None:
        holders = {**self._holders, name: node}
        self._file.parent.mkdir(parents=True, exist_ok=True)
        replace_file(self._file, json.dumps(holders).encode(), durable=durable)
        # Updated last, so that a failed write assigns no name.
        self._holders = holders


def make_entry_reply(config: str, name: str) -> pb.Place:
    """Return the reply to a registering node: the configuration, and the node's name in it."""
    return pb.Place(
        config=config, name=name, protocol=OWN_VERSION.protocol, release=OWN_VERSION.release
    )


def _read_holders(file: Path) -> dict[str, str]:
    """Return the nodes by the names that they have taken."""
    try:
        holders = json.loads(file.read_bytes())
    except (OSError, ValueError) as error:
        raise ConfigError(str(file), f"cannot be read: {error}") from None
    if not isinstance(holders, dict) or not all(type(node) is str for node in holders.values()):
        raise ConfigError(
            str(file), "is not a valid record of the names of new nodes", "Remove it."
        )
    return holders
