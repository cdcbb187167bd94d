"""The Flower mod for nodes."""

from __future__ import annotations

from collections.abc import Callable

from flwr.app import Context, Message

from hierfl.flower.compression.flat.mod import ClientAppHandler, run_flat_mod

ClientAppMod = Callable[[Message, Context, ClientAppHandler], Message]


def onebit() -> ClientAppMod:
    """Return the mod for a ClientApp whose ServerApp has its strategy in `OneBit`."""
    return run_flat_mod
