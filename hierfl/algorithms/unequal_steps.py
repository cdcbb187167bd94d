"""Gives devices the same say, whatever their numbers of local steps.

A device that takes more steps moves further, so a plain average would be drawn to its data (Wang et
al. 2020, FedNova, arXiv 2007.07481). Let a(n) be the sum of the weights that n local steps give to
their gradients, and N the devices' mean number of steps. A device with n steps has the factor

    f = a(N) / a(n)

and makes its ballot at the rate f lr. If f < 1, its local weights move at that rate too, so that
its many steps do not end nearer to the optimum of its own data than those of the others. If f > 1,
they move at the rate lr, which is the one known to be stable, and the ballot is FedNova's.
"""

from __future__ import annotations

from hierfl.algorithms.base import Algorithm, LocalSteps, State
from hierfl.algorithms.local_optimizers import corrects_momentum_bias


def compute_step_factor(
    algorithm: Algorithm, steps: int, earlier_ballots: int, state: State
) -> float:
    """Return the factor f of a device's next ballot; it is exactly 1 for the mean number of steps.

    Args:
        algorithm: the algorithm, whose `local_steps` is the mean.
        steps: the device's number of local steps.
        earlier_ballots: the device's ballots since its optimizer was new.
        state: the device's state, which tells whether a new momentum shortens its steps.
    """
    if not isinstance(algorithm, LocalSteps):
        return 1.0
    momentum = 0.0 if corrects_momentum_bias(state) else algorithm.local_momentum
    usual = _sum_gradient_weights(algorithm.local_steps, earlier_ballots, momentum)
    return usual / _sum_gradient_weights(steps, earlier_ballots, momentum)


def _sum_gradient_weights(steps: int, earlier_ballots: int, momentum: float) -> float:
    """Return a(steps): from 0, the i-th moving average of a gradient is 1 - momentum^i times it.

    >>> [_sum_gradient_weights(2, ballots, 0.5) for ballots in (0, 1, 100)]
    [1.25, 1.8125, 2.0]
    """
    first = momentum ** (earlier_ballots * steps + 1)
    return steps - first * (1 - momentum**steps) / (1 - momentum)
