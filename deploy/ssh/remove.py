"""`hierfl deploy remove`: takes away what `--apply` has installed, and says what stays."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import takewhile
from pathlib import PurePosixPath
from posixpath import basename, dirname

from hierfl.config import Config
from hierfl.deploy.ssh import journal, units
from hierfl.deploy.ssh.deployment import Deployment
from hierfl.deploy.ssh.desired_state import locate_data_root
from hierfl.deploy.ssh.inventory import HostPaths, InventoryHost
from hierfl.deploy.ssh.machine_contents import MachineContents
from hierfl.deploy.ssh.machine_owner import MachineOwner, read_machine_owner
from hierfl.deploy.ssh.machine_record import build_record_script
from hierfl.deploy.ssh.scripts import build_script_call, group_lines
from hierfl.deploy.ssh.side_by_side import MAX_QUERIED_HOSTS
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.errors import RunFailed
from hierfl.units import format_bytes, join_names

MAX_NAMED_PATHS = 5

_SENTENCE_BY_KEPT_KIND = {
    "data": "the data stay in {}",
    "python": "{} stays, because it has this host's `python`",
    "venv": "{} stays, because hierfl has not made it; pip can uninstall hierfl there",
}

_LEDGER_MARK = ".privacy.json"

_DATA_MODE = 0o400
"""Among the code, only a node's own data have this mode."""


def remove_deployment(deployment: Deployment, purge: bool = False) -> None:
    """Remove the units, keys, code and venv from all hosts; with `purge`, the results too.

    Raises:
        RunFailed: if this has failed on some hosts; the others are done.
    """
    remove = partial(_remove_from_host, deployment, purge)
    deployment.run_on_hosts(remove, MAX_QUERIED_HOSTS)
    if not purge:
        print(f"To bring the results here: {deployment.format_fetch_command()}")


def _remove_from_host(
    deployment: Deployment,
    purge: bool,
    remote: RemoteShell,
    host: InventoryHost,
    report: Callable[[str], None],
) -> None:
    identity = deployment.identity
    writers = units.list_state_writers(deployment.config, host)
    owner = read_machine_owner(remote, host)
    read_contents = partial(
        MachineContents, remote, writers, identity, host, owner, [journal.SETTINGS_FILE]
    )
    output = ""
    try:
        owner.check_federation(identity, host)
    except RunFailed:
        # What this federation has left before the other one came is still its own.
        contents = read_contents()
        if not (purge and _list_purged_paths(contents)):
            raise
        is_installed = False
    else:
        is_installed = owner.is_last_user(identity)
        if is_installed:
            stop = build_script_call("stop_units.sh", host.paths.config, units.SYSTEMD_UNIT_FOLDER)
            output = remote.run_as_root(stop)
        contents = read_contents()  # only now, since running nodes go on writing
    # A record for a machine that nobody has installed would give its results to the first caller.
    keeps_record = bool(owner.record or owner.installed)
    data = _locate_data(deployment.config, host)
    script = [build_script_call("remove_deployment.sh", data, host.python or "")]
    if keeps_record:  # what was found without a record must outlast an interruption
        script.insert(0, build_record_script(contents.build_record(is_installed=False)))
    if purge:
        script += _iter_purging_commands(contents, host.paths)
    if is_installed:
        script += _iter_uninstalling_commands(contents, host.paths, owner)
    output += remote.run_as_root("\n".join([*script, "print_kept_data"]))
    contents.forget_deleted_paths(remote, host.paths)
    if is_installed:
        contents.record.environments = []
    if keeps_record:
        remote.run_as_root(build_record_script(contents.build_record(is_installed=False)))
    for line in (*_describe_removal(group_lines(output)), *_describe_rest(contents, host.paths)):
        report(line)


def _list_purged_paths(contents: MachineContents) -> list[str]:
    """Return the results that are surely the federation's, and not also under a later name."""
    listing = contents.listing
    kept = {*contents.list_assumed_results()}
    if contents.successor:
        kept.update(listing.list_results(contents.successor))
    return [path for path in listing.list_results(contents.own) if path not in kept]


def _iter_purging_commands(contents: MachineContents, paths: HostPaths) -> Iterator[str]:
    """Yield the commands that delete the federation's results.

    A privacy ledger belongs to the data and is no result: without it, their budget could be spent
    again.
    """
    listed = contents.listing.paths
    results = _list_purged_paths(contents)
    work = [path for path in results if path in contents.own.work]
    saved = [
        path
        for folder in work
        for path in contents.listing.list_children(folder)
        # What another user has put there is not the app's.
        if listed[path].owner == listed[folder].owner
        and (basename(path) != "data" or listed[path].kind == "l")
    ]
    whole = [path for path in results if path not in work]
    yield shlex.join(["remove_paths", paths.state, *whole, *saved])
    node_folders = {*map(dirname, contents.own.nodes)}
    run_states = {dirname(path) for path in whole if dirname(dirname(path)) in node_folders}
    yield shlex.join(["remove_empty_folders", *work, *sorted(run_states)])


def _iter_uninstalling_commands(
    contents: MachineContents, paths: HostPaths, owner: MachineOwner
) -> Iterator[str]:
    """Yield the commands that delete the units, keys, code and venv, and hierfl's empty folders."""
    listed = contents.listing.paths
    files = [
        path
        for path in contents.list_own_files()
        if not (path.startswith(f"{paths.code}/") and listed[path].mode == _DATA_MODE)
        and path not in (*owner.unit_files, paths.topology)
    ]
    files += [f"{paths.started_units_folder}/{unit}" for unit in owner.started_units]
    if paths.topology in contents.record.files:
        files.append(paths.topology)  # last, since it says whose files these are
    yield shlex.join(["rm", "-f", *owner.unit_files])
    yield "systemctl daemon-reload"
    yield shlex.join(["remove_paths", paths.config, *files])
    for venv in contents.record.environments:
        yield shlex.join(["remove_venv", venv])
    yield shlex.join(["remove_empty_folders", *contents.list_own_folders()])
    if journal.SETTINGS_FILE in listed:
        yield journal.build_journal_script(keeps=False)


def _locate_data(config: Config, host: InventoryHost) -> PurePosixPath:
    """Return the folder with the data of all nodes of a host."""
    root = locate_data_root(config, host)
    parts = PurePosixPath(root.as_posix() if root else host.paths.data).parts
    return PurePosixPath(*takewhile(lambda part: "{" not in part, parts))


def _describe_removal(lines: Mapping[str, Sequence[str]]) -> Iterator[str]:
    if lines["stopped"]:
        yield f"removed {join_names(lines['stopped'])}"
    kib_by_folder = Counter[str]()
    for line in lines["removed"]:
        kib, _, folder = line.partition(" ")
        kib_by_folder[folder] += int(kib)
    for folder, kib_sum in kib_by_folder.items():
        yield f"removed {format_bytes(kib_sum << 10)} from {folder}"
    if not (lines["stopped"] or lines["removed"]):
        yield "nothing to remove"
    for line in dict.fromkeys(lines["kept"]):
        kind, _, folder = line.partition(" ")
        yield _SENTENCE_BY_KEPT_KIND[kind].format(folder)


def _describe_rest(contents: MachineContents, paths: HostPaths) -> Iterator[str]:
    """Yield a line for each kind of path that is still in hierfl's folders."""
    listing, own = contents.listing, contents.own
    if runs := listing.list_runs(own):
        yield f"the runs stay in {_join_paths(map(dirname, runs))}"
    if listing.list_node_files(own.nodes):
        yield f"the nodes' models stay in {_join_paths(map(dirname, own.nodes))}"
    if work := [folder for folder in own.work if folder in listing.paths]:
        yield f"the app's files stay in {_join_paths(map(dirname, work))}"
    if assumed := contents.list_assumed_results():
        yield (
            f"a purge leaves {_join_paths(assumed)}, which is not on record and may belong to "
            "another federation; if that is yours, install with --adopt"
        )
    for results in contents.record.federations:
        if left := [path for path in listing.list_results(results) if path not in assumed]:
            whose = "this" if results.identity.is_same(own.identity) else "another"
            name = results.identity.name
            yield f"the results of {whose} federation, as {name}, stay: {_join_paths(left)}"
    foreign = [*contents.iter_foreign_paths([paths.runs, paths.nodes, paths.work])]
    if any(_LEDGER_MARK in basename(path) for path in foreign):
        yield f"the privacy ledgers stay in {paths.nodes}"
    if foreign := [path for path in foreign if _LEDGER_MARK not in basename(path)]:
        yield f"not surely made by hierfl, and so kept: {_join_paths(foreign)}"
    if contents.is_last and listing.list_children(paths.config):
        yield f"{paths.config} stays, because it has data or other files"
    if paths.cache in listing.paths:
        yield f"the downloads stay in {paths.cache}"


def _join_paths(paths: Iterable[str]) -> str:
    return join_names([*dict.fromkeys(paths)], MAX_NAMED_PATHS)
