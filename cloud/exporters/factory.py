"""Creates the exporters of a configuration."""

from __future__ import annotations

from pathlib import Path

from hierfl.cloud.views.background import Background
from hierfl.cloud.views.base import View
from hierfl.cloud.views.state import RunState
from hierfl.errors import ConfigError, pip_install


def export(state: RunState, folder: Path) -> None:
    """Add the exporters of the section `metrics` to a run, each in a thread of its own.

    Args:
        state: the state of the run; its views are told of the first failure of each exporter.
        folder: the run folder.

    Raises:
        ConfigError: if a library is not installed, or an address is not one of this machine.
        RunFailed: if another program uses the port.
    """
    for key, value in state.config.metrics:
        if value:
            try:
                view = _exporter(key, value, state, folder)
            except ModuleNotFoundError as error:
                problem = f"{str(error.name).partition('.')[0]} is not installed"
                raise ConfigError(
                    f"metrics.{key}", problem, pip_install(f"hierfl[{key}]")
                ) from None
            state.add(Background(view, f"metrics.{key}", state.problem))


def _exporter(key: str, value: str, state: RunState, folder: Path) -> View:
    """Return the exporter of a key of `metrics`; only its library is imported."""
    match key:
        case "prometheus":
            from hierfl.cloud.exporters.prometheus import Prometheus

            return Prometheus(state, value)
        case "tensorboard":
            from hierfl.cloud.exporters.tensorboard import TensorBoard

            return TensorBoard(folder / "tensorboard")
        case "mlflow":
            from hierfl.cloud.exporters.mlflow import MLflow

            return MLflow(state.config, value, folder)
        case "wandb":
            from hierfl.cloud.exporters.wandb import WandB

            return WandB(state.config, value, folder)
        case "otlp":
            from hierfl.cloud.exporters.otlp import Otlp

            return Otlp(state, value)
    raise KeyError(key)
