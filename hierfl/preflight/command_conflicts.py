"""Gathers in one error the conflicts of a topology, of the user's code, and of a command."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace

from hierfl.config import Config
from hierfl.config import features as f
from hierfl.config.conflicts import ConflictError, find_conflicts, list_runtime_modes
from hierfl.config.features import RunMode, RunSetup
from hierfl.errors import HierflError
from hierfl.planning.plan import find_run_setup


def load_with_all_conflicts(
    load: Callable[[], Config],
    modes: Iterable[RunMode] | Callable[[Config], Iterable[RunMode]] = (),
) -> Config:
    """Return the configuration of `load`, if a command can run it in these ways.

    Loading stops at conflicts between keys, before it has imported the user's code and without
    knowing the command. The conflicts of the user's code and of the command are added to that
    error.

    Args:
        load: loads the configuration, and may resolve it.
        modes: the command's ways of running, or a function that finds them for a configuration.

    Raises:
        ConfigError: if `load` raises this error, or if a way of running has a conflict.
    """
    list_modes = modes if callable(modes) else lambda config: modes
    try:
        config = load()
    except ConflictError as error:
        setup = _complete_setup(error.setup, list_modes(error.setup.config))
        if setup == error.setup:
            raise
        complete = ConflictError(setup)
        complete.hint = str(error.hint).replace(error.advice, complete.advice)
        raise complete from None
    traits = f.get_built_in_traits(config.algorithm.name) - f.OPTION_TRAITS
    setup = RunSetup(config, traits, frozenset(list_modes(config)))
    # Other conflicts are left to the command, which may yet replace the algorithm or the runtime.
    if setup.modes and any(row.first.mode or row.second.mode for row in find_conflicts(setup)):
        raise ConflictError(_complete_setup(setup, ()))
    return config


def _complete_setup(setup: RunSetup, modes: Iterable[RunMode]) -> RunSetup:
    """Add ways of running, and the traits of the user's code as far as it can be loaded.

    Code that cannot be loaded has its own error once the conflicts are resolved.
    """
    config = setup.config
    all_modes = setup.modes | list_runtime_modes(config) | {*modes}
    if config.app is None:
        with suppress(HierflError):
            setup = find_run_setup(config)
    # A task imports PyTorch, which takes seconds, and which an edge need not have.
    if ":" in config.task and (f.STANDARDIZING.is_on(setup) or f.LABEL_FLIP.is_on(setup)):
        with suppress(HierflError, ImportError):
            from hierfl.learning.training.tasks import find_task_traits, load_task

            task_traits = find_task_traits(load_task(config.task))
            setup = replace(setup, user_traits=setup.user_traits | task_traits)
    return replace(setup, modes=all_modes)
