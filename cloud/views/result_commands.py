"""Formats the commands with which a user gets at a run's results, also from outside a container."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from hierfl.config import CLOUD, Config
from hierfl.file_names import NodeFiles
from hierfl.process.compose_origin import ORIGIN_VARIABLE, ComposeOrigin, make_copy_name
from hierfl.process.program import is_deployed_service
from hierfl.process.service_advice import FETCH_COMMAND
from hierfl.quoting import escape_unprintable, quote_shell_path

_DEVICE_MODEL = NodeFiles(Path("/state"), "DEVICE").model
"""Where a device's container keeps the device's own model."""


def format_predict_command(run: Path, config: Config | None, has_own_models: bool) -> str:
    """Return the command that applies a run's model, or a device's own model, to a FILE.

    With Compose, the user may have no hierfl but the image. The command then runs in a node's
    service, which has the model, the user's code and its packages.
    """
    if ORIGIN_VARIABLE not in os.environ:
        option = " --name DEVICE" if has_own_models else ""
        return f"hierfl predict {quote_shell_path(run)} FILE{option}"
    service = CLOUD
    model = run
    if has_own_models:  # they never leave the devices' volumes
        service = "DEVICE_OR_ITS_HOST" if config and config.hosts else "DEVICE"
        model = _DEVICE_MODEL
    compose = ComposeOrigin.from_environment().format_compose_command()
    arguments = escape_unprintable(shlex.join([service, "predict", str(model), "/new/FILE"]))
    return f'{compose} run --rm --no-deps -v "$PWD:/new:ro" {arguments}'


def suggest_copying_results(run: Path) -> Iterator[str]:
    """Yield a line on how to copy a run folder from a hub or a Compose volume; else nothing."""
    if is_deployed_service():
        yield f"These paths are on the hub. To bring the results to your computer: {FETCH_COMMAND}"
    if ORIGIN_VARIABLE in os.environ:
        prefix = ComposeOrigin.from_environment().get_container_prefix(run)
        copy = ["docker", "cp", f"{prefix}-{CLOUD}:{run}", make_copy_name(prefix)]
        yield f"Copy the results out of the container: {escape_unprintable(shlex.join(copy))}"
