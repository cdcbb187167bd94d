"""Measures a device's IP bytes in a month of nightly runs, with the pumps of examples/alarms.

    python -m benchmarks.traffic.month [--pause 1080] [--runs 3] [--nat 120]

The project is made by `init --metered`, with TLS and `repeat`, and each node is started by its own
command. The kernel counts some runs in a row, each with the short pause before it. Then the
schedule becomes daily, and the kernel counts the silence. Needs Linux and root.

With `--nat`, which needs nftables, a firewall forgets the devices' silent connections. The count of
the silence then lasts until they have hung up, and each later call costs as much as one of these.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, chdir
from pathlib import Path

import yaml

from benchmarks.common.capture import capture_packets, count_connections, count_port_bytes
from hierfl.membership.idle import MAX_CHECK_DELAY_S
from hierfl.units import format_bytes

MAKE_DATA = Path(__file__).parents[2] / "examples/alarms/make_data.py"
HIERFL = [sys.executable, "-m", "hierfl"]
TOPOLOGY = "pumps/topology.yaml"
DEVICES = [f"pump-{number}" for number in range(1, 5)]
EDGE_PORT = 4701
SETTLING_S = 90
"""The time in which the nodes restart after a run, and begin to wait."""


def write_project(period_s: int) -> None:
    """Write the example's data, topology and certificates into the current folder."""
    subprocess.run([sys.executable, MAKE_DATA], check=True)
    init = "init pumps --data data --task reconstruction --edges 1 --machines one --metered"
    subprocess.run([*HIERFL, *init.split()], check=True, capture_output=True)
    tree = yaml.safe_load(Path(TOPOLOGY).read_bytes()) | {
        "edges": [{"name": "hall", "address": f"127.0.0.1:{EDGE_PORT}", "devices": DEVICES}],
        "cloud": {"address": "127.0.0.1:4700"},
        "security": {"certs": "certs"},
        "quorum": {"devices": 0.6, "step_timeout": 10, "wait_for_slow_devices": True},
        "repeat": {"every": f"{period_s}s"},
    }
    tree["evaluate"]["at"] = "devices"
    Path(TOPOLOGY).write_text(yaml.safe_dump(tree))
    subprocess.run(
        [*HIERFL, "certs", TOPOLOGY, "--out", "pumps/certs"], check=True, capture_output=True
    )


def forget_silent_connections(seconds: int) -> None:
    """In this network namespace, drop the packets of the edge's connections after a silence."""
    ports = (
        f"tcp dport {EDGE_PORT} ct state invalid drop; tcp sport {EDGE_PORT} ct state invalid drop;"
    )
    rules = f"table ip nat_ {{ chain in_ {{ type filter hook input priority 0; {ports} }}; }}"
    subprocess.run(["nft", rules], check=True)
    settings = Path("/proc/sys/net/netfilter")
    (settings / "nf_conntrack_tcp_loose").write_text("0")
    (settings / "nf_conntrack_tcp_timeout_established").write_text(str(seconds))


def wait_for_run(number: int, limit_s: float) -> float:
    """Wait for the end of a run; return the bytes that it reports for a device."""
    file = Path(f"runs/{number}/summary.json")
    deadline = time.monotonic() + limit_s
    while not file.exists():
        if time.monotonic() > deadline:
            sys.exit(f"run {number} has not ended:\n{Path('nodes.log').read_text()[-3000:]}")
        time.sleep(0.2)
    reported = json.loads(file.read_bytes())["network_bytes"]
    return float(reported["device_up"] + reported["device_down"]) / len(DEVICES)


def main() -> None:
    """Print each run's bytes, the bytes of the pause, and the month's total."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pause", type=float, default=1080, help="seconds; best whole heartbeats")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--period", type=int, default=180, help="seconds from run to run")
    parser.add_argument("--nat", type=int, help="seconds after which a NAT forgets")
    asked = parser.parse_args()
    with ExitStack() as stack:
        stack.enter_context(chdir(stack.enter_context(tempfile.TemporaryDirectory())))
        write_project(asked.period)
        packets = stack.enter_context(capture_packets())
        if asked.nat:
            forget_silent_connections(asked.nat)
        log = stack.enter_context(open("nodes.log", "wb"))
        nodes = [("cloud", "--out=runs"), ("edge", "--name=hall")]
        for role, option in nodes + [("device", f"--name={name}") for name in DEVICES]:
            node = subprocess.Popen([*HIERFL, role, TOPOLOGY, option], stdout=log, stderr=log)
            stack.callback(stack.enter_context(node).terminate)

        def count_device_bytes() -> float:
            counted = sum(count_port_bytes(packets, EDGE_PORT)) / len(DEVICES)
            packets.clear()
            return counted

        nights = []
        for number in range(1, asked.runs + 2):
            if number == asked.runs + 1:  # the nodes read the file again after this run
                time.sleep(SETTLING_S)
                text = Path(TOPOLOGY).read_text()
                Path(TOPOLOGY).write_text(text.replace(f"every: {asked.period}s", "every: 24h"))
            reported = wait_for_run(number, 5 * asked.period)
            handshakes = count_connections(packets, EDGE_PORT) / len(DEVICES)
            nights.append(count_device_bytes())
            print(f"run {number}: {nights[-1]:.0f} B ({reported:.0f} reported), {handshakes:g} TLS")
        if asked.nat:
            while Path("nodes.log").read_text().count("hanging up for") < len(DEVICES):
                time.sleep(1)
            time.sleep(asked.pause)
            handshakes = count_connections(packets, EDGE_PORT) / len(DEVICES)
            learning = count_device_bytes()
            print(f"until a device has hung up: {learning:.0f} B, {handshakes:g} TLS")
            day = learning * (1 + 86400 / MAX_CHECK_DELAY_S / handshakes)
        else:
            time.sleep(SETTLING_S)
            packets.clear()
            time.sleep(asked.pause)
            day = count_device_bytes() * 86400 / asked.pause
        night = sum(nights[1:]) / asked.runs  # the first run has no pause before it
        for label, size in {
            "a night": night,
            "a day's wait": day,
            "30 days": 30 * (night + day),
        }.items():
            print(f"{label}: {format_bytes(round(size))}")
        print(
            subprocess.check_output([*HIERFL, "validate", TOPOLOGY], text=True).partition(
                "network: "
            )[2]
        )


if __name__ == "__main__":
    main()
