"""Every node keeps the base that was the best model, whichever round it was."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from tests.federation.toy import toy

REGION = "edges=[{name: region, rounds: 3, edges: [{name: a, devices: 2}]}, {name: b, devices: 1}]"


@pytest.mark.some(2)
@pytest.mark.parametrize("tree", ["", REGION], ids=["edges", "region"])
@pytest.mark.parametrize("best", [1, 3, 6])
def test_all_keep_the_best_model(tree: str, best: int, tmp_path: Path) -> None:
    """The cloud knows which one it is a round later, and of the last one after the run."""
    made = toy(["algorithm.rounds=6", *filter(None, [tree])], state=tmp_path, buffers=2)
    rounds, bases = made.strategy.rounds, dict[int, np.ndarray]()

    def on_open() -> None:
        bases[rounds.state.round - 1] = rounds.state.base
        rounds.best = min(best, max(1, rounds.state.round - 1)) + 1

    made.strategy.on_open = on_open
    made.run()
    bases[6] = rounds.state.base
    below = {name: node.pin_best_round(best + 1) for name, node in made.inner.items()}
    for name, node in made.inner.items():
        kept = node.load_trained_model()
        assert kept is not None
        if made.config.tree.parent_of(name) == "cloud":
            assert kept.rounds == best and np.array_equal(kept.weights, bases[best])
    for name, device in made.devices.items():
        edge = made.config.tree.parent_of(name)
        device.pin_best_round(below[edge])
        device.restore_best_base()
        kept = made.inner[edge].load_trained_model()
        assert kept is not None and np.array_equal(made.trainers[name].model.weights, kept.weights)


@pytest.mark.parametrize("best", [4, 2**32 - 1])
def test_a_region_passes_on_a_round_after_the_run_that_fits_a_goodbye(best: int) -> None:
    made = toy(["algorithm.rounds=2", REGION])
    final_round_below = 2 * 3 + 1
    assert final_round_below < made.inner["region"].pin_best_round(best) < 2**32
