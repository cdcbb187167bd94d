"""Counts IP packets by port, in a network namespace of its own. Needs Linux and root."""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

CLONE_NEWNET = 0x40000000
ETH_P_IP = 0x0800
SO_RCVBUFFORCE = 33
SOL_PACKET = 263
PACKET_STATISTICS = 6
TCP_SYN_ACK = 0x12


class IpPacket(NamedTuple):
    """A TCP packet: when it was read on the monotonic clock, its ports, IP bytes and TCP flags."""

    at: float
    source: int
    target: int
    size: int
    flags: int


@contextmanager
def enter_network_namespace() -> Iterator[None]:
    """Give this thread, and what it starts, a network with only a loopback like Ethernet.

    Raises:
        PermissionError: if the process may not create namespaces.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net", "rb") as outer:
        if libc.unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        try:
            # Without segmentation offload, each packet has its headers, as on a wire.
            settings = ["up", "mtu", "1500", "gso_max_segs", "1"]
            subprocess.run(["ip", "link", "set", "lo", *settings], check=True)
            yield
        finally:
            libc.setns(outer.fileno(), CLONE_NEWNET)


@contextmanager
def capture_packets() -> Iterator[list[IpPacket]]:
    """Enter a new network namespace, and yield the growing list of its packets."""
    packets: list[IpPacket] = []
    is_over = threading.Event()

    def read_packets() -> None:
        while True:
            try:
                head = tap.recv(34)  # IPv4 without options, and TCP up to its flags
            except TimeoutError:
                if is_over.is_set():
                    return
            else:
                if head[9] == socket.IPPROTO_TCP:
                    size, source, target, flags = struct.unpack("!2xH16xHH9xB", head)
                    packets.append(IpPacket(time.monotonic(), source, target, size, flags))

    with (
        enter_network_namespace(),
        socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_IP)) as tap,
    ):
        tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 29)
        tap.settimeout(0.2)
        reader = threading.Thread(target=read_packets)
        reader.start()
        try:
            yield packets
        finally:
            is_over.set()
            reader.join()
        _, dropped = struct.unpack("II", tap.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
        if dropped:
            raise RuntimeError(f"the capture has lost {dropped} packets")


def count_port_bytes(packets: list[IpPacket], port: int) -> tuple[int, int]:
    """Return the IP bytes to a server's port, and from it."""
    up = sum(packet.size for packet in packets if packet.target == port)
    return up, sum(packet.size for packet in packets if packet.source == port)


def count_connections(packets: list[IpPacket], port: int) -> int:
    """Return how many connections a server has accepted."""
    return sum(packet.source == port and packet.flags == TCP_SYN_ACK for packet in packets)
