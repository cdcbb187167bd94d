"""Decides which containers a topology gets, and where their certificates and files come from."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from hierfl.config import CLOUD, Config, Link, Role
from hierfl.config.addresses import is_loopback, split_address
from hierfl.config.boards import list_gateways
from hierfl.config.hosts import list_process_nodes, list_process_roles
from hierfl.config.reach import EdgeReach
from hierfl.deploy.containers.app_data import AppDataMounts
from hierfl.deploy.containers.mounts import format_mount_source, format_topology_path
from hierfl.deploy.containers.own_settings import select_container_settings
from hierfl.deploy.containers.packages import IMAGE_EXTRAS
from hierfl.deploy.containers.user_files import MountedUserFiles
from hierfl.learning.models.network_files import find_local_network
from hierfl.learning.runtime.dataset_sources import DATASET_SOURCES
from hierfl.process.container_advice import is_in_container
from hierfl.shipping.requirements import TopologyRequirements, find_requirements

MAX_LATER_CONTAINERS = 10
"""How many of the nodes that `least` leaves out get a service; `devices: any` has 100 names."""

IMAGE_DATASETS = ("digits", "fashion-mnist")
"""The data sets that the image has."""

DATA_VOLUME = "hierfl-data"
"""The volume of the data sets, if HIERFL_DATA does not name a folder."""

DATA_VOLUME_SOURCE = f"${{HIERFL_DATA:-{DATA_VOLUME}}}"


def list_real_boards(config: Config) -> list[str]:
    """Return the boards that get no container: their gateway has a port or an address for them."""
    return [
        name
        for gateway in list_gateways(config.tree).values()
        for name in gateway.devices
        if name in gateway.serial or not is_loopback(split_address(gateway.address)[0])
    ]


def list_container_roles(config: Config) -> dict[str, Role]:
    """Return container name (also its host name) -> role, with parents before children.

    These are the containers that `docker compose up` starts.
    """
    roles = list_process_roles(config)
    for name in list_real_boards(config):
        roles.pop(name, None)
    return {name: roles[name] for name in (*config.tree.names, *config.hosts) if name in roles}


@dataclass(frozen=True)
class ComposeProject:
    """A topology as a Compose project.

    Attributes:
        config: the configuration.
        topology: the topology file, relative to the folder of the compose file.
        overrides: `key=value` strings for all nodes.
    """

    config: Config
    topology: Path
    overrides: Sequence[str]

    @cached_property
    def left_out(self) -> list[str]:
        """The nodes that `least` leaves out of the start, with parents before children."""
        tree = self.config.tree
        left_out = tree.later.difference(*self.config.hosts.values(), list_real_boards(self.config))
        return [name for name in tree.names if name in left_out]

    @cached_property
    def roles(self) -> dict[str, Role]:
        """The role of each container by its name, including containers that users start later."""
        later = self.left_out[:MAX_LATER_CONTAINERS]
        later_roles = {name: self.config.tree.roles[name] for name in later}
        return list_container_roles(self.config) | later_roles

    def list_parents(self, container: str) -> list[str]:
        """Return the nodes to which the nodes of a container may connect, also by failover."""
        if container == CLOUD:
            return []
        if self.roles[container] == "edge":
            return [self.config.tree.parent_of(container)]
        devices = list_process_nodes(self.config, container)
        edges = (edge for device in devices for edge in self._reach.list_edges(device))
        return [*dict.fromkeys(edges)]

    @cached_property
    def _reach(self) -> EdgeReach:
        return EdgeReach(self.config)

    def list_links(self, container: str) -> list[Link]:
        """Return the link of each node in a container, from the topology's `links`."""
        role = self.roles[container]
        if role == "cloud":
            return []
        nodes = list_process_nodes(self.config, container)
        return [self.config.links.of(role, node) for node in nodes]

    @cached_property
    def files(self) -> MountedUserFiles:
        """The user's code and data."""
        return MountedUserFiles(self.config, self.topology)

    @cached_property
    def with_own_settings(self) -> list[str]:
        """The containers that must not see the whole topology; the setup writes a file for each."""
        whole = self.config.model_dump()
        return [
            name
            for name in self.roles
            if name != CLOUD and select_container_settings(self.config, name).model_dump() != whole
        ]

    @property
    def setup_reads_topology(self) -> bool:
        """Whether there is a setup container that has the topology, and so can check it."""
        return self.creates_certs or bool(self.with_own_settings)

    # -- certificates ----------------------------------------------------------------------------

    @cached_property
    def own_certs(self) -> Path | None:
        """The folder of the user's certificates: `security.certs`, or ./certs if it exists."""
        security = self.config.security
        if security.insecure:
            return None
        return security.certs or (Path("certs") if Path("certs").is_dir() else None)

    @property
    def creates_certs(self) -> bool:
        """Whether the certificates are created in volumes."""
        return not self.config.security.insecure and self.own_certs is None

    # -- packages and the encoder ----------------------------------------------------------------

    @cached_property
    def requirements(self) -> TopologyRequirements:
        """The extras, modules and encoder of all nodes together."""
        return find_requirements(self.config, code=self.files.code)

    @property
    def required_packages(self) -> list[str]:
        """What the nodes need beside the image, as arguments of `install_packages`."""
        needs = self.requirements
        extras = {rule.extra for rule in needs.rules if not rule.is_optional}
        extras = extras.union(needs.code.extras) - IMAGE_EXTRAS
        return [*(f"hierfl[{extra}]" for extra in sorted(extras)), *needs.code.requirements]

    @property
    def optional_packages(self) -> list[str]:
        """The extras without which the nodes may still work."""
        extras = {rule.extra for rule in self.requirements.rules if rule.is_optional}
        return [f"hierfl[{extra}]" for extra in sorted(extras - IMAGE_EXTRAS)]

    @property
    def has_packages(self) -> bool:
        """Whether packages are installed into a volume."""
        return bool(self.required_packages or self.optional_packages)

    @cached_property
    def encoder_folder(self) -> Path | None:
        """The folder of `data.encoder` on the host; None if the key names no folder."""
        name = self.requirements.encoder
        return None if name is None else find_local_network(name)

    @property
    def hub_encoder(self) -> str | None:
        """`data.encoder`, if it is downloaded into a volume."""
        return self.requirements.encoder if self.encoder_folder is None else None

    # -- data ------------------------------------------------------------------------------------

    @cached_property
    def app_data(self) -> AppDataMounts:
        """The data of a Flower app's nodes."""
        return AppDataMounts(self.config, self.own_certs)

    def find_data_source(self, node: str) -> str | None:
        """Return the folder or volume with a node's data, for a mount; None if it needs none.

        The current value of HIERFL_DATA is the default; the variable can override it at the start.
        """
        config = self.config
        role = config.tree.roles[node]
        if role == "edge" or config.app is not None:  # see `app_data`
            return None
        root = config.data_root(node)
        if role == "cloud" and config.data.is_own and not (root and root.is_dir()):
            return None
        if root:
            return format_topology_path(config, root)
        folder = _get_host_data_folder()
        if folder is None or config.data.dataset.name == "digits":
            return None if config.data.dataset.name in IMAGE_DATASETS else DATA_VOLUME_SOURCE
        default = format_mount_source(folder)
        if re.search(r"[${}]", default):  # a variable's default has no escapes in all engines
            return default
        return f"${{HIERFL_DATA:-{default}}}"

    def list_data_mounts(self, node: str) -> dict[Path, str]:
        """Return the sources of a node's mounts of data, by their paths below its `data.root`."""
        source = self.find_data_source(node)
        if source is None:
            return {}
        folder = self.config.data_root(node) or _get_host_data_folder()
        if folder is None or (parts := self.files.list_data_parts(folder, [node])) == [Path()]:
            return {Path(): source}
        return {part: format_topology_path(self.config, folder / part) for part in parts}

    @cached_property
    def has_data_volume(self) -> bool:
        """Whether nodes read their data from `DATA_VOLUME`."""
        return DATA_VOLUME_SOURCE in map(self.find_data_source, self.config.tree.devices)

    @property
    def downloaded_dataset(self) -> str | None:
        """The built-in data set that is downloaded into `DATA_VOLUME`, or None."""
        name = self.config.data.dataset.name
        return name if self.has_data_volume and name in DATASET_SOURCES else None


def _get_host_data_folder() -> Path | None:
    """Return the folder in HIERFL_DATA; None in the image, where the variable is not the host's."""
    folder = os.environ.get("HIERFL_DATA")
    return Path(folder) if folder and not is_in_container() else None
