"""Functions for the end of a run whose work `ModelKeeper` has taken over."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from hierfl.config import Config
from hierfl.link.options import ChildOptions
from hierfl.rounds.outcome import ModelKeeper


def fetch_missed_model(
    config: Config, parent: ChildOptions, folder: Path, others: Sequence[ChildOptions] = ()
) -> bool:
    """Fetch the final model of a single run from a parent; return whether a parent offered it."""
    return config.repeat is None and ModelKeeper(config, folder).wait_for_model([parent, *others])
