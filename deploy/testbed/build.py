"""Builds a testbed and runs a federation on it.

Links are shaped with queueing disciplines at both ends. Each end limits what it sends: `up` at the
node, `down` at the switch's port.
"""

from __future__ import annotations

import os
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hierfl.cloud.views.base import View
from hierfl.config import Config, Link
from hierfl.config.quantities import bits_per_second, microseconds
from hierfl.deploy.launcher.local import run_local
from hierfl.deploy.launcher.supervisor import Placement
from hierfl.deploy.testbed.iproute import batch, require
from hierfl.deploy.testbed.link_control import kept, testbed_name
from hierfl.deploy.testbed.topology import Wiring
from hierfl.errors import ConfigError, RunFailed
from hierfl.planning.transit import burst
from hierfl.process.processes import Processes
from hierfl.runs import interface_counters

IPV6 = Path("/proc/net/if_inet6")


def run_testbed(
    config: Config, *, out: Path, processes: Processes, view: View | None = None
) -> None:
    """Run every node of `config` in its own network namespace; see `run_local` and `testbed`."""
    run_local(config, out=out, processes=processes, view=view, place=_place)


@contextmanager
def _place(config: Config, out: Path) -> Iterator[Placement]:
    with testbed(config, out) as wiring:
        sets = [f"{key}={at}" for key, at in wiring.listens.items()]
        if config.security.certs is None:  # the traffic stays on this machine
            sets.append("security.insecure=true")
        counted = {interface_counters.VARIABLE: wiring.switch}
        yield Placement(config, sets, wiring.namespaces, counted)


@contextmanager
def testbed(config: Config, out: Path) -> Iterator[Wiring]:
    """Build the testbed of a federation, with shaped links; remove it on exit.

    Args:
        config: the federation; its addresses are replaced.
        out: the run folder, by which `hierfl testbed` finds the testbed.

    Raises:
        ConfigError: if this machine cannot build a testbed.
        HierflError: if building it fails.
    """
    require()
    wiring = Wiring(config, testbed_name(os.getpid()))
    with kept(wiring, out):
        batch("ip", [f"netns add {name}" for name in (*wiring.namespaces.values(), wiring.switch)])
        batch("ip", list(_at_switch(wiring)), wiring.switch)
        for node, namespace in wiring.namespaces.items():
            batch("ip", list(_at_node(wiring, node)), namespace)
        shape(wiring)
        for *_, edge in config.tree.inner:
            _forward_nothing(wiring.namespaces[edge.name])
        yield wiring


def _at_switch(wiring: Wiring) -> Iterator[str]:
    for bridge in dict.fromkeys(wire.bridge for wire in wiring.wires):
        yield f"link add {bridge} type bridge"
        yield from _up(bridge)
    for w in wiring.wires:
        namespace = wiring.namespaces[w.node]
        yield f"link add {w.port} type veth peer name {w.interface} netns {namespace}"
        yield f"link set {w.port} master {w.bridge}"
        yield from _up(w.port)


def _up(interface: str) -> Iterator[str]:
    """Bring an interface up without own traffic; count packets as they would be on a wire."""
    if IPV6.exists():
        yield f"link set {interface} addrgenmode none"
    yield f"link set {interface} gso_max_segs 1"
    yield f"link set {interface} up"


def _at_node(wiring: Wiring, node: str) -> Iterator[str]:
    yield "link set lo up"
    for w in wiring.wires:
        if w.node == node:
            yield from _up(w.interface)
            yield f"addr add {w.address}/16 dev {w.interface}"


def _forward_nothing(namespace: str) -> None:
    """Disable forwarding at an edge; a new namespace inherits the machine's setting."""
    command = "echo 0 > /proc/sys/net/ipv4/ip_forward"
    subprocess.run(
        ["ip", "netns", "exec", namespace, "sh", "-c", command], check=True, start_new_session=True
    )


# -- rates, delay and loss -------------------------------------------------------------------------

QUEUE_S, LEAST_QUEUE = 0.25, 64 * 1024
"""The queue, in seconds at the rate, and its least size in bytes; beyond it packets are lost."""

NEEDED_BY = {"tbf": "up and down", "netem": "delay and loss"}


def shape(wiring: Wiring) -> None:
    """Shape all links.

    Raises:
        ConfigError: if the kernel lacks a queueing discipline.
    """
    inside: defaultdict[str, list[str]] = defaultdict(list)
    for wire in wiring.wires:
        inside[wiring.namespaces[wire.node]] += disciplines(wire.interface, wire.link.up, wire.link)
        inside[wiring.switch] += disciplines(wire.port, wire.link.down, wire.link)
    try:
        for namespace, commands in inside.items():
            if commands:
                batch("tc", commands, namespace)
    except RunFailed as error:
        if "kind is unknown" not in error.message:
            raise
        kind = "netem" if " netem " in error.message else "tbf"
        raise ConfigError(
            "links",
            f"this machine's kernel has no {kind}, which {NEEDED_BY[kind]} need",
            f"Try `modprobe sch_{kind}`, or remove {NEEDED_BY[kind]} from `links`.",
        ) from None


def disciplines(device: str, rate: str | None, link: Link) -> list[str]:
    """Return the commands for `tc` that shape what an interface sends.

    >>> disciplines("d1", "1mbit", Link(up="1mbit"))
    ['qdisc add dev d1 root handle 1: tbf rate 1000000bit burst 3028 limit 65536']
    >>> disciplines("d1", None, Link(delay="20ms", loss=0.01))
    ['qdisc add dev d1 root handle 1: netem limit 100000 delay 20000us loss 1%']
    """
    commands = []
    place = "root handle 1:"
    if link.delay or link.loss:
        delay = f" delay {microseconds(link.delay)}us" if link.delay else ""
        loss = f" loss {100 * link.loss:g}%" if link.loss else ""
        commands.append(f"qdisc add dev {device} {place} netem limit 100000{delay}{loss}")
        place = "parent 1:1 handle 2:"
    if rate is not None:
        bits = bits_per_second(rate)
        queue = max(LEAST_QUEUE, round(QUEUE_S * bits / 8))
        commands.append(
            f"qdisc add dev {device} {place} tbf rate {bits}bit burst {burst(bits)} limit {queue}"
        )
    return commands
