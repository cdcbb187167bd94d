"""Prints the estimated costs of a federation."""

from __future__ import annotations

from typing import IO

from rich.table import Table
from rich.text import Text

from hierfl.config import Config
from hierfl.planning.cost import Cost, Scenario, cost
from hierfl.planning.describe import console_for, model_of
from hierfl.planning.plan import make_plan
from hierfl.units import duration, plural, size, timing


def show(config: Config, scenario: Scenario, file: IO[str]) -> None:
    """Print the costs of a resolved configuration in a scenario.

    Raises:
        HierflError: see `model_of`.
    """
    model = model_of(config)
    plan = make_plan(config, model.layout, model.buffer_layout.d)
    estimate = cost(config, plan, scenario)
    console = console_for(file)
    settings = config.algorithm
    edges = estimate.tiers[1].nodes
    chosen = "" if scenario.edges else " (the number with the shortest rounds)"
    console.print(
        Text(
            f"{plural(scenario.devices, 'device')} on {plural(edges, 'edge')}{chosen}: "
            f"{settings.name}, {plural(plan.algorithm.layout.d, 'parameter')}, "
            f"{plural(settings.rounds, 'round')} of {plural(settings.edge_steps, 'step')}"
        )
    )
    console.print(_tiers(estimate, scenario))
    console.print(_time(estimate))
    console.print(
        Text(
            f"the run: {duration(estimate.rounds * estimate.round_s)}, "
            f"{size(estimate.payload)} of payload. "
            "All figures are computed; processor times from measurements of hierfl loadtest "
            "(`hierfl docs scale`)."
        )
    )


def _tiers(estimate: Cost, scenario: Scenario) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    heads = ["a node's round", "nodes", "up", "down", "processor", "of a core", "memory"]
    for head in heads + ["money, run"] * (scenario.prices is not None):
        table.add_column(head, justify="left" if head == heads[0] else "right", no_wrap=True)
    for tier in estimate.tiers:
        known = tier.processor > 0
        busy = tier.processor / estimate.round_s
        row = [
            tier.name,
            f"{tier.nodes:,}",
            size(tier.up) if tier.up else "-",
            size(tier.down) if tier.down else "-",
            timing(tier.processor) if known else "-",
            f"{busy:.0%}" if known else "-",
            size(tier.memory),
        ]
        if scenario.prices is not None:
            row.append(f"{tier.money:,.2f}" if known else "-")
        table.add_row(*row)
    return table


def _time(estimate: Cost) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("a round's time")
    table.add_column(timing(estimate.round_s), justify="right")
    table.add_column("")
    for part, seconds in estimate.parts.items():
        mark = "the bottleneck" if part == estimate.bottleneck else ""
        share = f"{seconds / estimate.round_s:.0%} "
        table.add_row(part, timing(seconds), share + mark)
    return table
