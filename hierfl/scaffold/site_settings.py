"""Chooses where and when the nodes of a new federation run: addresses, hosts and schedule."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import ValidationError

from hierfl.config.addresses import is_address, is_loopback, is_wildcard
from hierfl.config.sections import Repeat
from hierfl.errors import ConfigError

CLOUD_PORT = 4700

UNATTENDED_QUORUM = {"devices": 0.6, "step_timeout": 10, "wait_for_slow_devices": True}

KEPT_RUNS = 30

SITE_COMMENTS = {
    "security": ["The certificates of `hierfl certs`, which encrypt the links."],
    "failover": ["After 10 s without its edge, a device votes at another one."],
    "cloud": ["The other machines must be able to reach this address, and those of the edges."],
    "repeat": [
        "The first run starts at once. Each later one continues from the last model.",
        "The folders of all but the last `keep` runs are deleted.",
    ],
    "quorum": [
        "A step waits up to 10 s for every device, and then goes on with 60% of those connected.",
        "A device that is off is waited for once. An edge trains even with a single device,",
        "unless you give the edge a higher `min_devices`.",
    ],
}


def parse_hub(text: str) -> str:
    """Return the host of `--hub` as it is written before a port.

    >>> parse_hub("192.0.2.20"), parse_hub("2001:db8::1")
    ('192.0.2.20', '[2001:db8::1]')

    Raises:
        ConfigError: if the text is no host, or a host that other machines cannot reach.
    """
    bare = text.strip("[]")
    host = f"[{bare}]" if bare.count(":") > 1 else bare
    hint = "Give the first device's name or address in your network, such as pi-1.local."
    if not is_address(f"{host}:{CLOUD_PORT}"):
        raise ConfigError("--hub", "should be an IP address or a host name, without a port", hint)
    if is_loopback(bare) or is_wildcard(bare):
        raise ConfigError("--hub", f"the other machines cannot reach {bare}", hint)
    return host


def parse_repeat(text: str) -> dict[str, str]:
    """Return the section `repeat` for the value of `--repeat`.

    Raises:
        ConfigError: if the text is neither a time of day nor a period.
    """
    section = {"at" if ":" in text else "every": text}
    try:
        Repeat.model_validate(section)
    except ValidationError:
        raise ConfigError(
            "--repeat", "should be a time of day such as 03:00, or a period such as 6h"
        ) from None
    return section


def choose_site_sections(
    has_hosts: bool, hub: str | None, repeat: Mapping[str, str] | None
) -> dict[str, Any]:
    """Return the sections that several machines or repeated runs need, by name."""
    sections: dict[str, Any] = {}
    if has_hosts:
        sections["security"] = {"certs": "certs"}
        if not hub:  # the edges of one machine fail together
            sections["failover"] = {"after": 10}
        sections["cloud"] = {"address": make_server_address(0, hub)}
    if repeat:
        sections |= {"repeat": {**repeat, "keep": KEPT_RUNS}, "quorum": {**UNATTENDED_QUORUM}}
    return sections


def make_server_address(number: int, hub: str | None) -> str:
    """Return HOST:PORT of the cloud (number 0) or of an edge; without a hub, a placeholder."""
    if hub:
        return f"{hub}:{CLOUD_PORT + number}"
    return f"{_make_example_host(number)}:{CLOUD_PORT + min(number, 1)}"


def list_host_entries(
    tree: Mapping[str, Sequence[str]], has_own_data: bool, has_hub: bool
) -> list[dict[str, Any]]:
    """Return the entries of hosts.yaml, for the device names of each edge.

    Each node has its own machine, except that a hub runs the cloud, the edges and the first device.
    """
    # Only the user pi can read its home.
    data = {"user": "pi", "data": "/home/pi/data"} if has_own_data else {}
    hosts: list[dict[str, Any]] = []
    if not has_hub:
        hosts.append({"name": "hub", "ssh": f"root@{_make_example_host(0)}", "nodes": ["cloud"]})
    for number, (edge, devices) in enumerate(tree.items(), 1):
        if not has_hub:
            hosts.append(
                {"name": edge, "ssh": f"root@{_make_example_host(number)}", "nodes": [edge]}
            )
        hosts += [
            {"name": name, "ssh": f"pi@{name}.local", "nodes": [name], **data} for name in devices
        ]
    if has_hub:
        hosts[0]["nodes"] = ["cloud", *tree, *hosts[0]["nodes"]]
    return hosts


def _make_example_host(number: int) -> str:
    """Return the address of a machine, from the range for documentation (RFC 5737)."""
    return f"192.0.2.{number + 1}"
