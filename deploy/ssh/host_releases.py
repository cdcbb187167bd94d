"""Says which machines have another release of hierfl than this computer, and what to upgrade."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress

from packaging.version import InvalidVersion, Version

from hierfl.units import join_names
from hierfl.version import __version__


def describe_other_releases(releases: Mapping[str, str], install_command: str) -> list[str]:
    """Return a line with its remedy for each release that differs from this computer's.

    Args:
        releases: the release that has installed each host, by the host's name.
        install_command: the command that installs this computer's release on the hosts.
    """
    hosts_by_release = defaultdict[str, list[str]](list)
    for host, release in releases.items():
        if release != __version__:
            hosts_by_release[release].append(host)
    lines = []
    for release, hosts in hosts_by_release.items():
        remedy = f"Upgrade: {install_command}"
        with suppress(InvalidVersion):  # the text comes from a file on the host
            if Version(release) > Version(__version__):
                remedy = f"Install hierfl {release} on this computer."
        lines.append(
            f"hierfl {release} is on {join_names(hosts)}, and {__version__} on this computer. "
            f"{remedy}"
        )
    return lines
