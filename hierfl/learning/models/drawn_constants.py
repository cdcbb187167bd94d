"""Finds the random values that a user's code draws once, in its first pass.

Before a run, hierfl tries the user's model in a trial pass, and undoes what that pass has changed.
But some code draws a constant in its first pass, such as a random projection. A trial has the same
seed on all nodes, and a training step has not. If the projection were undone with the rest of the
trial, each device would draw another projection in its first step. So such values are found, and
kept.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

from hierfl.learning.models.state_snapshot import HOOKS, StateSnapshot
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import OptionalTrial


def find_drawn_constants(
    snapshot: StateSnapshot,
    selects: Callable[[str], bool],
    run_pass: Callable[[int], object],
    preserve: Callable[[], AbstractContextManager[None]],
) -> set[str]:
    """Return the names of the values that a first pass has drawn from the seed alone.

    Such a value stays the same in a second pass, changes with the seed, and does not depend on the
    batch. The result includes what else the pass has set once in the same objects, such as a flag
    that says that the value has been drawn.

    Args:
        snapshot: the state before the first pass, which had batch 0.
        selects: returns whether the change with a given name may be undone.
        run_pass: runs a pass on batch 0 or 1.
        preserve: returns a context that undoes the changes of a further pass.
    """

    def repeat_pass(batch: int, is_first: bool) -> dict[str, object]:
        with seeded_rng(1, user_code=True), preserve():
            if is_first:
                snapshot.restore(selects)
            run_pass(batch)
            return snapshot.summarize_changes(selects)

    def find_owner(name: str) -> str:
        return name.rpartition(".")[0]

    with OptionalTrial("the loss on another batch"):
        first = snapshot.summarize_changes(selects)
        second = repeat_pass(1, is_first=False) if first else {}
        once = [name for name in first if first[name] == second.get(name)]
        reseeded = repeat_pass(0, is_first=True) if once else {}
        if owners := {find_owner(name) for name in once if first[name] != reseeded.get(name)}:
            other = repeat_pass(1, is_first=True)
            owners -= {find_owner(name) for name in once if other.get(name) != reseeded.get(name)}
        return {name for name in once if find_owner(name) in owners}
    return set()


def undo_first_pass(
    snapshot: StateSnapshot, drawn: set[str], selects: Callable[[str], bool] = lambda name: True
) -> None:
    """Undo the selected changes, except `drawn` and the hooks that its flags may stand for."""
    snapshot.restore(
        lambda name: selects(name) and not (drawn and (name in drawn or name.endswith(HOOKS))),
        is_thorough=True,
    )
