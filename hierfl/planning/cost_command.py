"""`hierfl plan`: reads a scenario from its options, and prints the estimated costs."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from typing import IO

from rich.table import Table
from rich.text import Text

from hierfl.config import Config
from hierfl.config.quantities import bits_per_second, microseconds
from hierfl.errors import ConfigError
from hierfl.planning.cost import Cost, LinkSpeed, Prices, Scenario, cost
from hierfl.planning.describe import console_for, model_of
from hierfl.planning.plan import make_plan
from hierfl.units import duration, plural, size, timing


def read_scenario(
    config: Config,
    devices: int | None,
    edges: int | None,
    link: str | None,
    edge_link: str | None,
    gradient: str,
    price: str | None,
) -> Scenario:
    """Return the scenario; the arguments are the options of `hierfl plan`.

    Raises:
        ConfigError: if an option is invalid, if there are more edges than devices, or if the
            configuration is for a Flower app.
    """
    if config.app is not None:
        raise ConfigError("app", "the traffic of a Flower app is not known before it runs")
    clusters = config.tree.clusters
    number = devices or sum(map(len, clusters.values()))
    if devices is None and edges is None:
        edges = len(clusters)
    if edges is not None and edges > number:
        raise ConfigError("--edges", f"{edges:,} edges are more than {number:,} devices")
    try:
        seconds = _seconds(gradient)
    except ValueError as error:
        raise ConfigError("--gradient", f"{gradient}: {error}") from None
    speed = {"up": bits_per_second, "down": bits_per_second, "rtt": _seconds}
    return Scenario(
        number,
        edges,
        LinkSpeed(**_pairs(link, "--link", **speed)),
        LinkSpeed(**_pairs(edge_link, "--edge-link", **speed)),
        seconds,
        Prices(**_pairs(price, "--price", core=_price, gb=_price)) if price else None,
    )


def _seconds(delay: str) -> float:
    return microseconds(delay) / 1e6


def _price(text: str) -> float:
    with suppress(ValueError):
        if 0 <= float(text) < math.inf:
            return float(text)
    raise ValueError("should be a number of at least 0, as in core=0.04,gb=0.08")


def _pairs(text: str | None, option: str, **known: Callable[[str], float]) -> dict[str, float]:
    """Return `key=value,...` as a mapping; `known` has the function that reads each key's value.

    Raises:
        ConfigError: if the text is invalid, or if a key is unknown or given twice.
    """
    given: dict[str, float] = {}
    for part in text.split(",") if text else ():
        key, sign, value = (word.strip() for word in part.partition("="))
        if not sign or key not in known or key in given:
            keys = ", ".join(f"{key}=..." for key in known)
            raise ConfigError(option, f"{part!r} in {text!r}", f"Valid keys, once each: {keys}.")
        try:
            given[key] = known[key](value)
        except ValueError as error:
            raise ConfigError(option, f"{text}: a value {error}") from None
    return given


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
