"""What a compose file tells its containers about how, and from which topology, it was made."""

from __future__ import annotations

import hashlib
import json
import os
import re
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path

from hierfl.errors import ConfigError

ORIGIN_VARIABLE = "HIERFL_COMPOSE"


@dataclass(frozen=True)
class ComposeOrigin:
    """The value of `ORIGIN_VARIABLE`, which leaves out the fields that have their defaults.

    Attributes:
        command: the shell command that writes the file again; "" if the command holds a secret.
        name: the topology's name, which is also the name of the run folder.
        project: the value of `--project-name`.
        has_app: whether the topology runs a Flower app, which saves results of its own.
        has_later_nodes: whether some services are in the profile `later`.
        follows_git: whether the nodes have an `include_files` in which only the user has listed
            files that Git ignores.
        overrides: how many of a node's options `--set`, from the first, are the user's.
        hashes: the result of `hash_fixed_settings`; None if another container checks them.
    """

    command: str = ""
    name: str = ""
    project: str = ""
    has_app: bool = False
    has_later_nodes: bool = False
    follows_git: bool = False
    overrides: int = 0
    hashes: dict[str, str] | None = None

    @classmethod
    def from_environment(cls) -> ComposeOrigin:
        """Return the origin of this container's compose file.

        Raises:
            ConfigError: if the variable is malformed.
        """
        try:
            return cls(**json.loads(os.environ.get(ORIGIN_VARIABLE) or "{}"))
        except (TypeError, ValueError):
            hint = "Run `hierfl compose` again, with the version of hierfl that the image has."
            raise ConfigError(ORIGIN_VARIABLE, "this variable cannot be read", hint) from None

    def to_text(self) -> str:
        """Return JSON without the defaults."""
        return json.dumps({key: value for key, value in asdict(self).items() if value})

    def format_compose_command(self) -> str:
        """Return the words with which the user calls Compose for this file, in its folder."""
        if self.project:
            return f"docker compose -f {format_file_name(self.project)}"
        return "docker compose"

    def get_container_prefix(self, run: Path) -> str:
        """Return what the containers' names begin with; `run` is the cloud's run folder."""
        return self.project or make_container_prefix(self.name or run.name)


def format_file_name(project_name: str) -> str:
    """Return the manual's name for a compose file with a `--project-name`, which may be ""."""
    return f"compose.{project_name}.yaml" if project_name else "compose.yaml"


def make_copy_name(prefix: str) -> str:
    """Return a new name for a copy of a run folder, since `docker cp` overwrites."""
    return f"{prefix}-{datetime.now():%Y%m%d-%H%M%S}"


def make_container_prefix(name: str) -> str:
    """Return a topology's name as a prefix for container names that all engines accept."""
    valid = re.sub("[^a-z0-9_-]", "-", name.lower())
    # The hash keeps topologies apart whose names differ only in the replaced characters.
    return valid if valid == name else f"{valid}-{hash_text(name)}"


def hash_text(text: str) -> str:
    """Return the first six hexadecimal digits of a text's SHA-256."""
    return hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()[:6]
