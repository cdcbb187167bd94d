"""hosts.yaml: the machines, how ssh reaches them, and which nodes run on each."""

from __future__ import annotations

import re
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
from hierfl.config.error_report import explain
from hierfl.config.read import read_mapping
from hierfl.config.schema import nodes_in
from hierfl.config.types import (
    Address,
    Int,
    Name,
    Part,
    Place,
    not_empty,
    refuse_duplicates,
    refuse_unknown,
    wrong,
)

_LEAST = "\nhosts:\n  - {name: hub, ssh: root@192.0.2.1, nodes: [cloud]}"


def _like(pattern: str, words: str) -> AfterValidator:
    """Return a validator of strings; `words` describe what is expected."""

    def check(text: str) -> str:
        if re.fullmatch(pattern, text) is None:
            raise wrong(f"should be {words}")
        return text

    return AfterValidator(check)


There = Annotated[
    str,
    AfterValidator(lambda path: path.rstrip("/")),  # as shells complete it
    _like(
        r"(/(?!\.\.?(/|$))[A-Za-z0-9._+-]+)+",
        "an absolute path on the host, of letters, digits and ._+- only",
    ),
]
"""A path on a host, without characters that a shell or systemd would interpret."""

Target = Annotated[
    str,
    _like(
        r"(?!([^@/\s]*@)?([^:/\s]+|\[\S*\]):[0-9]+$)[A-Za-z0-9_\[]\S*",
        "a destination for ssh: HOST or USER@HOST; its port is the key port",
    ),
]
User = Annotated[str, _like(r"[A-Za-z_][A-Za-z0-9_.-]{0,30}", "a user name")]
Memory = Annotated[str, _like(r"[0-9]+[KMGT]|infinity", "a size, for example 512M or 2G")]


class Paths(Part):
    """The folders on a host."""

    venv: There = "/opt/hierfl"
    config: There = "/etc/hierfl"
    state: There = "/var/lib/hierfl"

    @property
    def topology(self) -> str:
        """The topology file."""
        return f"{self.config}/topology.yaml"

    @property
    def certs(self) -> str:
        """The folder of the certificates."""
        return f"{self.config}/certs"

    @property
    def code(self) -> str:
        """The folder of the user's own code, in which nodes run: imports look there last."""
        return f"{self.config}/code"

    @property
    def started(self) -> str:
        """The folder that holds the fingerprint with which each unit was started."""
        return f"{self.config}/started"

    @property
    def stamp(self) -> str:
        """The file with the fingerprint of the installed package."""
        return f"{self.venv}/installed"


class Host(Part):
    """A machine.

    `ssh` is the destination for ssh (null: the host's name); `port` and `identity` are passed to
    ssh if they are set. `nodes` has names of nodes, or of processes in the topology's `hosts`. If
    it is empty, the nodes that ran there are removed. Nodes run as `user`, which is created if
    missing. `python` is an interpreter that has hierfl already; null: a venv is created. `memory`
    is systemd's MemoryMax for each node. `data` is the folder of its data; null: the topology's
    `data.root`, relative to `paths.state`, or `data` in `paths.state`. `page` is the address at
    which the cloud serves the live page; null: it has none.
    """

    name: Name
    ssh: Target | None = None
    port: Annotated[Int, Field(ge=1, le=65535)] | None = None
    identity: Place | None = None
    user: User = "hierfl"
    nodes: tuple[Name, ...]
    python: There | None = None
    memory: Memory = "1G"
    data: There | None = None
    page: Address | None = None
    paths: Paths = Paths()

    @property
    def destination(self) -> str:
        """The destination for ssh, which takes IPv6 addresses without brackets."""
        return (self.ssh or self.name).replace("[", "").replace("]", "")

    @field_validator("page")
    @classmethod
    def _only_the_cloud_has_a_page(cls, page: str | None, info: ValidationInfo) -> str | None:
        if page is not None and CLOUD not in info.data.get("nodes", [CLOUD]):
            raise wrong("belongs to the host of the cloud")
        return page


class Hosts(Part):
    """All machines. `ssh_config` is a configuration file for ssh instead of the user's own."""

    ssh_config: Place | None = None
    hosts: Annotated[tuple[Host, ...], AfterValidator(not_empty)]

    @model_validator(mode="after")
    def _nodes_are_the_topology_s(self, info: ValidationInfo) -> Hosts:
        refuse_duplicates(
            "name", [(f"hosts.{i}.name", host.name) for i, host in enumerate(self.hosts)]
        )
        machines = [
            (f"hosts.{i}.ssh", f"{host.destination.rpartition('@')[2]} port {host.port or 22}")
            for i, host in enumerate(self.hosts)
        ]  # the deployment of each would remove the nodes of the other
        refuse_duplicates("machine", machines)
        placed = [
            (f"hosts.{i}.nodes.{k}", node)
            for i, host in enumerate(self.hosts)
            for k, node in enumerate(host.nodes)
        ]
        config = cast(Config, info.context)
        refuse_unknown("node", placed, [*config.tree.names, *config.hosts])
        refuse_duplicates(
            "node", [(key, node) for key, name in placed for node in nodes_in(config, name)]
        )
        return self


def read_hosts(path: Path, config: Config) -> Hosts:
    """Return the machines in a file, with paths that are valid in the current folder.

    Args:
        path: the file.
        config: the federation whose nodes they run.

    Raises:
        ConfigError: if the file cannot be read, or keys or values are wrong; it names all of them.
    """
    tree = read_mapping(path, _LEAST)
    try:
        hosts = Hosts.model_validate(tree, context=config)
    except ValidationError as error:
        raise explain(error, str(path), {}, Hosts) from None
    folder = path.parent  # as in a topology
    moved = [
        host.model_copy(update={"identity": host.identity and folder / host.identity})
        for host in hosts.hosts
    ]
    ssh_config = hosts.ssh_config and folder / hosts.ssh_config
    return hosts.model_copy(update={"ssh_config": ssh_config, "hosts": tuple(moved)})
