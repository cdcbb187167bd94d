"""Starts the processes of a Flower app's run on one machine.

This module does not import Flower, so that the fork server can start importing it without delay.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hierfl.process.core_shares import count_own_cores
from hierfl.process.manager import ProcessManager

if TYPE_CHECKING:
    from hierfl.apps.app import FlowerApp

PRELOADED_MODULES = (
    "typer",
    "hierfl.apps.client",
    "hierfl.apps.edge",
    "hierfl.apps.server",
    "hierfl.planning.plan",
    "hierfl.runs.folder",
    "hierfl.cli.main:get_parser",
)
"""The modules that the fork server imports once for all processes of a Flower app."""

TORCH_SETUP_FUNCTION = "hierfl.learning.runtime.torch_settings:configure_torch_for_app"
"""What the fork server calls before it imports an app's packages, such as torchvision."""

PRELOADED_TORCH_MODULES = ("torch", "hierfl.learning.runtime.torch_settings:preload_optimizer")
"""Further modules that the fork server imports if the app depends on PyTorch."""


def create_app_processes(nodes: int) -> ProcessManager:
    """Return a process manager that divides the CPU cores among `nodes` node processes."""
    threads_per_node = str(max(1, count_own_cores() // nodes))
    environment = {
        "OMP_NUM_THREADS": threads_per_node,
        "MKL_NUM_THREADS": threads_per_node,
    }
    return ProcessManager(PRELOADED_MODULES, environment)


def preload_app_modules(processes: ProcessManager, app: FlowerApp) -> None:
    """Ask the fork server to import the packages that a Flower app needs."""
    modules = [part.partition(":")[0] for part in (app.client_reference, app.server_reference)]
    processes.send_setup_request({"import": [TORCH_SETUP_FUNCTION]})
    if "torch" in app.dependency_names:
        processes.send_setup_request({"import": PRELOADED_TORCH_MODULES})
    processes.send_setup_request({"program": modules, "folder": str(app.folder)})
