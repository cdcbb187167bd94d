"""Builds a testbed and runs a federation on it.

Links are shaped with queueing disciplines at both ends. Each end limits what it sends: `up` at the
node, `down` at the switch's port.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hierfl.cloud.views.base import View
from hierfl.config import Config
from hierfl.deploy.launcher.local import run_local
from hierfl.deploy.launcher.supervisor import NodePlacement
from hierfl.deploy.testbed.iproute import require_iproute_as_root, run_iproute_batch
from hierfl.deploy.testbed.registry import make_testbed_prefix, register_testbed
from hierfl.deploy.testbed.shaping import (
    shape_links,
)
from hierfl.deploy.testbed.topology import NetnsLayout
from hierfl.process.manager import ProcessManager
from hierfl.runs import interface_counters

IPV6_INTERFACES_FILE = Path("/proc/net/if_inet6")


def run_testbed(
    config: Config, *, out: Path, processes: ProcessManager, view: View | None = None
) -> None:
    """Run each node in its own network namespace; see `run_local` and `build_testbed`."""
    run_local(config, out=out, processes=processes, view=view, place=_place_in_namespaces)


@contextmanager
def _place_in_namespaces(config: Config, out: Path) -> Iterator[NodePlacement]:
    with build_testbed(config, out) as wiring:
        overrides = [f"{key}={at}" for key, at in wiring.listen_addresses.items()]
        if config.security.certs is None:  # the traffic stays on this machine
            overrides.append("security.insecure=true")
        environment = {interface_counters.SWITCH_NAMESPACE_VARIABLE: wiring.switch}
        yield NodePlacement(config, overrides, wiring.namespaces, environment)


@contextmanager
def build_testbed(config: Config, out: Path) -> Iterator[NetnsLayout]:
    """Create a network namespace per node, and links with the configured rate, delay and loss.

    This testbed is removed when the context ends.

    Args:
        config: the federation; its addresses are replaced.
        out: the run folder, by which `hierfl testbed` finds the testbed.

    Raises:
        ConfigError: if this machine cannot build a testbed.
        HierflError: if building the testbed fails.
    """
    require_iproute_as_root()
    wiring = NetnsLayout(config, make_testbed_prefix(os.getpid()))
    # Registered before anything is created, so that a half-built testbed is removed too.
    with register_testbed(wiring, out):
        run_iproute_batch(
            "ip", [f"netns add {name}" for name in (*wiring.namespaces.values(), wiring.switch)]
        )
        run_iproute_batch("ip", list(_iter_switch_commands(wiring)), wiring.switch)
        for node, namespace in wiring.namespaces.items():
            run_iproute_batch("ip", list(_iter_node_commands(wiring, node)), namespace)
        shape_links(wiring)
        for *_, edge in config.tree.inner:
            _disable_ip_forwarding(wiring.namespaces[edge.name])
        yield wiring


def _iter_switch_commands(wiring: NetnsLayout) -> Iterator[str]:
    for bridge in dict.fromkeys(wire.bridge for wire in wiring.veth_pairs):
        yield f"link add {bridge} type bridge"
        yield from _iter_link_up_commands(bridge)
    for veth in wiring.veth_pairs:
        namespace = wiring.namespaces[veth.node]
        yield f"link add {veth.port} type veth peer name {veth.interface} netns {namespace}"
        yield f"link set {veth.port} master {veth.bridge}"
        yield from _iter_link_up_commands(veth.port)


def _iter_link_up_commands(interface: str) -> Iterator[str]:
    """Yield `ip` commands that bring an interface up without IPv6 traffic or merged packets."""
    if IPV6_INTERFACES_FILE.exists():
        yield f"link set {interface} addrgenmode none"
    # Without segmentation offload, packets and their headers are counted as on a real wire.
    yield f"link set {interface} gso_max_segs 1"
    yield f"link set {interface} up"


def _iter_node_commands(wiring: NetnsLayout, node: str) -> Iterator[str]:
    yield "link set lo up"
    for wire in wiring.veth_pairs:
        if wire.node == node:
            yield from _iter_link_up_commands(wire.interface)
            yield f"addr add {wire.address}/16 dev {wire.interface}"


def _disable_ip_forwarding(namespace: str) -> None:
    """Disable forwarding at an edge; a new namespace inherits the machine's setting."""
    command = "echo 0 > /proc/sys/net/ipv4/ip_forward"
    subprocess.run(
        ["ip", "netns", "exec", namespace, "sh", "-c", command], check=True, start_new_session=True
    )
