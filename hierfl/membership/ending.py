"""Decides which model a node may take for the result of a run.

The cloud's goodbye names the round that started from the run's model. A node that connects after
the end is told only that the run is over, and its last model may be from any round.
"""

from __future__ import annotations

from collections.abc import Callable

from hierfl.config import Config


def infer_best_round(
    config: Config,
    name: str,
    announced: int,
    missed_end: bool,
    offers_other_model: Callable[[], bool] = lambda: False,
) -> int:
    """Return the round whose base a node must have, or else fetch the run's model from its parent.

    An edge or a region announces the result to its children. So no node below one that has missed
    the end takes an intermediate model for the final one.

    Args:
        config: the configuration.
        name: the name of a device, an edge or a region.
        announced: the round in the parent's goodbye; 0: none.
        missed_end: whether the node was not connected when the run ended.
        offers_other_model: returns whether the parent's model differs from the node's final base,
            as it does if a whole new run has passed while the node was away.

    Returns:
        A round of the parent. This round lies after the final base if only the cloud can know the
        model. 0: the node's last base, since the run may have stopped early at a parent that names
        no round (one with `overlap`).
    """
    if announced:
        return announced
    tree = config.tree
    final_round = config.rounds_of(name if name in tree.children else tree.parent_of(name)) + 1
    if not missed_end:
        return 0 if config.evaluate.decides else final_round
    may_keep_former = config.repeat is not None and not config.repeat.accept_worse
    must_fetch = config.evaluate.keep_best or may_keep_former or offers_other_model()
    return final_round + 1 if must_fetch else final_round
