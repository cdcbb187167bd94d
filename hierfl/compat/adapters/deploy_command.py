"""The one function that was `hierfl deploy` with all its actions, up to release 0.10.0."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from hierfl.cli import deployments
from hierfl.errors import ConfigError

DEPLOY_VERBS = ("start", "stop", "status", "logs")


def deploy(
    words: list[str],
    hosts: Path,
    sets: Sequence[str] = (),
    apply: bool = False,
    units: bool = False,
    do: str | None = None,
    wheel: Path | None = None,
    constraints: Path | None = None,
    ask_sudo: bool = False,
) -> None:
    """Install a federation, or take an action on it; `words` has the topology and the action.

    Raises:
        ConfigError: if the words and options do not name exactly one thing to do.
    """
    topology, *actions = sorted(words, key=DEPLOY_VERBS.__contains__)
    if do is not None:
        actions.append(do)
    if not actions:
        deployments.deploy(
            Path(topology), hosts, [*sets], apply, units, wheel, constraints, ask_sudo
        )
        return
    if len(actions) > 1 or actions[0] not in DEPLOY_VERBS or apply or units:
        raise ConfigError(
            "",
            f"expected a topology file and one thing to do, got {' '.join(words)}",
            f"The actions on installed nodes are {', '.join(DEPLOY_VERBS)}.",
        )
    deployments.COMMAND_BY_ACTION[actions[0]](Path(topology), hosts, [*sets], ask_sudo=ask_sudo)
