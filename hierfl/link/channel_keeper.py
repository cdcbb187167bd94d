"""Lets successive calls to a parent use one connection, since a TLS handshake costs 7 kB."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Self

import grpc


class ChannelKeeper:
    """Lends blocking channels, and keeps them open during its `with` block. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_keeping = False
        self._kept: dict[Hashable, grpc.Channel] = {}
        self._borrowers = Counter[grpc.Channel]()

    def __enter__(self) -> Self:
        self._is_keeping = True
        return self

    def __exit__(self, *error: object) -> None:
        with self._lock:
            self._is_keeping = False
            while self._kept:
                self._close_if_unused(self._kept.popitem()[1])

    @contextmanager
    def borrow(self, key: Hashable, create: Callable[[], grpc.Channel]) -> Iterator[grpc.Channel]:
        """Yield the channel that is kept under a key, or else a new one."""
        with self._lock:  # also while a name is resolved, so that callers share one channel
            channel = self._kept.get(key) or create()
            self._borrowers[channel] += 1
            if self._is_keeping:
                self._kept[key] = channel
        try:
            yield channel
        finally:
            with self._lock:
                self._borrowers[channel] -= 1
                self._close_if_unused(channel)

    def discard(self, channel: grpc.Channel) -> None:
        """Stop lending a borrowed channel that has failed: gRPC would delay its reconnection."""
        with self._lock:
            self._kept = {key: kept for key, kept in self._kept.items() if kept is not channel}

    def _close_if_unused(self, channel: grpc.Channel) -> None:
        if not self._borrowers[channel] and channel not in self._kept.values():
            del self._borrowers[channel]
            channel.close()
