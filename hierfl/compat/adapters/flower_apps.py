"""The refusal of Flower's older interface, which only programs of earlier releases call."""

from __future__ import annotations

from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from hierfl.errors import ConfigError


def refuse_legacy_interface(app: ServerApp | ClientApp, component: str) -> None:
    """Do nothing: both of Flower's interfaces run with edges."""


def make_legacy_interface_error(component: str, legacy_features: str) -> ConfigError:
    """Return an error that says what a component uses of Flower's older interface."""
    return ConfigError(
        f"[tool.flwr.app.components] {component}",
        f"it uses Flower's older interface ({legacy_features})",
    )
