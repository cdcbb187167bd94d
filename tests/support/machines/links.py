"""The table of links that system tests use, and a network in which each leads to one hub.

The hub and each link's far end are network namespaces without names, which end with their last
process. Packets pass between them through TUN interfaces and a thread of the test, because not
every kernel has netem. TCP, and the count of bytes, are the kernel's.
"""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import math
import os
import random
import shutil
import struct
import subprocess
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from benchmarks.common.capture import CLONE_NEWNET, enter_network_namespace
from tests.support.nodes.harness import ENVIRONMENT
from tests.support.nodes.warm_runs import NETWORK_VARIABLE, make_node_command
from tests.support.waiting.events import LIMIT_S


@dataclass(frozen=True)
class LinkKind:
    """What a link does to the packets of both directions.

    Attributes:
        round_trip_s: the delay there and back.
        loss: the share of packets that are lost.
        bits_per_s: the rate.
        nat_timeout_s: after so long without a packet, all packets of a connection are dropped.
        mtu_up, mtu_down: longer packets to or from the hub are dropped, without an ICMP message.
        is_forwarded: whether connections end at a forwarder, as with nginx or an ssh tunnel.
    """

    round_trip_s: float = 0.0
    loss: float = 0.0
    bits_per_s: float = math.inf
    nat_timeout_s: float = math.inf
    mtu_up: int = 1500
    mtu_down: int = 1500
    is_forwarded: bool = False


LINKS = {
    "lan": LinkKind(),
    "cellular": LinkKind(round_trip_s=0.1, loss=0.01, nat_timeout_s=120),
    "satellite": LinkKind(round_trip_s=0.6, loss=0.03),
    "slow": LinkKind(bits_per_s=50_000),
    "forwarded": LinkKind(is_forwarded=True),
}

HUB = "hub"
HUB_HOST = "10.77.0.1"
FORWARDER_HOST = "10.77.0.2"
SERVER_PORT = 4701
"""The port at the hub to which the links lead; no other program has ports in that namespace."""

QUEUE_BYTES = 64 * 1024
"""The length of a link's queue, as on a testbed; further packets are dropped."""

_TUNSETIFF = 0x400454CA
_IFF_TUN_NO_PI = 0x1001
_TCP_SYN = 0x02


def _can_make_links() -> bool:
    if not (shutil.which("ip") and shutil.which("unshare") and os.access("/dev/net/tun", os.W_OK)):
        return False
    return not subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode


needs_links = pytest.mark.skipif(
    not _can_make_links(), reason="needs iproute2, TUN and network namespaces, and so root on Linux"
)


class _PacketPath:
    """One direction of a link; both directions share `last_seen`, the table of the NAT."""

    def __init__(self, kind: LinkKind, seed: str, last_seen: dict[frozenset[bytes], float]) -> None:
        self._kind = kind
        self._random = random.Random(seed)
        self._last_seen = last_seen
        self._free_at = 0.0

    def pass_packet(self, source: int, target: int, mtu: int) -> None:
        loop = asyncio.get_running_loop()
        kind = self._kind
        packet = os.read(source, 65536)
        now = loop.time()
        starts_at = max(now, self._free_at)
        is_full = starts_at - now > 8 * QUEUE_BYTES / kind.bits_per_s
        if is_full or len(packet) > mtu or self._random.random() < kind.loss:
            return
        if self._passes_nat(packet, now):
            self._free_at = starts_at + 8 * len(packet) / kind.bits_per_s
            loop.call_at(self._free_at + kind.round_trip_s / 2, os.write, target, packet)

    def _passes_nat(self, packet: bytes, now: float) -> bool:
        """Return whether the NAT knows the connection of a TCP packet without IPv4 options."""
        ports = frozenset([packet[20:22], packet[22:24]])
        is_new = len(packet) > 33 and packet[33] & _TCP_SYN
        if not is_new and now - self._last_seen.get(ports, now) > self._kind.nat_timeout_s:
            return False
        self._last_seen[ports] = now
        return True


class Forwarder:
    """Passes connections on to the hub's server; without that server, it accepts and closes them.

    Attributes:
        closed_count: the number of connections for which there was no server.
    """

    def __init__(self) -> None:
        self.closed_count = 0
        self._writers = set[asyncio.StreamWriter]()
        self._absent_until = 0.0

    def restart_far_end(self, seconds: float) -> None:
        """End all connections, and act for some seconds as if there were no server."""
        self._absent_until = asyncio.get_running_loop().time() + seconds
        for writer in self._writers:
            writer.close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_writer = writer
        try:
            if asyncio.get_running_loop().time() < self._absent_until:
                raise ConnectionRefusedError
            far_reader, far_writer = await asyncio.open_connection(HUB_HOST, SERVER_PORT)
            self._writers |= {writer, far_writer}
            await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))
        except OSError:
            self.closed_count += 1
        finally:
            self._writers -= {writer, far_writer}
            writer.close()
            far_writer.close()

    @staticmethod
    async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while part := await reader.read(65536):
                writer.write(part)
                await writer.drain()
        writer.close()


class LinkNetwork(ExitStack):
    """A hub, and a machine at the end of each link, which has the link's name.

    Args:
        folder: where programs run, and write NAME.log.
        links: the links by name.
    """

    def __init__(self, folder: Path, links: Mapping[str, LinkKind] = LINKS) -> None:
        super().__init__()
        self.folder = folder
        self.links = links
        self.forwarder = Forwarder()
        self._namespaces: dict[str, int] = {}
        self._loop: asyncio.AbstractEventLoop

    def __enter__(self) -> LinkNetwork:
        try:
            self._build()
        except BaseException:
            self.close()
            raise
        return self

    def get_address(self, name: str) -> str:
        """Return the address at which a machine reaches the hub's server."""
        is_forwarded = name != HUB and self.links[name].is_forwarded
        return f"{FORWARDER_HOST if is_forwarded else HUB_HOST}:{SERVER_PORT}"

    def start(self, machine: str, log: str, command: list[str]) -> subprocess.Popen[bytes]:
        """Start a program on a machine; it ends with the network at the latest."""
        with self.enter_machine(machine):
            return self._start_here(log, command, ENVIRONMENT)

    def start_repeating_node(self, machine: str, log: str, *arguments: str) -> None:
        """Start a node with `repeat`, whose runs are forks that enter the machine's network."""
        namespace = f"/proc/{os.getpid()}/fd/{self._namespaces[machine]}"
        environment = ENVIRONMENT | {NETWORK_VARIABLE: namespace}
        self._start_here(log, make_node_command(*arguments), environment)

    def _start_here(
        self, log: str, command: list[str], environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes]:
        with (self.folder / f"{log}.log").open("ab") as file:
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        self.callback(process.wait, LIMIT_S)
        self.callback(process.terminate)
        return process

    def restart_far_end(self, seconds: float) -> None:
        """Let the forwarder lose its server for some seconds."""
        self._loop.call_soon_threadsafe(self.forwarder.restart_far_end, seconds)

    def count_bytes(self, name: str) -> int:
        """Return the IP bytes that a machine has sent and received, by the kernel's count."""
        with self.enter_machine(name):
            table = Path("/proc/thread-self/net/dev").read_text()
        counters = table.partition("uplink:")[2].split()
        return int(counters[0]) + int(counters[8])

    @contextmanager
    def enter_machine(self, name: str) -> Iterator[None]:
        """Give this thread, and what it starts, the network of a machine."""
        libc = ctypes.CDLL(None, use_errno=True)
        with open("/proc/thread-self/ns/net", "rb") as outer:
            if libc.setns(self._namespaces[name], CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
            try:
                yield
            finally:
                libc.setns(outer.fileno(), CLONE_NEWNET)

    def _build(self) -> None:
        for name in (HUB, *self.links):
            with enter_network_namespace():
                self._namespaces[name] = self._open("/proc/thread-self/ns/net", os.O_RDONLY)
        ends = {}
        for number, name in enumerate(self.links, 1):
            host = f"10.77.{number}.1"
            ends[name] = (
                self._add_interface(name, "uplink", host, "10.77.0.0/24"),
                self._add_interface(HUB, f"link{number}", HUB_HOST, host),
            )
        is_ready = threading.Event()
        thread = threading.Thread(target=lambda: asyncio.run(self._pass_packets(ends, is_ready)))
        with self.enter_machine(HUB):
            subprocess.run(["ip", "address", "add", FORWARDER_HOST, "dev", "lo"], check=True)
            thread.start()
        self.callback(thread.join)
        assert is_ready.wait(LIMIT_S)
        self.callback(self._loop.call_soon_threadsafe, self._is_over.set)

    def _open(self, file: str, flags: int) -> int:
        handle = os.open(file, flags)
        self.callback(os.close, handle)
        return handle

    def _add_interface(self, machine: str, name: str, host: str, peers: str) -> int:
        commands = [
            f"link set {name} addrgenmode none",  # no packets of IPv6
            f"address add {host} dev {name}",
            f"link set {name} up",
            f"route add {peers} dev {name}",
        ]
        with self.enter_machine(machine):
            handle = self._open("/dev/net/tun", os.O_RDWR)
            fcntl.ioctl(handle, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TUN_NO_PI))
            subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
        return handle

    async def _pass_packets(
        self, ends: Mapping[str, tuple[int, int]], is_ready: threading.Event
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._is_over = asyncio.Event()
        for name, (far, hub) in ends.items():
            kind = self.links[name]
            make_path = partial(_PacketPath, kind, last_seen={})
            self._loop.add_reader(far, make_path(f"{name} up").pass_packet, far, hub, kind.mtu_up)
            self._loop.add_reader(
                hub, make_path(f"{name} down").pass_packet, hub, far, kind.mtu_down
            )
        async with await asyncio.start_server(self.forwarder.serve, FORWARDER_HOST, SERVER_PORT):
            is_ready.set()
            await self._is_over.wait()
            self.forwarder.restart_far_end(math.inf)
