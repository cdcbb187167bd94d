"""Creates a federation's certificates in a volume, and gives each container a volume of its own."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from hierfl.config import Config
from hierfl.config.hosts import list_process_nodes
from hierfl.deploy.containers.start import NODE_USER_ID
from hierfl.process.replace_file import replace_file
from hierfl.tls.authority import make_certificates


def distribute_certificates(config: Config, authority: Path, containers: Path) -> list[str]:
    """Create or renew all certificates, and copy to each container what its nodes need.

    The CA and the keys are kept, so containers that run meanwhile are not disturbed.

    Args:
        config: the configuration.
        authority: the folder of the CA and of all keys.
        containers: a folder with a folder for each container, named like its node or host.

    Returns:
        The names of the containers.

    Raises:
        ConfigError: if the certificates cannot be created.
    """
    make_certificates(config, authority, renew=True)
    folders = sorted(containers.iterdir())
    for folder in folders:
        nodes = list_process_nodes(config, folder.name)
        names = ["ca.crt", *(f"{node}.{kind}" for node in nodes for kind in ("crt", "key"))]
        for file in folder.iterdir():
            if file.suffix == ".key" and file.name not in names:  # the node has another host now
                file.unlink()
        for name in names:
            _copy_for_node(authority / name, folder / name)
    return [folder.name for folder in folders]


def _copy_for_node(source: Path, target: Path) -> None:
    """Copy a file so that only the nodes' user can read the copy.

    The copy gets its name last, so a starting node never finds a file of another owner.
    """
    draft = target.with_name(f".{target.name}.{os.getpid()}")
    replace_file(draft, source.read_bytes(), mode=0o600)
    shutil.chown(draft, NODE_USER_ID, NODE_USER_ID)
    draft.replace(target)
