"""Says in the preview of `hierfl deploy` which data a host must have, and which are copied."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from hierfl.config import CLOUD, Config
from hierfl.config.dotted_keys import replace_config_values
from hierfl.deploy.ssh.desired_state import DesiredHostState, locate_data_root
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.units import list_host_nodes, locate_cloud_data
from hierfl.learning.runtime.dataset_sources import DATASET_SOURCES
from hierfl.learning.runtime.user_code import is_user_reference
from hierfl.quoting import format_shell_command
from hierfl.units import join_names


def describe_host_data(config: Config, desired: DesiredHostState) -> Iterator[str]:
    """Yield a line for each folder from which a host's nodes read data; an edge reads none."""
    host = desired.host
    roles = config.tree.roles
    nodes = [node for node in list_host_nodes(config, host) if roles[node] in ("cloud", "device")]
    if not nodes:
        return
    if config.app is not None:
        yield (
            f"the app works in {host.paths.work}/NODE, where `data` leads to "
            f"{host.data or host.paths.data}; data that it reads there must be there already"
        )
        return
    on_host = replace_config_values(config, {"data.root": locate_data_root(config, host)})
    nodes_by_folder = defaultdict[Path | None, list[str]](list)
    for node in nodes:
        folder = on_host.data_root(node)
        if node == CLOUD and (test_folder := locate_cloud_data(config, host)):
            folder = Path(test_folder)
        nodes_by_folder[folder].append(node)
    for folder, names in nodes_by_folder.items():
        if folder is not None and _is_copied(folder, desired):
            need = f"are copied to {folder.as_posix()}"
        elif folder is not None and names == [CLOUD] and config.data.is_own:
            need = f"are optional test data in {folder.as_posix()}, which are not copied"
        else:
            need = _describe_uncopied_data(config, host, folder)
        yield f"the data of {join_names(names)} {need}"


def _is_copied(folder: Path, desired: DesiredHostState) -> bool:
    files = (Path(entry.path) for entry in desired.entries if entry.content is not None)
    return any(file.is_relative_to(folder) for file in files)


def _describe_uncopied_data(config: Config, host: InventoryHost, folder: Path | None) -> str:
    """Return the rest of a sentence on some nodes' data; `folder` is None without a `data.root`."""
    name = str(config.data.dataset)
    has_own_code = is_user_reference(config.task) or is_user_reference(name)
    if name in DATASET_SOURCES:
        place = host.paths.data if folder is None else folder.as_posix()
        command = ["sudo", "-u", host.user, host.interpreter, "-m", "hierfl", "data", "get", name]
        download = "After --apply, this command on the host downloads it: " + format_shell_command(
            *command, "--data", place
        )
        if not has_own_code:
            return f"are not copied: {name} must be there already. {download}"
        # The user's task is not imported here, so either may hold.
        where = "there" if folder is None else f"in {place}"
        return (
            f"are not copied, and must be {where} already: what your task's own `load` reads, or "
            f"else {name}. {download}"
        )
    if folder is None and has_own_code:
        return "are loaded by your code; files outside of the code's folder must be there already"
    if folder is not None:
        return f"are not copied, and must be in {folder.as_posix()} already"
    if name == "digits":
        return "come with scikit-learn"
    return f"are read from {host.paths.code}; for another folder, give this host `data`"
