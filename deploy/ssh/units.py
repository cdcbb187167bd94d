"""The systemd units of nodes: one for the cloud, and a template each for edges and devices."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from pathlib import PurePosixPath

from hierfl.config import CLOUD, Config
from hierfl.config.digest import hash_run_values
from hierfl.config.hosts import list_process_nodes
from hierfl.config.paths import make_path_relative
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.process.core_shares import PROCESSES_VARIABLE
from hierfl.process.program import CLOUD_DATA_VARIABLE, SERVICE_VARIABLE

SYSTEMD_UNIT_FOLDER = "/etc/systemd/system"
UNIT_ROLES = ("cloud", "edge", "device")

PI_FIRMWARE_DEVICES = ("/dev/vcio_gencmd", "/dev/vcio")
"""The devices through which `vcgencmd` reads a Raspberry Pi's throttling and power."""

PI_FIRMWARE_GROUP = "video"
"""The group that may open `PI_FIRMWARE_DEVICES`."""

SERIAL_PORT_KINDS = ("ttyACM", "ttyUSB", "ttyAMA", "ttyS")
"""The serial ports of boards, as /proc/devices names them; a path may appear only later."""


@dataclass(frozen=True)
class SystemdUnit:
    """The systemd unit of a node.

    Attributes:
        role: cloud, edge or device.
        node: the node's name in the topology.
        identities: the names in the unit's certificates: the node's own name, or the names of the
            devices that the unit runs.
    """

    role: str
    node: str
    identities: tuple[str, ...]

    @property
    def name(self) -> str:
        """The unit's name without a suffix."""
        return "hierfl-cloud" if self.role == "cloud" else f"hierfl-{self.role}@{self.node}"

    @property
    def service(self) -> str:
        """The unit's full name; the suffix is needed for a node that is called pi.mount."""
        return f"{self.name}.service"


def list_host_units(config: Config, host: InventoryHost) -> list[SystemdUnit]:
    """Return the units of a host's nodes: parents before children."""
    roles = {**config.tree.roles, **dict.fromkeys(config.hosts, "device")}
    units = [
        SystemdUnit(roles[node], node, list_process_nodes(config, node)) for node in host.nodes
    ]
    return sorted(units, key=lambda unit: UNIT_ROLES.index(unit.role))


def list_host_nodes(config: Config, host: InventoryHost) -> list[str]:
    """Return the names of a host's nodes, with its groups of devices resolved."""
    return [node for process in host.nodes for node in list_process_nodes(config, process)]


def list_state_writers(config: Config, host: InventoryHost) -> list[str]:
    """Return the names under which a host's edges, devices and groups write to `paths.nodes`."""
    names = dict.fromkeys([*host.nodes, *list_host_nodes(config, host)])
    return [name for name in names if name != CLOUD]


def get_unit_file_path(role: str) -> str:
    """Return the path of the systemd unit file for a role: cloud, edge or device."""
    return f"{SYSTEMD_UNIT_FOLDER}/hierfl-{role}{'' if role == 'cloud' else '@'}.service"


def get_cloud_run_folder(config: Config, host: InventoryHost, code_digest: str = "") -> str:
    """Return the folder in which the cloud begins a run.

    Each configuration has its own folder for each version of the user's code. With `repeat`, all
    share one folder, because each run starts from the model of the previous run.

    Args:
        config: the configuration.
        host: the cloud's host.
        code_digest: the hash of the user's code; "": there is none.
    """
    folder = f"{host.paths.runs}/{config.name}"
    if config.repeat is not None:
        return folder
    digest = hash_run_values(config)
    if code_digest:
        digest = hashlib.sha256(f"{digest} {code_digest}".encode()).hexdigest()
    return f"{folder}-{digest[:8]}"


def render_unit_file(
    role: str, config: Config, host: InventoryHost, python: str, run_folder: str = ""
) -> str:
    """Return the text of the systemd unit file for a role on a host.

    After a run, the cloud and edges keep running to tell late nodes that the run is over. A node
    with exit code 2 (wrong configuration) is not restarted, and exit code 130 means that it was
    stopped. The cloud writes to `run_folder`, by default that of a configuration without code.
    """
    paths = host.paths
    out = run_folder or get_cloud_run_folder(config, host)
    if role == "cloud":
        description = "cloud"
        options = f"--out {out}" + (f" --page {host.page}" if host.page else "")
    else:
        description = f"{role} %i"
        options = f"--name %i --state {paths.nodes}"
    if role != "device":
        options += " --stay"
    work = f"{paths.work}/{CLOUD if role == 'cloud' else '%i'}"
    drivers = ""
    if _has_serial_ports(role, config, host):
        # systemd can allow a kind of device only if its driver is loaded.
        drivers = " modprobe@cdc_acm.service modprobe@usbserial.service"
    return f"""\
# Written by `hierfl deploy`, which overwrites changes.
[Unit]
Description=hierfl {description}
Wants=network-online.target{drivers}
After=network-online.target time-sync.target{drivers}
StartLimitIntervalSec=0

[Service]
Type=exec
User={host.user}
{format_folder_settings(config, host, work)}
Environment=PYTHONUNBUFFERED=1 HIERFL_DATA={paths.data}
Environment={SERVICE_VARIABLE}=1
ExecStart={python} -P -m hierfl {role} {paths.topology} {options}
Restart=on-failure
RestartSec=5
RestartPreventExitStatus=2
SuccessExitStatus=130
{format_sandbox_settings(role, config, host)}
[Install]
WantedBy=multi-user.target
"""


def format_sandbox_settings(role: str, config: Config, host: InventoryHost) -> str:
    """Return the lines of a unit with the limits and the sandbox of a role's nodes on a host.

    The sandbox allows writable and executable memory because PyTorch compiles kernels, and all of
    /proc because PyTorch reads the CPU's features there.
    """
    units = [unit for unit in list_host_units(config, host) if unit.role == role]
    is_cpu_only = all(
        config.processor_of(node) == "cpu" for unit in units for node in unit.identities
    )
    if config.app is not None:  # an app chooses its compute device itself
        is_cpu_only = role == "edge"
    device_settings = _format_device_settings(is_cpu_only)
    if _has_serial_ports(role, config, host):
        device_settings += _format_serial_settings()
    return f"""\
{_format_core_share(config, host)}TimeoutStopSec=30
LimitNOFILE=65536
MemoryMax={host.memory}
UMask=0077
NoNewPrivileges=yes
CapabilityBoundingSet=
ProtectSystem=strict
ReadWritePaths={host.paths.state}
ProtectHome=read-only
PrivateTmp=yes
{device_settings}
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectControlGroups=yes
ProtectProc=invisible
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes
RemoveIPC=yes
KeyringMode=private
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallFilter=~@privileged @resources
# LLVM's OpenMP, which some builds of PyTorch use, aborts without this call.
SystemCallFilter=sched_setaffinity
SystemCallErrorNumber=EPERM
"""


def _format_core_share(config: Config, host: InventoryHost) -> str:
    """Return the line with which a host's nodes divide its cores; "" without `threads`."""
    if config.threads is None:
        return ""
    processes = sum(unit.role == "device" for unit in list_host_units(config, host))
    return f"Environment={PROCESSES_VARIABLE}={max(1, processes)}\n"


def _has_serial_ports(role: str, config: Config, host: InventoryHost) -> bool:
    edges = [unit.node for unit in list_host_units(config, host) if unit.role == role == "edge"]
    gateways = [config.tree.find(edge).node.gateway for edge in edges]
    return any(gateway and gateway.serial for gateway in gateways)


def format_folder_settings(config: Config, host: InventoryHost, work: str) -> str:
    """Return the lines of a unit that set up its working folder.

    The working folder of a Flower app is `work`, into which the app writes. Two links in that
    folder let relative paths lead to the app's files and to the data, as they do in the folder of
    the topology.
    """
    paths = host.paths
    if config.app is None:
        return f"WorkingDirectory={paths.code}{_format_cloud_data(config, host)}"
    app = config.app.path.resolve().name
    links = {"data": host.data or paths.data, app: f"{paths.code}/{app}"}
    lines = [
        f"WorkingDirectory={work}",
        f"Environment=XDG_CACHE_HOME={paths.cache}",
        # With "-", a folder that the user has put there instead is no error.
        *(f"ExecStartPre=-/bin/ln -sfT {target} ./{name}" for name, target in links.items()),
    ]
    return "\n".join(lines)


def locate_cloud_data(config: Config, host: InventoryHost) -> str | None:
    """Return the folder for the cloud's test data, if the host's `data.root` is a device's folder.

    The result is the topology's folder for the cloud or, if the topology has none,
    STATE/data/cloud.
    """
    tree = config.tree
    devices = [node for node in list_host_nodes(config, host) if tree.roles[node] == "device"]
    if not (config.data.is_own and CLOUD in host.nodes and devices):
        return None
    folder = config.data_root(CLOUD)
    is_separate = folder != config.data_root(devices[0])
    if "{" in (host.data or "") or (host.data is None and (is_separate or folder is None)):
        return None  # each node finds its own folder
    if is_separate and (relative := make_path_relative(config, folder)) is not None:
        path = str(PurePosixPath(host.paths.state, relative.as_posix()))
        if re.fullmatch(r"[A-Za-z0-9/._+-]+", path):  # as all paths in hosts.yaml
            return path
    return f"{host.paths.data}/{CLOUD}"


def _format_cloud_data(config: Config, host: InventoryHost) -> str:
    """Return the line, after a line break, that keeps the cloud out of a device's data; or ""."""
    folder = locate_cloud_data(config, host)
    return "" if folder is None else f"\nEnvironment={CLOUD_DATA_VARIABLE}={folder}"


def _format_serial_settings() -> str:
    """Return the lines, each after a line break, with which a gateway can open serial ports."""
    allowed = [f"DeviceAllow=char-{kind} rw" for kind in SERIAL_PORT_KINDS]
    return "\n".join(["", "SupplementaryGroups=dialout", *allowed])


def _format_device_settings(is_cpu_only: bool) -> str:
    """Return the lines of a unit that limit its access to /dev; a GPU needs all of it."""
    if not is_cpu_only:
        # Older versions of systemd deny all other devices with ProtectClock; see
        # https://github.com/systemd/systemd/pull/25075. The clock is safe without it: the unit has
        # no capabilities, and @privileged includes the system calls of @clock.
        return "DevicePolicy=auto"
    # PrivateDevices would hide the allowed devices too. systemd skips those that do not exist.
    allowed = [f"DeviceAllow={device} rw" for device in PI_FIRMWARE_DEVICES]
    return "\n".join(["DevicePolicy=closed", *allowed, "ProtectClock=yes"])
