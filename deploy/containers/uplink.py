"""Applies the topology's `links` inside a container, to the link between its node and the parent.

Both directions are shaped in the child's container, so only that container needs NET_ADMIN. `tc`
shapes only what an interface sends; what arrives is therefore redirected through an `ifb`
interface.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

from hierfl.config import Link
from hierfl.deploy.testbed.iproute import run_iproute_batch
from hierfl.deploy.testbed.shaping import LINK_KEYS_BY_QDISC, build_qdisc_commands
from hierfl.errors import ConfigError, RunFailed
from hierfl.process.commands import run_command

UPLINK_VARIABLE = "HIERFL_UPLINK"
"""The environment variable of containers with a shaped link: the parent's host name, or
`ALL_INTERFACES`. Without it nothing is changed, which protects the interfaces of a real machine."""

ALL_INTERFACES = "*"
"""The value of `UPLINK_VARIABLE` for a device, all of whose networks lead to edges."""

INGRESS_INTERFACE = "hierfl-in"
LOOKUP_INTERVAL_S = 0.5


def shape_uplink(link: Link) -> None:
    """Replace the limits of this container's link to its parent; an empty `link` removes them.

    Raises:
        ConfigError: outside a container with a shaped link, or if the kernel lacks a module.
        RunFailed: if `ip` or `tc` fails for another reason.
    """
    parent = os.environ.get(UPLINK_VARIABLE)
    if not parent:
        raise ConfigError(
            "links",
            "this is not the container of a node that has an entry in the topology's `links`",
            "Give the node one, such as `links: {nodes: {NAME: {up: 1gbit}}}`, and run\n"
            "`hierfl compose` and `docker compose up` again.",
        )
    interfaces = _list_interfaces() if parent == ALL_INTERFACES else [_find_interface_to(parent)]
    _remove_limits(interfaces)
    commands = build_uplink_commands(interfaces, link)
    try:
        if any(INGRESS_INTERFACE in command for command in commands):
            run_iproute_batch("ip", [f"link add {INGRESS_INTERFACE} up type ifb"])
        if commands:
            run_iproute_batch("tc", commands)
    except RunFailed as error:
        _remove_limits(interfaces)
        raise _explain_failure(error) from None


def build_uplink_commands(interfaces: Sequence[str], link: Link) -> list[str]:
    """Return the commands for `tc` that shape what interfaces send and receive."""
    commands = [
        command for name in interfaces for command in build_qdisc_commands(name, link.up, link)
    ]
    if receiving := build_qdisc_commands(INGRESS_INTERFACE, link.down, link):
        commands += receiving
        for name in interfaces:
            commands += [
                f"qdisc add dev {name} ingress",
                f"filter add dev {name} parent ffff: protocol all u32 match u32 0 0 "
                f"action mirred egress redirect dev {INGRESS_INTERFACE}",
            ]
    return commands


def describe_link(link: Link) -> str:
    """Return a link's limits as text, such as "up 1mbit, delay 20ms"."""
    limits = link.model_dump(exclude_none=True)
    return ", ".join(f"{key} {value}" for key, value in limits.items()) or "no limits"


def _explain_failure(error: RunFailed) -> ConfigError | RunFailed:
    """Return the error for a failed `ip` or `tc`, with the missing module if that is the cause."""
    for kind, keys in {**LINK_KEYS_BY_QDISC, "ifb": "down, delay and loss"}.items():
        if f" {kind}" in error.message and "unknown" in error.message.lower():
            module = kind if kind == "ifb" else f"sch_{kind}"
            return ConfigError(
                "links",
                f"the kernel of the containers' host has no {kind}, which {keys} need",
                f"Try `modprobe {module}` there, or remove {keys} from `links`.",
            )
    return RunFailed(error.message, "This needs root and NET_ADMIN in the container.")


def _remove_limits(interfaces: Sequence[str]) -> None:
    # Each command fails if there is nothing to remove.
    for name in interfaces:
        for attachment in ("root", "ingress"):
            run_command(["tc", "qdisc", "del", "dev", name, attachment])
    run_command(["ip", "link", "del", INGRESS_INTERFACE])


def _list_interfaces() -> list[str]:
    """Return the interfaces that connect this container to networks."""
    found = json.loads(run_command(["ip", "-json", "-4", "address", "show"]).stdout)
    return [entry["ifname"] for entry in found if entry.get("ifname", "lo") != "lo"]


def _find_interface_to(parent: str) -> str:
    """Return the interface that leads to a container; wait until that container runs."""
    has_waited = False
    while True:
        with suppress(socket.gaierror):
            address = socket.gethostbyname(parent)
            routes = run_command(["ip", "-json", "route", "get", address])
            if routes.returncode == 0:
                return str(json.loads(routes.stdout)[0]["dev"])
        if not has_waited:
            print(f"waiting for the container {parent}", file=sys.stderr, flush=True)
        has_waited = True
        time.sleep(LOOKUP_INTERVAL_S)
