"""The command lines that start Flower's SuperLinks and SuperNodes."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from hierfl.config.addresses import split_address
from hierfl.deploy.flower.programs import (
    find_flower_program,
)
from hierfl.deploy.flower.settings import RunConfigValue
from hierfl.process.manager import ProcessSpec


@dataclass(frozen=True)
class SuperLinkSpec:
    """How to start and reach the Flower SuperLink of the cloud or an edge.

    Attributes:
        name: the parent's name, "cloud" or an edge; also the name of the connection in Flower's
            configuration.
        address: the address at which the SuperLink listens.
        certs: the folder of the parent's certificates; None: plain text, and every SuperNode is
            admitted.
        children: the nodes that are admitted; None: all other nodes that have a NAME.pub in
            `certs`.
    """

    name: str
    address: str
    certs: Path | None
    children: Sequence[str] | None = None

    def build_command(self, logs: Path, state: Path) -> ProcessSpec:
        """Return the command that starts the SuperLink.

        Args:
            logs: the folder of the SuperLink's log.
            state: the folder of the SuperLink's database, so that nodes are still known after a
                restart.
        """
        arguments = ["--disable-runtime-dependency-installation"]
        if self.certs is None:
            arguments.append("--insecure")
        else:
            certs = self.certs.absolute()
            arguments += ["--ssl-ca-certfile", str(certs / "ca.crt")]
            arguments += ["--ssl-certfile", str(certs / f"{self.name}.crt")]
            arguments += ["--ssl-keyfile", str(certs / f"{self.name}.key")]
            arguments.append("--enable-supernode-auth")
        arguments += ["--database", str(state / f"{self.name}.db")]
        return _build_flower_command("cloud", "superlink", self.name, self.address, arguments, logs)

    def build_connection_entry(self) -> dict[str, RunConfigValue]:
        """Return the entry for this SuperLink in Flower's config.toml."""
        if self.certs is None:
            return {"address": self.address, "insecure": True}
        return {"address": self.address, "root-certificates": str(self.certs.absolute() / "ca.crt")}

    def list_public_keys(self) -> list[Path]:
        """Return the public key files of the SuperNodes that may connect to this SuperLink."""
        if self.certs is None:
            return []
        if self.children is None:
            return sorted(key for key in self.certs.glob("*.pub") if key.stem != self.name)
        return [self.certs / f"{child}.pub" for child in self.children]


@dataclass(frozen=True)
class SuperNodeSpec:
    """How to start the Flower SuperNode of an edge or a device.

    Attributes:
        role: "edge" (also for regions) or "device".
        name: the node's name; for an edge, also the name of the connection to its own SuperLink.
        superlink: the address of the parent's SuperLink.
        certs: the folder of the node's certificates; None: plain text.
        config: the other keys of the SuperNode's node config.
        port: the local port through which the SuperNode's app processes reach it; 0: any free port.
        data: the folder of a device's data; None: the default folder.
    """

    role: str
    name: str
    superlink: str
    certs: Path | None
    config: Mapping[str, RunConfigValue]
    port: int = 0
    data: Path | None = None

    def build_command(self, logs: Path, address: str) -> ProcessSpec:
        """Return the command that starts the SuperNode; its app processes connect to `address`."""
        config: dict[str, RunConfigValue] = {"name": self.name}
        if self.role == "edge":
            config["superlink"] = self.name
        if self.data is not None:
            config["data-root"] = str(self.data.absolute())
        config |= self.config
        arguments = ["--superlink", self.superlink]
        if self.certs is None:
            arguments.append("--insecure")
        else:
            certs = self.certs.absolute()
            config["certs"] = str(certs)
            arguments += ["--root-certificates", str(certs / "ca.crt")]
            arguments += ["--auth-supernode-private-key", str(certs / f"{self.name}.ssh")]
        # Flower reads the values as TOML, which forbids the surrogate pairs of JSON's escapes.
        words = (f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in config.items())
        arguments += ["--node-config", " ".join(words)]
        return _build_flower_command(self.role, "supernode", self.name, address, arguments, logs)


def _build_flower_command(
    role: str, kind: str, name: str, address: str, arguments: Sequence[str], logs: Path
) -> ProcessSpec:
    host, port = split_address(address)
    program = [
        find_flower_program(f"flower-{kind}"),
        "--host",
        host,
        "--port",
        str(port),
        *arguments,
    ]
    return ProcessSpec(role, f"{kind}-{name}", program, logs / f"{kind}-{name}.log")
