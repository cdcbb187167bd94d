"""Where a trial's nodes run, at which addresses, and with which files and systemd settings."""

from __future__ import annotations

import re
import secrets
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path

from hierfl.config import CLOUD, Config
from hierfl.config.addresses import split_address
from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.hosts import list_process_nodes
from hierfl.deploy.launcher.supervisor import MAX_NODE_RESTARTS
from hierfl.deploy.ssh.desired_state import DesiredHostState, HostFileEntry
from hierfl.deploy.ssh.inventory import HostInventory, HostPaths, InventoryHost
from hierfl.deploy.ssh.units import SystemdUnit, format_folder_settings, format_sandbox_settings
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.process.program import LEDGER_FOLDER_VARIABLE, RUN_SECRET_VARIABLE
from hierfl.tls.authority import CA_VALIDITY_DAYS, make_certificates
from hierfl.units import join_names

FOLDER_SUFFIX = "-trials"
"""Trials use a host's `paths` with this suffix, so that a deployment's files stay as they are."""

FIRST_PORT = 4700
"""Parents without an address get the ports from this one on."""

MIN_SYSTEMD_VERSION = 240
"""The first version with `Type=exec` and `StandardOutput=append:`."""

SYSTEMD_VERSION_BY_SETTING = {
    "ProtectHostname": 242,
    "RestrictSUIDSGID": 242,
    "ProtectKernelLogs": 244,
    "ProtectClock": 245,
    "ProtectProc": 247,
}
"""The newer parts of the sandbox. An older systemd skips them in a file, but systemd-run fails."""

OUTPUT_LOG = "run.log"
"""The log with the cloud's standard output."""


@dataclass(frozen=True)
class TrialFolder:
    """The folder of one attempt at a trial on a host. Only `run`, `exits` and `work` are writable.

    Attributes:
        path: the folder's absolute path on the host.
        name: the name of the run folder, which the report shows.
    """

    path: str
    name: str

    @property
    def run(self) -> str:
        """The run folder; on other hosts than the cloud's, it has only the nodes' state."""
        return f"{self.path}/runs/{re.sub(r'[^A-Za-z0-9_.=,+-]', '_', self.name)}"

    @property
    def logs(self) -> str:
        """The folder of the logs, which systemd opens as root."""
        return f"{self.path}/{RunFiles.LOGS}"

    @property
    def exits(self) -> str:
        """The folder with a file for each process that has ended: systemd's result and status."""
        return f"{self.path}/exits"

    @property
    def work(self) -> str:
        """The folder with the working folder of each node of a Flower app."""
        return f"{self.path}/work"


def use_trial_paths(host: InventoryHost) -> InventoryHost:
    """Return a host with the venv and the configuration folder of trials."""
    paths = HostPaths(
        venv=host.paths.venv + FOLDER_SUFFIX,
        config=host.paths.config + FOLDER_SUFFIX,
        state=host.paths.state,
    )
    return host.model_copy(update={"paths": paths})


def select_trial_hosts(inventory: HostInventory, config: Config, file: Path) -> HostInventory:
    """Return the hosts that have nodes of a trial, with only these nodes and the paths of trials.

    Raises:
        ConfigError: if a node that the trial needs has no host in `file`.
    """
    known = {*config.tree.names, *config.hosts}
    hosts = []
    for host in inventory.hosts:
        if nodes := tuple(node for node in host.nodes if node in known):
            hosts.append(use_trial_paths(host).model_copy(update={"nodes": nodes}))
    selected = inventory.model_copy(update={"hosts": tuple(hosts)})
    placed = config.tree.later.union(map_nodes_to_machines(selected, config))
    if missing := [node for node in config.tree.names if node not in placed]:
        hint = "Add them to the `nodes` of a host."
        raise ConfigError(str(file), f"no host runs {join_names(missing)}", hint)
    return selected


def map_nodes_to_machines(inventory: HostInventory, config: Config) -> dict[str, str]:
    """Return the name of each node's host."""
    return {
        node: host.name
        for host in inventory.hosts
        for process in host.nodes
        for node in list_process_nodes(config, process)
    }


def assign_addresses(config: Config, machines: Mapping[str, str]) -> Config:
    """Return a configuration in which each parent with port 0 has its machine's address and a port.

    Args:
        config: the configuration.
        machines: the IP address or name of each node's machine, by node.
    """
    taken = {split_address(address)[1] for address in config.addresses().values()}
    ports = (port for port in count(FIRST_PORT) if port not in taken)
    addresses = {}
    for parent in config.tree.children:
        if parent in machines and not split_address(config.address_of(parent))[1]:
            host = f"[{machines[parent]}]" if ":" in machines[parent] else machines[parent]
            addresses[f"{config.tree.key_of(parent)}.address"] = f"{host}:{next(ports)}"
    return replace_config_values(config, addresses)


def add_trial_certificates(config: Config, folder: Path) -> Config:
    """Return a configuration with new certificates in `folder`, unless it asks for plain text."""
    if config.security.insecure and config.security.certs is None:
        return config
    config = replace_config_values(config, {"security.certs": folder, "security.revoked": None})
    # A Pi without a time server can be years behind.
    start = datetime.now(UTC) - timedelta(days=CA_VALIDITY_DAYS // 2)
    make_certificates(config, folder, days=CA_VALIDITY_DAYS, now=start)
    return config


def draw_run_secret() -> bytes:
    """Return a file of environment variables with which only a trial's nodes admit each other."""
    return f"{RUN_SECRET_VARIABLE}={secrets.token_hex(16)}\n".encode()


def get_secret_file(host: InventoryHost) -> str:
    """Return the path of the result of `draw_run_secret` on a host."""
    return f"{host.paths.config}/environment"


def list_trial_entries(desired: DesiredHostState, secret: bytes) -> list[HostFileEntry]:
    """Return a trial's files and folders on a host: topology, certificates, code and secret."""
    paths = desired.host.paths
    entries = [
        entry
        for entry in desired.entries
        if f"{entry.path}/".startswith(f"{paths.config}/")
        and entry.path != paths.started_units_folder
    ]
    return [*entries, HostFileEntry(get_secret_file(desired.host), 0o600, "root", secret)]


def get_ledger_folder(config: Config, host: InventoryHost) -> str:
    """Return the folder of privacy ledgers that outlast a trial; "": they belong to the trial.

    A device's own samples are the same in all trials and in a deployment, so they have one budget.
    """
    return f"{host.paths.state}/nodes" if config.is_noisy and config.data.is_own else ""


def build_node_command(host: InventoryHost, unit: SystemdUnit, folder: TrialFolder) -> list[str]:
    """Return the command of a node's process."""
    python = host.interpreter
    options = ["--name", unit.node, "--state", f"{folder.run}/{RunFiles.CHECKPOINTS}"]
    if unit.role == CLOUD:
        options = ["--out", folder.run, *(["--page", host.page] if host.page else [])]
    return [python, "-P", "-m", "hierfl", unit.role, host.paths.topology, *options, "--launched"]


def build_listening_options(config: Config, node: str, forwarded: Collection[str]) -> list[str]:
    """Return the options that let a parent with a `forwarded` address listen on all interfaces."""
    if node not in config.tree.children or config.address_of(node) not in forwarded:
        return []
    port = split_address(config.address_of(node))[1]
    return ["--set", f"{config.tree.key_of(node)}.address=0.0.0.0:{port}"]


def iter_unit_settings(
    config: Config, host: InventoryHost, unit: SystemdUnit, folder: TrialFolder
) -> Iterator[str]:
    """Yield the settings of a node's transient unit, each as KEY=VALUE."""
    log = f"{folder.logs}/{unit.node}.log"
    output = f"{folder.logs}/{OUTPUT_LOG}" if unit.role == CLOUD else log
    lines = f"""\
Type=exec
User={host.user}
{format_folder_settings(config, host, f"{folder.work}/{unit.node}")}
Environment=PYTHONUNBUFFERED=1 FLWR_TELEMETRY_ENABLED=0 HIERFL_DATA={host.paths.data}
EnvironmentFile={get_secret_file(host)}
StandardOutput=append:{output}
StandardError=append:{log}
ExecStopPost=/bin/sh -c 'echo $SERVICE_RESULT $EXIT_STATUS > {folder.exits}/{unit.node}'
ReadWritePaths={folder.path}
{format_sandbox_settings(unit.role, config, host)}"""
    yield from (line for line in lines.splitlines() if not line.startswith("#"))
    if ledgers := get_ledger_folder(config, host):
        yield f"Environment={LEDGER_FOLDER_VARIABLE}={ledgers}"
    if config.restart != "never":
        yield "Restart=on-failure"
        yield "RestartSec=1"
        # As in `hierfl run`: a wrong configuration, or a cloud that has given up the run.
        yield f"RestartPreventExitStatus={'1 2' if unit.role == CLOUD else '2'}"
        yield "StartLimitIntervalSec=1d"
        yield f"StartLimitBurst={1 + MAX_NODE_RESTARTS}"
