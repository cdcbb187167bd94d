"""`hierfl deploy remove`: takes away what `--apply` has installed, and says what stays."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import takewhile
from pathlib import PurePosixPath

from hierfl.config import Config
from hierfl.deploy.ssh.deployment import Deployment
from hierfl.deploy.ssh.desired_state import DesiredHostState, locate_data_root
from hierfl.deploy.ssh.host_facts import HostFacts
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.journal import build_journal_script
from hierfl.deploy.ssh.scripts import build_script_call, group_lines
from hierfl.deploy.ssh.side_by_side import MAX_QUERIED_HOSTS
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.deploy.ssh.survey import check_same_federation, parse_federation_name
from hierfl.deploy.ssh.units import UNIT_ROLES, get_unit_file_path
from hierfl.errors import RunFailed
from hierfl.units import format_bytes, join_names

_SENTENCE_BY_KEPT_KIND = {
    "runs": "the runs stay in {}",
    "nodes": "the nodes' models stay in {}",
    "work": "the app's files stay in {}",
    "data": "the data stay in {}",
    "python": "{} stays, because it has this host's `python`",
    "venv": "{} stays, because hierfl has not made it; pip can uninstall hierfl there",
    "other": "{} stays, because it has data or other files",
    "rest": "{} stays, with data, downloads, privacy ledgers or another federation's runs",
}


def remove_deployment(deployment: Deployment, purge: bool = False) -> None:
    """Remove the units, keys, code and venv from all hosts; with `purge`, the results too.

    Raises:
        RunFailed: if this has failed on some hosts; the others are done.
    """
    remove = partial(_remove_from_host, deployment.config, purge)
    deployment.run_on_hosts(remove, MAX_QUERIED_HOSTS)
    if not purge:
        print(f"To bring the results here: {deployment.format_fetch_command()}")
        print(f"To delete them: {deployment.format_command('remove', '--purge')}")


def _remove_from_host(
    config: Config,
    purge: bool,
    remote: RemoteShell,
    host: InventoryHost,
    report: Callable[[str], None],
) -> None:
    paths = host.paths
    facts = HostFacts(remote, DesiredHostState(config, host.model_copy(update={"nodes": ()})))
    lines = facts.topology.splitlines()
    names = [line.removeprefix("name: ") for line in lines if line.startswith("name: ")]
    check_same_federation(parse_federation_name(names), config)
    if other := facts.other_config:
        raise RunFailed(
            f"this machine has the units of a deployment in {other}",
            f"To remove that one, give this host `paths: {{config: {other}}}`.",
        )
    script = build_script_call(
        "remove_deployment.sh",
        paths.config,
        paths.venv,
        paths.state,
        _locate_data(config, host),
        host.python or "",
        config.name,
        "yes" * purge,
        *map(get_unit_file_path, UNIT_ROLES),
    )
    if facts.journal == "kept":
        script += f"\n{build_journal_script(keeps=False)}"
    for line in _describe_removal(group_lines(remote.run_as_root(script))):
        report(line)


def _locate_data(config: Config, host: InventoryHost) -> PurePosixPath:
    """Return the folder with the data of all nodes of a host."""
    root = locate_data_root(config, host)
    parts = PurePosixPath(root.as_posix() if root else host.paths.data).parts
    return PurePosixPath(*takewhile(lambda part: "{" not in part, parts))


def _describe_removal(lines: Mapping[str, Sequence[str]]) -> Iterator[str]:
    if lines["stopped"]:
        yield f"removed {join_names(lines['stopped'])}"
    for line in lines["removed"]:
        kib, _, folder = line.partition(" ")
        yield f"removed {format_bytes(int(kib) << 10)} from {folder}"
    if not (lines["stopped"] or lines["removed"]):
        yield "nothing to remove"
    for line in dict.fromkeys(lines["kept"]):
        kind, _, folder = line.partition(" ")
        yield _SENTENCE_BY_KEPT_KIND[kind].format(folder)
