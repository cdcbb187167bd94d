"""hosts.yaml: the machines, how ssh reaches them, and which nodes run on each."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, cast

from pydantic import (
    AfterValidator,
    Field,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)

from hierfl.config import CLOUD, Config
from hierfl.config.error_report import convert_validation_error
from hierfl.config.hosts import list_process_nodes
from hierfl.config.privacy_choice import require_privacy_choice
from hierfl.config.read import read_yaml_mapping
from hierfl.config.types import Address, Bool, ConfigPath, ConfigSection, Int, NodeName, Seconds
from hierfl.config.validators import (
    check_names_known,
    check_no_duplicates,
    check_not_empty,
    make_validation_error,
)

RECONNECT_TIMEOUT_S = 120.0
"""The default of `reconnect_timeout`, in which a Raspberry Pi restarts."""

_MINIMAL_EXAMPLE = "\nhosts:\n  - {name: hub, ssh: root@192.0.2.1, nodes: [cloud]}"


def _make_pattern_validator(pattern: str, expected: str) -> AfterValidator:
    """Return a validator that matches strings against a regex; `expected` is for the error."""

    def check(text: str) -> str:
        if re.fullmatch(pattern, text) is None:
            raise make_validation_error(f"should be {expected}")
        return text

    return AfterValidator(check)


HostPath = Annotated[
    str,
    AfterValidator(lambda path: path.rstrip("/")),  # as shells complete it
    _make_pattern_validator(
        r"(/(?!\.\.?(/|$))[A-Za-z0-9._+-]+)+",
        "an absolute path on the host, of letters, digits and ._+- only",
    ),
]
"""A path on a host, without characters that a shell or systemd would interpret."""

HostDataPath = Annotated[
    str,
    AfterValidator(lambda path: path.rstrip("/")),
    _make_pattern_validator(
        r"(/(?!\.\.?(/|$))([A-Za-z0-9._+-]|\{(name|edge|role)\})+)+",
        "an absolute path on the host, of letters, digits and ._+- only, or {name}, {edge}, {role}",
    ),
]
"""A `HostPath` that may have the placeholders of `data.root`."""

SshDestination = Annotated[
    str,
    _make_pattern_validator(
        r"(?!([^@/\s]*@)?([^:/\s]+|\[\S*\]):[0-9]+$)[A-Za-z0-9_\[]\S*",
        "a destination for ssh: HOST or USER@HOST; its port is the key port",
    ),
]
UserName = Annotated[str, _make_pattern_validator(r"[A-Za-z_][A-Za-z0-9_.-]{0,30}", "a user name")]
MemoryLimit = Annotated[
    str, _make_pattern_validator(r"[0-9]+[KMGT]|infinity", "a size, for example 512M or 2G")
]


class HostPaths(ConfigSection):
    """The folders that `hierfl deploy` uses on a remote machine."""

    venv: HostPath = "/opt/hierfl"
    config: HostPath = "/etc/hierfl"
    state: HostPath = "/var/lib/hierfl"

    @property
    def topology(self) -> str:
        """The path of the topology file on the host."""
        return f"{self.config}/topology.yaml"

    @property
    def certs(self) -> str:
        """The folder of the certificates on the host."""
        return f"{self.config}/certs"

    @property
    def code(self) -> str:
        """The folder of the user's code; the nodes work in it, unless they run a Flower app."""
        return f"{self.config}/code"

    @property
    def data(self) -> str:
        """The default folder of the host's data."""
        return f"{self.state}/data"

    @property
    def nodes(self) -> str:
        """The state folder of the host's edges and devices, with their models."""
        return f"{self.state}/nodes"

    @property
    def runs(self) -> str:
        """The folder above the cloud's run folders."""
        return f"{self.state}/runs"

    @property
    def work(self) -> str:
        """The folder with a writable working folder for each node of a Flower app."""
        return f"{self.state}/work"

    @property
    def cache(self) -> str:
        """The folder into which the libraries of a Flower app download data and models."""
        return f"{self.state}/.cache"

    @property
    def started_units_folder(self) -> str:
        """The folder that holds the fingerprint with which each unit was started."""
        return f"{self.config}/started"

    @property
    def package_constraints_file(self) -> str:
        """The constraints of the installed package, which an interrupted installation has too."""
        return f"{self.venv}/package/constraints.txt"

    @property
    def package_stamp_file(self) -> str:
        """The file with the fingerprint of the installed package."""
        return f"{self.venv}/installed"


class InventoryHost(ConfigSection):
    """A machine.

    `ssh` is the destination for ssh (null: the host's name); `port` and `identity` are passed to
    ssh if they are set. `nodes` has names of nodes, or of processes in the topology's `hosts`. If
    it is empty, the nodes that ran there are removed. Nodes run as `user`, which is created if
    missing. `python` is an interpreter that has hierfl already; null: a venv is created. `memory`
    is systemd's MemoryMax for each node. `data` is the folder of its data, with the placeholders of
    `data.root`; null: the topology's `data.root`, relative to `paths.state`, or `data` in
    `paths.state`. `page` is the address at which the cloud serves the live page; null: it has none.
    With `copy_data`, runs with `--hosts` read a copy of its nodes' data on this machine, instead of
    `data`.
    """

    name: NodeName
    ssh: SshDestination | None = None
    port: Annotated[Int, Field(ge=1, le=65535)] | None = None
    identity: ConfigPath | None = None
    user: UserName = "hierfl"
    nodes: tuple[NodeName, ...]
    python: HostPath | None = None
    memory: MemoryLimit = "1G"
    data: HostDataPath | None = None
    copy_data: Bool = False
    page: Address | None = None
    paths: HostPaths = HostPaths()

    @property
    def destination(self) -> str:
        """The destination for ssh, which takes IPv6 addresses without brackets."""
        return (self.ssh or self.name).replace("[", "").replace("]", "")

    @field_validator("page")
    @classmethod
    def _check_page_is_at_cloud(cls, page: str | None, info: ValidationInfo) -> str | None:
        if page is not None and CLOUD not in info.data.get("nodes", [CLOUD]):
            raise make_validation_error("belongs to the host of the cloud")
        return page

    @property
    def interpreter(self) -> str:
        """The Python that runs the nodes."""
        return self.python or f"{self.paths.venv}/bin/python"


class HostInventory(ConfigSection):
    """All machines.

    `ssh_config` is a configuration file for ssh instead of the user's own. `reconnect_timeout` is
    the seconds for which a machine that stops answering is tried again.
    """

    ssh_config: ConfigPath | None = None
    reconnect_timeout: Seconds = RECONNECT_TIMEOUT_S
    hosts: Annotated[tuple[InventoryHost, ...], AfterValidator(check_not_empty)]

    @model_validator(mode="after")
    def _check_against_topology(self, info: ValidationInfo) -> HostInventory:
        check_no_duplicates(
            "name", [(f"hosts.{i}.name", host.name) for i, host in enumerate(self.hosts)]
        )
        # Two entries for one machine would each remove the other's nodes.
        machines = [
            (f"hosts.{i}.ssh", f"{host.destination.rpartition('@')[2]} port {host.port or 22}")
            for i, host in enumerate(self.hosts)
        ]
        check_no_duplicates("machine", machines)
        placed = [
            (f"hosts.{i}.nodes.{k}", node)
            for i, host in enumerate(self.hosts)
            for k, node in enumerate(host.nodes)
        ]
        configs = cast(Sequence[Config], info.context)
        known = dict.fromkeys(
            name for config in configs for name in (*config.tree.names, *config.hosts)
        )
        if configs:
            check_names_known("node", placed, [*known])
        for config in configs:
            check_no_duplicates(
                "node",
                [(key, node) for key, name in placed for node in list_process_nodes(config, name)],
            )
        has_app = any(config.app is not None for config in configs)
        for i, host in enumerate(self.hosts):
            if has_app and "{" in (host.data or ""):
                raise make_validation_error(
                    f"hosts.{i}.data: all nodes of a Flower app see this folder as `data`; give "
                    'the folder above, and a path such as "data/{name}" in app.node_config'
                )
        return self

    @property
    def login_files(self) -> list[Path]:
        """The configuration and keys of ssh, which may lie among the user's code or data."""
        return [*filter(None, [self.ssh_config, *(host.identity for host in self.hosts)])]


def read_inventory(path: Path, config: Config | None = None, *others: Config) -> HostInventory:
    """Read and validate a hosts.yaml; its relative paths are resolved against its folder.

    Args:
        path: the file.
        config: the federation whose nodes the hosts run; None: any nodes.
        others: the further trials of an experiment; each node must be in at least one trial.

    Raises:
        ConfigError: if the file cannot be read, or keys or values are wrong; the error names all
            wrong keys. Also see `require_privacy_choice`.
    """
    tree = read_yaml_mapping(path, _MINIMAL_EXAMPLE)
    try:
        hosts = HostInventory.model_validate(tree, context=(config, *others) if config else ())
    except ValidationError as error:
        raise convert_validation_error(error, str(path), {}, HostInventory) from None
    if config is not None and len(hosts.hosts) > 1:
        for each_config in (config, *others):
            require_privacy_choice(each_config)
    folder = path.parent
    moved = [
        host.model_copy(update={"identity": host.identity and folder / host.identity})
        for host in hosts.hosts
    ]
    ssh_config = hosts.ssh_config and folder / hosts.ssh_config
    return hosts.model_copy(update={"ssh_config": ssh_config, "hosts": tuple(moved)})
