"""Hashes the settings of a topology that its compose file depends on."""

from __future__ import annotations

import json

from hierfl.config import Config
from hierfl.config.boards import list_gateways
from hierfl.config.read import apply_set_options, read_raw_config
from hierfl.config.user_modules import iter_module_references
from hierfl.deploy.containers.packages import IMAGE_EXTRAS
from hierfl.deploy.containers.project import IMAGE_DATASETS, ComposeProject
from hierfl.process.compose_origin import hash_text
from hierfl.raw_config import get_dotted_value
from hierfl.redaction import hide_value_secrets
from hierfl.shipping.data_owners import has_only_public_data
from hierfl.shipping.requirements import ALL_ROLES, get_pretrained_name, list_extra_rules

_PATH_KEYS = ("folder", "start_from", "data.root", "app.path", "security.certs", "security.revoked")


def list_added_extras(config: Config) -> list[str]:
    """Return the extras of hierfl that a topology needs and the image lacks, sorted."""
    return sorted({rule.extra for rule in list_extra_rules(config, ALL_ROLES)} - IMAGE_EXTRAS)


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
        "packages": list_added_extras(config),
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
        name: hash_text(json.dumps(value, sort_keys=True, default=str))
        for name, value in settings.items()
        if value
    }
