"""Edges and compression for Flower code.

A script changes its import, and may pass `compress=True` to `start_server` or `start_simulation`:

    import hierfl.flower as fl

An app changes two lines for compression:

    app = ClientApp(mods=[hierfl.flower.onebit()])     # client_app.py
    strategy = hierfl.flower.Compressed(FedAvg())      # server_app.py
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

import flwr

from hierfl.flower.mod import onebit
from hierfl.flower.strategy import Compressed, OneBit

if TYPE_CHECKING:
    from hierfl.flower.client import start_client, start_numpy_client
    from hierfl.flower.server import start_server
    from hierfl.flower.simulation import start_simulation

__all__ = [
    "Compressed",
    "OneBit",
    "onebit",
    "start_client",
    "start_numpy_client",
    "start_server",
    "start_simulation",
]

_MODULES = {
    "start_client": "client",
    "start_numpy_client": "client",
    "start_server": "server",
    "start_simulation": "simulation",
}

_FLOWER_NAMES = ("__version__", "app", "clientapp", "common", "serverapp")


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
    if name in _MODULES.values():
        return import_module(f"{__name__}.{name}")
    if name in _FLOWER_NAMES:
        return getattr(flwr, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
