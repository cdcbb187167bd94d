"""`hierfl clean`: removes what runs with `--hosts` have put on the machines."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from hierfl.deploy.ssh.inventory import InventoryHost, read_inventory
from hierfl.deploy.ssh.trials.host_pool import HostPool, require_all
from hierfl.deploy.ssh.trials.layout import use_trial_paths
from hierfl.deploy.ssh.trials.machine import CLAIM_S, ClaimOwner, TrialMachine
from hierfl.errors import RunFailed
from hierfl.quoting import escape_unprintable
from hierfl.units import format_bytes, join_names


def clean_hosts(file: Path, password: str = "") -> None:
    """Stop abandoned trials on the machines of a hosts file, remove their folders, and say so.

    Raises:
        HierflError: if the file is wrong, or a host is away or in use; the others are cleaned.
    """
    inventory = read_inventory(file)
    hosts = {host.name: host for host in inventory.hosts}
    pool = HostPool(inventory, password, ClaimOwner("clean", ""))
    results = pool.try_on_hosts(
        map(use_trial_paths, inventory.hosts),
        lambda machine: [*_clean_host(machine, hosts[machine.host.name])],
    )
    for name, lines in results.items():
        if isinstance(lines, list):
            for line in lines or ["nothing to remove"]:
                print(escape_unprintable(f"{name}: {line}"))
    require_all(results)


def _clean_host(machine: TrialMachine, listed: InventoryHost) -> Iterator[str]:
    """Clean a host, which the hosts file has as `listed`; yield a line for each change."""
    paths = listed.paths
    named = (listed.python, listed.data, paths.venv, paths.config, paths.state)
    lines = machine.clean([*filter(None, named)])
    if lines["busy"]:
        hint = f"Repeat this command when that one has ended, or {CLAIM_S} s after it was killed."
        raise RunFailed(f"in use by {lines['busy'][0]}", hint)
    if lines["stopped"]:
        yield f"stopped {join_names(lines['stopped'])} of an abandoned run"
    for line in lines["removed"]:
        kib, _, folder = line.partition(" ")
        yield f"removed {folder} ({format_bytes(int(kib or 0) << 10)})"
    for folder in lines["disk"]:
        yield f"removed only runs and copied data from {folder}, which is a link or a disk"
    for folder in lines["kept"]:
        yield f"kept {folder}, which a deployment or the hosts file uses"
