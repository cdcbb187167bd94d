"""Compares the simulated clock with `hierfl plan`."""

from hierfl.planning.plan import make_plan
from hierfl.preflight.cost import estimate_cost
from hierfl.preflight.cost_command import read_scenario
from hierfl.preflight.describe import build_configured_model


def time_round(result):
    """Return a round's seconds by the simulated clock, and by `hierfl plan`."""
    config = result.config
    model = build_configured_model(config)
    plan = make_plan(config, model.layout, model.buffer_layout.d)
    scenario = read_scenario(config, None, None, None, None, None, None)
    *_, before, last = result.axis("time")
    return last - before, estimate_cost(config, plan, scenario).round_s
