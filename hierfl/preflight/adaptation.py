"""What `adapt` costs a device, for `hierfl validate`."""

from __future__ import annotations

from hierfl.algorithms.base import count_local_steps
from hierfl.config import Config
from hierfl.learning.adaptation.local_training import TRIAL_STEPS
from hierfl.numerics.layout import Layout
from hierfl.planning.plan import make_plan
from hierfl.units import format_bytes

EXTRA_VECTORS = 9
"""The vectors of the model's size that an adapting device holds: two models, a gradient, three of
the optimizer, the initial weights, and the best stage of both trainings."""

USUAL_TRIALS = 3


def count_run_gradients(config: Config, layout: Layout) -> int:
    """Return the number of gradients that a device computes in a whole run, on average."""
    steps = config.steps_after(config.algorithm.rounds) * config.algorithm.participation
    return max(1, round(steps * count_local_steps(make_plan(config, layout, 0).algorithm)))


def describe_adaptation_cost(config: Config, layout: Layout) -> str:
    """Return a line with the gradients and the memory; "" without `adapt`."""
    if config.adapt is None:
        return ""
    run = count_run_gradients(config, layout)
    total = config.adapt.steps + USUAL_TRIALS * TRIAL_STEPS
    work = f"{config.adapt.steps:,} gradients to adapt the model"
    if config.adapt.alone:
        total += run + USUAL_TRIALS * TRIAL_STEPS
        work += f", and {run:,} to train alone (adapt.alone: false saves these)"
    return (
        f"adapt: after the run, each device computes {work}; with trials of the learning rate, "
        f"about {total / run:.0%} of its gradients in the run, "
        f"and {format_bytes(4 * EXTRA_VECTORS * layout.d)} more memory"
    )
