"""`hierfl flower up`: starts, registers and supervises SuperLinks and SuperNodes."""

from __future__ import annotations

import math
import os
import shlex
import shutil
import sys
import threading
import time
import tomllib
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import tomli_w

from hierfl.config import CLOUD, Config, Edge
from hierfl.config.addresses import split_address
from hierfl.config.conflicts import check_conflicts
from hierfl.config.features import RunMode
from hierfl.config.node_config import AppNodeConfigs
from hierfl.deploy.flower.commands import SuperLinkSpec, SuperNodeSpec
from hierfl.deploy.flower.home import build_flower_environment, lock_flower_home
from hierfl.deploy.flower.own_app import write_hierfl_app
from hierfl.deploy.flower.parent_check import wait_for_admission, wait_for_parent
from hierfl.deploy.flower.programs import (
    get_wrapper_folder,
    write_program_wrappers,
)
from hierfl.deploy.flower.settings import RunConfigValue
from hierfl.deploy.launcher.supervisor import ProcessSupervisor
from hierfl.errors import LINUX_ONLY, ConfigError, require_platform
from hierfl.link.bind import wait_for_address
from hierfl.process.commands import run_command
from hierfl.process.manager import ProcessManager
from hierfl.process.ports import PortReservations, wait_until_listening

PRELOADED_MODULES = (
    "flwr.cli.app",
    "flwr.supercore.cli",
    "flwr.supernode.cli",
    "flwr.superlink.cli",
    "flwr.app",
    "flwr.clientapp",
    "flwr.serverapp",
    "flwr.serverapp.strategy",
    "grpc",
    "httpcore",
    "numpy.ma",
    "pydantic",
    "yaml",
    "safetensors.numpy",
    "hierfl.deploy.flower.app",
    "hierfl.deploy.flower.edge",
    "hierfl.deploy.flower.submission",
)
"""Modules that the fork server imports in advance, if they are installed."""

PRELOADED_TORCH_MODULES = (
    "torch",
    "torch._dynamo",
    "hierfl.deploy.flower.cloud",
    "hierfl.deploy.flower.device",
)
"""More modules for the cloud and devices, where apps use torch; edges do not need it."""

REGISTRATION_TIMEOUT_S = 60.0
"""Seconds within which a SuperLink must accept a registration."""


def add_connections(
    home: Path, links: Sequence[SuperLinkSpec], nodes: Sequence[SuperNodeSpec]
) -> None:
    """Add `links`, and the SuperLinks of the parents of edges in `nodes`, to Flower's config.toml.

    Other connections are kept: the folder can be the user's own FLWR_HOME.
    """
    parent_links = [
        SuperLinkSpec(str(node.config.get("parent", CLOUD)), node.superlink, node.certs)
        for node in nodes
        if node.role == "edge"
    ]
    if connections := {
        link.name: link.build_connection_entry() for link in [*parent_links, *links]
    }:
        file = home / "config.toml"
        config = dict[str, Any]()
        with suppress(FileNotFoundError, ValueError):  # a damaged file is replaced
            config = tomllib.loads(file.read_text(encoding="utf-8"))
        config["superlink"] = {
            **config.get("superlink", {}),
            "default": links[0].name,
            **connections,
        }
        file.write_text(tomli_w.dumps(config), encoding="utf-8")


def run_local_engine(config: Config, home: Path) -> None:
    """Run the SuperLinks and SuperNodes of a whole topology here; see `run_flower_engine`."""
    check_conflicts(config, RunMode.LOCAL_ENGINE)
    tree = config.tree
    certs = config.security.certs
    data = config.data.root
    with PortReservations() as ports:
        addresses = {name: ports.reserve_port(name, "127.0.0.1:0") for name in tree.children}
        links = [
            SuperLinkSpec(name, addresses[name], certs, below)
            for name, below in tree.children.items()
        ]
        nodes = [
            SuperNodeSpec(
                "edge", node.name, addresses[parent], certs, _build_edge_node_config(node, parent)
            )
            for _, parent, _, node in tree.inner
            if not node.is_device
        ]
        node_configs = AppNodeConfigs(config)
        for device in tree.devices:
            if device not in tree.later:
                edge = addresses[tree.parent_of(device)]
                values = node_configs.resolve(device)
                nodes.append(SuperNodeSpec("device", device, edge, certs, values, data=data))
        run_flower_engine(home, links, nodes)


def _build_edge_node_config(node: Edge, parent: str) -> dict[str, RunConfigValue]:
    """Return the node config of an edge or a region."""
    node_config: dict[str, RunConfigValue] = {"parent": parent, "link-address": node.address}
    if node.edges:
        return node_config | {"edges": len(node.edges), "rounds": node.rounds}
    min_devices = node.least or len(node.devices)
    return node_config | {"devices": min_devices, "reserve": len(node.devices) - min_devices}


def run_flower_engine(
    home: Path, links: Sequence[SuperLinkSpec], nodes: Sequence[SuperNodeSpec]
) -> None:
    """Start SuperLinks and SuperNodes, and supervise them until interrupted.

    Args:
        home: FLWR_HOME, the folder of connections, logs and apps.
        links: the SuperLinks of this machine.
        nodes: the SuperNodes of this machine.

    Raises:
        KeyboardInterrupt: after Ctrl-C or `hierfl flower down`.
        HierflError: for any expected error.
    """
    require_platform({**LINUX_ONLY, "darwin": "macOS"}, "hierfl flower up")
    for link in links:
        if link.certs is not None and split_address(link.address)[0] in ("0.0.0.0", "::"):
            raise ConfigError(
                "--address",
                f"{link.address} is in no certificate",
                f"Give the address of {link.name} in the topology, which is in its certificate.",
            )
    home = home.absolute()
    components = [f"SuperLink {link.name}" for link in links]
    components += [f"SuperNode {node.name}" for node in nodes]
    has_cloud = any(link.name == CLOUD for link in links)
    needs_torch = has_cloud or any(node.role == "device" for node in nodes)
    imports = (*PRELOADED_MODULES, *(PRELOADED_TORCH_MODULES if needs_torch else ()))
    own_addresses = {link.address for link in links}
    joining = [node for node in nodes if node.superlink not in own_addresses]
    report = partial(print, flush=True)
    with (
        lock_flower_home(home, components),
        ProcessManager(imports, build_flower_environment(home)) as processes,
        PortReservations() as ports,
    ):
        for link in links:  # a leftover SuperLink at the address would be mistaken for ours
            wait_for_address(link.address, report=report)
        for node in joining:
            wait_for_parent(node, report)
        processes.send_setup_request({"listen": str(write_program_wrappers(home))})
        add_connections(home, links, nodes)
        logs = home / "logs"
        state = home / "state"
        shutil.rmtree(state, ignore_errors=True)  # may be left from another topology
        state.mkdir()
        commands = [link.build_command(logs, state) for link in links]
        admissions = []
        for node in nodes:
            address = ports.reserve_port("--port", f"127.0.0.1:{node.port}")
            command = node.build_command(logs, address)
            commands.append(command)
            if node in joining:
                offset = command.log.stat().st_size if command.log.exists() else 0
                admissions.append(partial(wait_for_admission, node, command.log, offset, report))
        # In a thread, because registration needs the SuperLinks, which the blocking call below
        # starts.
        threading.Thread(
            target=_register_and_announce, args=(home, links, nodes, admissions), daemon=True
        ).start()
        ProcessSupervisor(processes, max_restarts=math.inf, endless=True).run(commands)


def _register_and_announce(
    home: Path,
    links: Sequence[SuperLinkSpec],
    nodes: Sequence[SuperNodeSpec],
    admissions: Sequence[Callable[[], None]],
) -> None:
    """Register the children's keys, wait for `admissions`, and print the `flwr run` command."""
    for link in links:
        wait_until_listening(*split_address(link.address))
        for key in link.list_public_keys():
            _register_key(home, link.name, key)
    for wait in admissions:
        wait()
    components = [f"SuperLink {link.name} at {link.address}" for link in links]
    components += [f"SuperNode {node.name}" for node in nodes]
    print(f"up: {', '.join(components)}; logs in {home / 'logs'}", flush=True)
    if any(link.name == CLOUD for link in links):
        command = shlex.join(["flwr", "run", str(write_hierfl_app(home)), CLOUD, "--stream"])
        print(f"run: FLWR_HOME={shlex.quote(str(home))} {command}", flush=True)


def _register_key(home: Path, link: str, key: Path) -> None:
    """Register a child's key, unless it is registered already."""
    flwr = str(get_wrapper_folder(home) / "flwr")
    command = [flwr, "supernode", "register", str(key), link, "--name", key.stem]
    deadline = time.monotonic() + REGISTRATION_TIMEOUT_S
    while True:
        done = run_command(command, env={**os.environ, **build_flower_environment(home)})
        output = done.stdout + done.stderr
        if done.returncode == 0 or "already" in output:
            return
        if time.monotonic() > deadline:
            print(f"{key.stem} could not be registered at {link}: {output}", file=sys.stderr)
            return
        time.sleep(1)
