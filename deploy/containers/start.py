"""Starts a node in a container that begins as root: reads its keys, then gives up root for good."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from hierfl.errors import ConfigError
from hierfl.tls.revocation import REVOCATION_FILE_NAME

NODE_USER_ID = 1000
"""The user and the group of the nodes in the image."""

NODE_HOME = "/home/hierfl"

KEY_COPIES_FOLDER = Path("/dev/shm/certs")
"""Where a node gets copies of its keys: in memory, and visible only in its container."""

_COMMANDS_WITH_KEYS = ("cloud", "edge", "device", "doctor")


def start_node(arguments: Sequence[str], certs: Path | None) -> NoReturn:
    """Replace this process by `hierfl ARGUMENTS` as the nodes' user, without capabilities.

    Args:
        arguments: the node's command, or another one that the user runs in its service.
        certs: the folder with the mounted certificates and keys, which may belong to any user of
            the host; the node gets copies. None: there is nothing to copy.

    Raises:
        ConfigError: if a certificate or key did not exist on the host.
    """
    if sys.platform != "linux":
        raise ConfigError("", "this command is for the containers of `hierfl compose`")
    if arguments[0] not in _COMMANDS_WITH_KEYS:
        certs = None  # `docker compose run NODE predict` needs no keys, and has no --set
    files = {} if certs is None else read_mounted_keys(certs)
    if os.getuid() == 0:
        os.setgroups([group for group in os.getgroups() if group])  # `group_add`, for serial ports
        os.setgid(NODE_USER_ID)
        os.setuid(NODE_USER_ID)
        os.environ["HOME"] = NODE_HOME
    if certs is not None:
        shutil.rmtree(KEY_COPIES_FOLDER, ignore_errors=True)
        KEY_COPIES_FOLDER.mkdir(mode=0o700)
        for name, content in files.items():
            (KEY_COPIES_FOLDER / name).touch(mode=0o600)
            (KEY_COPIES_FOLDER / name).write_bytes(content)
        # The revocation list is linked, not copied, so that the node sees later revocations.
        (KEY_COPIES_FOLDER / REVOCATION_FILE_NAME).symlink_to(certs / REVOCATION_FILE_NAME)
        arguments = [*arguments, "--set", f"security.certs={KEY_COPIES_FOLDER}"]
    os.execvp("hierfl", ["hierfl", *arguments])


def read_mounted_keys(certs: Path) -> dict[str, bytes]:
    """Return the content of the certificates and keys in a folder, by file name.

    Raises:
        ConfigError: if a certificate or key is a folder, which Docker creates for a mounted path
            that is missing.
    """
    files = [*certs.glob("*.crt"), *certs.glob("*.key")]
    if folders := sorted(file.name for file in files if file.is_dir()):
        raise ConfigError(
            "security.certs",
            f"{folders[0]} did not exist on the host, so the engine has made a folder of that name",
            "Remove these empty folders there, run `hierfl certs`, and start the containers again.",
        )
    return {file.name: file.read_bytes() for file in files}
