"""Tells the owner of a Flower app that a topology without `app` does not read its run config."""

from __future__ import annotations

import tomllib
from contextlib import suppress
from pathlib import Path

from hierfl.config import Config
from hierfl.config.dotted_keys import flatten_to_dotted_keys
from hierfl.units import join_names


def describe_unused_run_config(config: Config) -> list[str]:
    """Return a warning if the pyproject.toml nearest to the topology's folder has a run config."""
    folder = (config.folder or Path()).resolve()
    files = (place / "pyproject.toml" for place in (folder, *folder.parents))
    # The run does not need this file, so no fault in it is an error.
    with suppress(StopIteration, OSError, ValueError, LookupError, TypeError, AttributeError):
        file = next(filter(Path.is_file, files))
        app = tomllib.loads(file.read_text("utf-8"))["tool"]["flwr"]["app"]
        keys = [*flatten_to_dotted_keys(app["config"], in_lists=False)]
        # hierfl's own app makes the topology from its run config.
        is_own_app = app.get("components", {}).get("serverapp", "").startswith("hierfl.")
        if app["config"] and not is_own_app:
            return [
                f"the run config in {file} ({join_names(keys, 8)}) is not used: a topology has "
                "`algorithm`, and the options of `model` and `data.dataset`; "
                "`hierfl flower run --vote` runs the app itself"
            ]
    return []
