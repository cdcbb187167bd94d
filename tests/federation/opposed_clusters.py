"""A toy federation whose two clusters pull the model in opposite directions."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from tests.federation.toy import toy

OPPOSED = {f"east-{i}": 1.0 for i in range(3)} | {f"west-{i}": -1.0 for i in range(3)}


def distance(algorithm: str, lr: float, rounds: int = 150, sets: Sequence[str] = ()) -> float:
    """How far from the global optimum, 0, a federation of two opposed clusters ends."""
    federation = toy(
        [
            f"algorithm.name={algorithm}",
            f"algorithm.lr={lr}",
            f"algorithm.rounds={rounds}",
            "downlink.codec=float32",
            *sets,
        ],
        targets=OPPOSED,
    )
    federation.run()
    return float(np.abs(federation.strategy.base).mean())
