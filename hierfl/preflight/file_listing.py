"""`hierfl validate --files`: what each node and an export get, and what stays behind and why."""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from hierfl.config import CLOUD, Config
from hierfl.config.secrets import drop_cloud_secrets
from hierfl.errors import ConfigError
from hierfl.shipping.code_bundle import UserCodeBundle
from hierfl.shipping.data_files import list_data_files
from hierfl.shipping.data_owners import locate_node_data
from hierfl.shipping.file_notice import describe_reasons
from hierfl.shipping.file_routes import FileReason, FileRoute
from hierfl.shipping.file_rules import FileRules
from hierfl.shipping.folder_entry import FolderEntry
from hierfl.shipping.project_files import list_code_files, list_project_files

_FOOTNOTE = """
Each node also gets its own settings and key. Containers mount their nodes' data. A host gets them
with `copy_data` and --hosts, or if they lie among the code and your own loader reads them.
include_files sends a file that was misjudged; see `hierfl docs security`."""


def print_file_listing(config: Config, topology: Path) -> None:
    """Print the project's files by their recipients.

    Raises:
        ConfigError: see `list_project_files`.
    """
    rules = FileRules.from_config(config, [topology])
    code = list_code_files(rules)
    routes = {code.root / path: route for path, route in code.routes.items()}
    _add_data_routes(config, rules, routes)
    _add_link_targets(rules.folder, routes)
    entered = {folder for path in routes for folder in path.parents}
    routes |= dict(_iter_unused_files(rules, FolderEntry(rules.folder), routes, entered))
    export = list_project_files(drop_cloud_secrets(config), [topology])
    exported = {export.root / path for path, route in export.routes.items() if route.nodes is None}
    exported |= {path.resolve() for path in exported}

    groups = defaultdict[tuple[int, str], dict[Path, FileReason]](dict)
    for path, route in sorted(routes.items()):
        is_exported = config.app is None and path in exported
        groups[_name_recipients(config, route, is_exported)][path] = route.reason
    print(f"Paths start at {rules.folder}.")
    if not code.paths:
        print("The topology names none of your modules, so nodes and exports get no code.")
    for (_, title), reasons in sorted(groups.items()):
        print(f"\n{title}:", *describe_reasons(reasons, rules.folder), sep="\n")
    print(_FOOTNOTE, flush=True)
    _print_warnings(code)


def warn_of_named_files(config: Config, topology: Path) -> None:
    """Warn of each entry of `include_files` that does not do what it says."""
    if config.include_files:
        with suppress(ConfigError):  # a run on this machine needs no list of files
            _print_warnings(list_project_files(config, [topology]))


def _print_warnings(code: UserCodeBundle) -> None:
    for text in code.warnings:
        print(f"warning: {text}", file=sys.stderr)


def _add_data_routes(config: Config, rules: FileRules, routes: dict[Path, FileRoute]) -> None:
    """Add what the nodes get of the paths with their data, and what is withheld there."""
    readers = defaultdict[Path, set[str]](set)
    for node, paths in locate_node_data(config).items():
        for path in filter(os.path.exists, paths):
            if config.app is None or path not in Path.cwd().parents:  # an app's "/" is no path
                readers[path].add(node)
    for path, nodes in readers.items():
        try:
            listing = list_data_files(rules, path, nodes)
        except OSError as error:
            routes[Path(error.filename or path)] = FileRoute(FileReason.UNREADABLE)
            continue
        for file in listing.files:
            earlier = routes[file].nodes if file in routes else frozenset[str]()
            if earlier is not None:
                routes[file] = FileRoute(FileReason.DATA, earlier | nodes)
        for file, reason in listing.withheld.items():
            if file not in readers:  # or it is listed for its own nodes
                routes.setdefault(file, FileRoute(reason))


def _add_link_targets(folder: Path, routes: dict[Path, FileRoute]) -> None:
    """Give a file in the project's folder the recipients of the links that lead to it."""
    for path, route in [*routes.items()]:
        if route.stays or not (target := path.resolve()).is_relative_to(folder):
            continue
        earlier = routes[target].nodes if target in routes else frozenset[str]()
        nodes = None if earlier is None or route.nodes is None else earlier | route.nodes
        if nodes != earlier:
            routes[target] = FileRoute(FileReason.LINK_TARGET, nodes)


def _iter_unused_files(
    rules: FileRules, folder: FolderEntry, routes: Mapping[Path, FileRoute], entered: set[Path]
) -> Iterator[tuple[Path, FileRoute]]:
    """Yield the project's files and whole folders that neither walk has listed."""
    for entry in folder.iter_children():
        if entry.path in routes:
            continue
        try:
            route = rules.route(entry, as_data=True)
            if entry.path in entered:
                yield from _iter_unused_files(rules, entry, routes, entered)
            elif not (entry.is_link and route.nodes):  # a node's root is listed where it leads
                yield entry.path, route if route.stays else FileRoute(FileReason.NOT_IMPORTED)
        except OSError:
            yield entry.path, FileRoute(FileReason.UNREADABLE)


def _name_recipients(config: Config, route: FileRoute, is_exported: bool) -> tuple[int, str]:
    """Return the rank and the title of the group of files that go to the same recipients."""
    if route.nodes is None:
        return (0, "To all nodes, and into an export") if is_exported else (1, "To all nodes")
    if route.stays:
        return 4, "Staying behind"
    if len(config.tree.devices) > 1 and route.nodes.issuperset(config.tree.devices):
        if CLOUD in route.nodes:
            return 2, "To all devices and the cloud"
        return 2, "To all devices"
    return 3, f"To {', '.join(sorted(route.nodes))}"
