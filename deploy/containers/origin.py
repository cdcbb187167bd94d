"""What a compose file tells its containers about how, and from which topology, it was made."""

from __future__ import annotations

import hashlib
import json
import os
import re
from dataclasses import asdict, dataclass

from hierfl.config.boards import list_gateways
from hierfl.config.data_owners import has_only_public_data
from hierfl.config.formats import get_dotted_value
from hierfl.config.read import apply_set_options, read_raw_config
from hierfl.config.requirements import ALL_ROLES, get_pretrained_name, list_extra_rules
from hierfl.config.user_modules import iter_module_references
from hierfl.deploy.containers.packages import IMAGE_EXTRAS
from hierfl.deploy.containers.project import IMAGE_DATASETS, ComposeProject
from hierfl.errors import ConfigError
from hierfl.redaction import hide_value_secrets

ORIGIN_VARIABLE = "HIERFL_COMPOSE"

_PATH_KEYS = ("folder", "start_from", "data.root", "app.path", "security.certs", "security.revoked")


@dataclass(frozen=True)
class ComposeOrigin:
    """The value of `ORIGIN_VARIABLE`; the defaults stand for a file of 0.8.0 or before.

    Attributes:
        command: the shell command that writes the file again; "" if it holds a secret.
        name: the topology's name, and so that of the run folder.
        project: the value of `--project-name`.
        has_app: whether the topology runs a Flower app, which saves results of its own.
        has_later_nodes: whether some services are in the profile `later`.
        overrides: how many of a node's options `--set`, from the first, are the user's.
        hashes: the result of `hash_fixed_settings`; None if another container checks them.
    """

    command: str = ""
    name: str = ""
    project: str = ""
    has_app: bool = False
    has_later_nodes: bool = False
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


def format_file_name(project_name: str) -> str:
    """Return the name that the manual gives a compose file with this `--project-name`, or none."""
    return f"compose.{project_name}.yaml" if project_name else "compose.yaml"


def make_container_prefix(name: str) -> str:
    """Return a topology's name as a prefix for container names that all engines accept."""
    valid = re.sub("[^a-z0-9_-]", "-", name.lower())
    # The hash keeps topologies apart whose names differ only in the replaced characters.
    return valid if valid == name else f"{valid}-{_hash_text(name)}"


def hash_fixed_settings(project: ComposeProject) -> dict[str, str]:
    """Return a hash of each setting that a compose file depends on, by its name for users.

    Only the topology is read, so the host and a container get the same result. Unused settings are
    left out. A change of these hashes makes users write their compose files again.
    """
    config = project.config
    tree = config.tree
    raw = read_raw_config(project.topology)  # since resolved paths differ in a container
    apply_set_options(raw, project.overrides)
    if isinstance(raw.get("app"), str):
        raw["app"] = {"path": raw["app"]}
    dataset = config.data.dataset.name or "files"
    node_config = config.app.node_config if config.app else {}
    extras = {rule.extra for rule in list_extra_rules(config, ALL_ROLES)}
    modules = {module for module, _ in iter_module_references(config)}
    reader = {} if config.data.dataset.name else dict(config.data.dataset.reader[1])
    data_files = [reader.get(key) for key in ("files", "folder", "test")]
    settings = {
        "name": config.name,
        "nodes": [
            {name: project.list_parents(name) for name in project.roles},
            dict(tree.children),  # {edge} and {partition-id} in the mounts of data follow from it
            sorted(project.roles.keys() & project.left_out),
        ],
        "hosts": config.hosts,
        "gateway": {
            name: [gateway.address, gateway.devices, gateway.serial]
            for name, gateway in list_gateways(tree).items()
        },
        "links": config.links.model_dump(mode="json", exclude_defaults=True),
        "threads": config.threads is not None,
        "modules": sorted(modules),
        # They decide which files among the code are data, which no export may hold.
        "data files": bool(modules) and not has_only_public_data(config) and data_files,
        "include_files": config.include_files is not None and [config.include_files],
        "packages": sorted(extras - IMAGE_EXTRAS),
        "private settings": sorted(project.with_own_settings),
        "security.insecure": config.security.insecure,
        "data.dataset": not config.data.root and dataset not in IMAGE_DATASETS and dataset,
        "data.partition": config.data.is_own,
        "data.encoder": get_pretrained_name(config),
        "app.node_config": hide_value_secrets(
            "app.node_config",
            {key: value for key, value in node_config.items() if isinstance(value, str)},
        ),
        **{key: get_dotted_value(raw, key) for key in _PATH_KEYS},
    }
    return {
        name: _hash_text(json.dumps(value, sort_keys=True, default=str))
        for name, value in settings.items()
        if value
    }


def _hash_text(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:6]
