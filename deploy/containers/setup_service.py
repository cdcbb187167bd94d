"""Builds the compose service that runs before the nodes: certificates, packages and downloads."""

from __future__ import annotations

from typing import Any

from hierfl.config import CLOUD
from hierfl.deploy.containers import layout
from hierfl.deploy.containers.compose_yaml import FlowStyleList
from hierfl.deploy.containers.mounts import format_mount_source
from hierfl.deploy.containers.project import DATA_VOLUME_SOURCE, ComposeProject
from hierfl.quoting import escape_compose_value

DOWNLOAD_NETWORK = "_downloads"
"""The network through which the setup reaches the internet; no node can have this name."""


def build_setup_service(project: ComposeProject) -> dict[str, Any] | None:
    """Return the service that runs `hierfl container setup`; None if it has nothing to do."""
    options: list[str] = []
    mounts: list[str] = []
    if project.has_packages:
        options += [f"--install={text}" for text in project.required_packages]
        options += [f"--try-to-install={text}" for text in project.optional_packages]
        mounts.append(f"{layout.PACKAGES_VOLUME}:{layout.PACKAGES_PATH}")
    if project.downloaded_dataset is not None:
        options.append(f"--dataset={project.downloaded_dataset}")
        mounts.append(f"{DATA_VOLUME_SOURCE}:{layout.DATA_PATH}")
    if project.hub_encoder is not None:
        options.append(f"--encoder={project.hub_encoder}")
        mounts.append(f"{layout.HUB_VOLUME}:{layout.ENCODER_PATH}")
    network = {"networks": FlowStyleList([DOWNLOAD_NETWORK])} if options else None
    if project.creates_certs:
        options += ["--certs-for", layout.TOPOLOGY_PATH]
    if names := project.with_own_settings:
        options += ["--settings-for", layout.TOPOLOGY_PATH]
        mounts += [f"{name}-settings:{layout.SETTINGS_PATH}/{name}" for name in names]
    if project.setup_reads_topology:
        options += [word for text in project.overrides for word in ("--set", text)]
        mounts.append(f"{format_mount_source(project.topology)}:{layout.TOPOLOGY_PATH}:ro")
        mounts.append(f"{CLOUD}-state:{layout.STATE_PATH}:ro")
    if project.creates_certs:
        mounts.append(f"{layout.AUTHORITY_VOLUME}:{layout.AUTHORITY_PATH}")
        mounts += [f"{name}-certs:{layout.CERTS_PATH}/{name}" for name in project.roles]
    if not options:
        return None
    return {
        "command": FlowStyleList(["container", "setup", *map(escape_compose_value, options)]),
        # New volumes belong to root, and the keys in them must belong to the nodes' user.
        "user": "root",
        "cap_add": FlowStyleList(["CHOWN", "DAC_OVERRIDE", "FOWNER"]),
        **(network or {"network_mode": "none"}),
        "volumes": mounts,
        # Modules are looked for in the current folder, and the image's is the cloud's volume.
        "working_dir": layout.WORK_PATH,
    }
