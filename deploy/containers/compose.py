"""Renders a topology as a compose file: one container per process, one network per parent."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from hierfl.apps.app import read_topology_app
from hierfl.config import CLOUD, Link, Security, load_config
from hierfl.config.addresses import is_address, split_address
from hierfl.config.dotted_keys import replace_config_values
from hierfl.deploy.containers import layout
from hierfl.deploy.containers.compose_yaml import FlowStyleList, dump_compose_yaml
from hierfl.deploy.containers.fixed_settings import hash_fixed_settings
from hierfl.deploy.containers.limits import build_service_limits
from hierfl.deploy.containers.mounts import format_mount_source
from hierfl.deploy.containers.networks import (
    add_host_aliases,
    build_networks,
    iter_mdns_remarks,
    iter_subnet_remarks,
)
from hierfl.deploy.containers.node_service import build_node_service
from hierfl.deploy.containers.project import (
    DATA_VOLUME,
    MAX_LATER_CONTAINERS,
    ComposeProject,
    list_real_boards,
)
from hierfl.deploy.containers.setup_service import DOWNLOAD_NETWORK, build_setup_service
from hierfl.deploy.name_check import check_learning_names
from hierfl.errors import ConfigError
from hierfl.planning.plan import resolve_config
from hierfl.process.compose_origin import (
    ORIGIN_VARIABLE,
    ComposeOrigin,
    format_file_name,
    make_container_prefix,
)
from hierfl.process.container_advice import is_in_container
from hierfl.quoting import (
    escape_compose_value,
    escape_unprintable,
    format_path_argument,
    format_yaml_comment,
)
from hierfl.redaction import hide_option_secrets
from hierfl.tls.authority import check_certificate_names
from hierfl.units import join_names

IMAGE_NAME = "hierfl"
DOCKERFILE = "deploy/Dockerfile"

PAGE_NETWORK = "_page"
"""The network through which the host reaches the live page; no node can have this name."""

INTERNET_NETWORKS = {"cloud": DOWNLOAD_NETWORK, "device": "_internet"}
"""The networks of `--internet` by role; there are two, so that no device reaches the cloud."""

SECURITY_OPTIONS = ["no-new-privileges:true", "label=disable"]
"""The `security_opt` of all containers.

Under SELinux, a container can read the user's files only if labelling is disabled, or if the files
are relabelled (`z`), which is not possible for files of other users.
"""


def render_compose_file(
    topology: Path,
    overrides: Sequence[str],
    page: str | None = None,
    *,
    stay: bool = False,
    build: Path | None = None,
    internet: bool = False,
    cpus: Sequence[str] = (),
    memory: Sequence[str] = (),
    project_name: str = "",
    subnet: str | None = None,
    report: Callable[[str], None] = lambda line: None,
) -> str:
    """Return the text of a Docker Compose file that runs a topology's nodes in containers.

    Args:
        topology: the topology file, relative to the folder of the compose file.
        overrides: `key=value` strings for all nodes.
        page: the address on the containers' host at which the live page is available.
        stay: whether the cloud and its page stay after the run.
        build: a copy of hierfl's repository, from which `up` builds the image; None: the image
            must exist.
        internet: whether the cloud and the devices can reach the internet.
        cpus: limits of the containers' CPU time; see `build_service_limits`.
        memory: limits of the containers' memory.
        project_name: the name of the Compose project, with which the names of its containers,
            networks and volumes begin; "": the topology and the folder name them.
        subnet: the addresses of the nodes' networks, such as 10.200.0.0/16; see `build_networks`.
        report: receives what the user must know about this file, one line each.

    Raises:
        ConfigError: if the topology or another argument is wrong.
    """
    config = load_config(topology, overrides)
    # Validated without TLS: the certificates need not exist until they are mounted.
    resolve_config(replace_config_values(config, {"security": Security(insecure=True)}))
    if config.app is not None:
        read_topology_app(config, runs_here=False)  # raises if Flower would refuse the app
    project = ComposeProject(config, topology, overrides)
    check_learning_names(config)
    if project.creates_certs:
        check_certificate_names(config)
    image = f"${{HIERFL_IMAGE:-{IMAGE_NAME}}}" if build is None else IMAGE_NAME
    prefix = project_name or make_container_prefix(config.name)
    services = _build_services(project, image, prefix, build_service_limits(project, cpus, memory))
    arguments = [format_path_argument(topology)]
    arguments += [word for text in overrides for word in ("--set", text)]
    if page is not None:
        _publish_page(services[CLOUD], page)
        arguments += ["--page", page]
    if stay:
        services[CLOUD]["command"].append("--stay")
        arguments.append("--stay")
    if build is not None:
        _add_image_build(services, build)
        arguments += ["--build", format_path_argument(build)]
    if internet:
        _connect_to_internet(services, project)
        arguments.append("--internet")
    arguments += [word for text in cpus for word in ("--cpus", text)]
    arguments += [word for text in memory for word in ("--memory", text)]
    remarks = [*_iter_remarks(project), *iter_mdns_remarks(config)]
    add_host_aliases(services, config.tree.children)
    networks = build_networks(services, config.tree.children, prefix, subnet)
    if subnet is None:
        remarks += iter_subnet_remarks(networks)
    else:
        arguments += ["--subnet", subnet]
    file = format_file_name(project_name)
    if project_name:
        _check_project_name(project_name)
        arguments += ["--project-name", project_name]
        remarks.append(f"Name this file {file}, and start it with: docker compose -f {file} up")
    typed_arguments = escape_unprintable(shlex.join(arguments))
    command = f"{_format_program(topology, build, image)} compose {typed_arguments}"
    _add_origin(services, project, f"{command} > {file}", project_name)
    if config.app is not None:
        remarks += _iter_app_remarks(project, services[CLOUD]["container_name"], internet)
    file_notes = [*project.files.code.describe_other_files(), *project.files.iter_remarks()]
    for line in (*file_notes, *remarks, *_iter_missing_certificates(project)):
        report(line)
    header = [
        f"Made by: hierfl compose {typed_arguments}",
        "Paths are relative to this file. See `hierfl docs containers`.",
        *remarks,
    ]
    tree = {
        **({"name": project_name} if project_name else {}),  # Compose 1 refuses this key
        "services": services,
        "networks": networks,
        "volumes": {name: {} for name in _iter_volume_names(project)},
    }
    return "".join(map(format_yaml_comment, header)) + dump_compose_yaml(tree)


def _build_services(
    project: ComposeProject, image: str, prefix: str, limits: dict[str, dict[str, Any]]
) -> dict[str, dict[str, Any]]:
    """Return all services by name; the first one is the setup, if the project needs it."""
    services = {name: build_node_service(project, name, limits[name]) for name in project.roles}
    for name in services.keys() & project.left_out:
        services[name]["profiles"] = FlowStyleList([layout.LATER_PROFILE])
    if (setup := build_setup_service(project)) is not None:
        setup_name = "_setup" if "setup" in services else "setup"
        for service in services.values():
            service["depends_on"] = {setup_name: {"condition": "service_completed_successfully"}}
        services = {setup_name: setup, **services}
    return {
        name: {
            "image": image,
            "container_name": f"{prefix}-{name}",
            **service,
            "cap_drop": FlowStyleList(["ALL"]),
            "security_opt": FlowStyleList(SECURITY_OPTIONS),
        }
        for name, service in services.items()
    }


def _check_project_name(name: str) -> None:
    if not re.fullmatch("[a-z0-9][a-z0-9_-]*", name):
        hint = "Use lower-case letters and digits, and - or _ between them."
        raise ConfigError("--project-name", f"Compose does not take the name {name!r}", hint)


def _format_program(topology: Path, build: Path | None, image: str) -> str:
    """Return the command that starts hierfl: `docker run` if the host may have no Python."""
    if build is None and not is_in_container():
        return "hierfl"
    paths = (Path(os.path.relpath(path)) for path in (topology, build or Path()))
    top = "$PWD" + "/.." * max(path.parts.count("..") for path in paths)
    return f'docker run --rm -u root -v "{top}:{top}" -w "$PWD" {image}'


def _add_origin(
    services: dict[str, dict[str, Any]], project: ComposeProject, command: str, project_name: str
) -> None:
    """Tell the containers what they need to notice a change of the topology, and to give advice."""
    common = ComposeOrigin(
        name=project.config.name,
        project=project_name,
        has_app=project.config.app is not None,
        has_later_nodes=bool(project.left_out),
        follows_git=bool(project.files.exported_patterns or project.config.include_files),
    )
    has_secrets = any(hide_option_secrets(text) != text for text in project.overrides)
    whole = replace(
        common,
        command="" if has_secrets else command,  # it is printed into logs
        overrides=len(project.overrides),
        hashes=hash_fixed_settings(project),
    )
    checkers = services.keys() - project.roles if project.setup_reads_topology else project.roles
    for name, service in services.items():
        text = (whole if name in checkers else common).to_text()
        service.setdefault("environment", {})[ORIGIN_VARIABLE] = escape_compose_value(text)


def _publish_page(cloud: dict[str, Any], page: str) -> None:
    """Change the cloud's service so that it serves the live page at an address of the host."""
    if not is_address(page) or not (port := split_address(page)[1]):
        raise ConfigError(f"--page {page}", "needs an address with a port, such as 127.0.0.1:8080")
    published = f"127.0.0.1:{port}" if split_address(page)[0].lower() == "localhost" else page
    try:
        ip_address(split_address(published)[0])
    except ValueError:
        problem = "engines publish ports only at IP addresses, and take no names"
        hint = f"Give an address of the containers' host, or 0.0.0.0:{port} for all of them."
        raise ConfigError(f"--page {page}", problem, hint) from None
    cloud["command"] += ["--published-at", published, "--page", f"0.0.0.0:{port}"]
    cloud["networks"].append(PAGE_NETWORK)
    cloud["ports"] = FlowStyleList([f"{published}:{port}"])


def _connect_to_internet(services: dict[str, dict[str, Any]], project: ComposeProject) -> None:
    for name, role in project.roles.items():
        if role in INTERNET_NETWORKS:
            services[name]["networks"].append(INTERNET_NETWORKS[role])


def _add_image_build(services: dict[str, dict[str, Any]], repository: Path) -> None:
    """Let the first service build the image at each `up`, and the others use it."""
    if not (repository / DOCKERFILE).is_file():
        raise ConfigError(
            f"--build {repository}",
            f"there is no {DOCKERFILE} in this folder",
            "Give the folder of a copy of hierfl's repository.",
        )
    first, *others = services.values()
    first["build"] = {"context": format_mount_source(repository), "dockerfile": DOCKERFILE}
    first["pull_policy"] = "build"  # an image of this name may be from another version
    for service in others:
        service["pull_policy"] = "never"


def _iter_volume_names(project: ComposeProject) -> Iterator[str]:
    yield from (f"{name}-state" for name in project.roles)
    if project.config.app is not None:
        yield from (f"{name}-{kind}" for name in project.roles for kind in ("work", "home"))
    yield from (f"{name}-settings" for name in project.with_own_settings)
    if project.creates_certs:
        yield from (f"{name}-certs" for name in project.roles)
        yield layout.AUTHORITY_VOLUME
    if project.has_data_volume:
        yield DATA_VOLUME
    if project.has_packages:
        yield layout.PACKAGES_VOLUME
    if project.hub_encoder is not None:
        yield layout.HUB_VOLUME


def _iter_remarks(project: ComposeProject) -> Iterator[str]:
    """Yield a line for each part of the topology that `docker compose up` leaves out."""
    later = project.left_out[:MAX_LATER_CONTAINERS]
    if later:
        yield (
            f"`least` leaves {', '.join(later)} out of the start; "
            "`docker compose up -d NAME` adds one."
        )
    if others := project.left_out[MAX_LATER_CONTAINERS:]:
        yield f"There are no containers for {join_names(others)}; raise `least` to get them."
    if boards := list_real_boards(project.config):
        yield f"The boards {join_names(boards)} get their files from `hierfl micro`."
    for host in project.config.hosts:
        links = project.list_links(host)
        if len(links) > 1 and any(link != Link() for link in links):
            yield f"`links` is not applied to the devices of {host}: they share one container."


def _iter_app_remarks(project: ComposeProject, cloud: str, internet: bool) -> Iterator[str]:
    """Yield lines on the data and the results of a Flower app; `cloud` is a container's name."""
    yield from project.app_data.iter_remarks()
    if not internet:
        yield "The nodes have no internet; if the app downloads its data, add --internet."
    yield f"To fetch the files that the ServerApp saves: docker cp {cloud}:{layout.WORK_PATH} ."


def _iter_missing_certificates(project: ComposeProject) -> Iterator[str]:
    """Yield a line if the user's certificates do not exist yet.

    `docker compose up` would create empty folders in place of the missing files.
    """
    certs = project.own_certs
    if certs is not None and not os.path.exists(certs / "ca.crt"):
        command = ["certs", format_path_argument(project.topology), "--out", str(certs)]
        yield f"Before `docker compose up`, run: hierfl {escape_unprintable(shlex.join(command))}"
