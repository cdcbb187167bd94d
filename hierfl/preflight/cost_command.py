"""`hierfl plan`: reads a scenario from its options, and prints the estimated costs."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import IO

from rich.table import Table
from rich.text import Text

from hierfl.config import Config
from hierfl.config.quantities import parse_bit_rate, parse_delay_us
from hierfl.errors import ConfigError
from hierfl.planning.gradient_times import compute_gradient_waits_s
from hierfl.planning.local_steps import compute_relative_steps
from hierfl.planning.plan import make_plan
from hierfl.planning.simulation_notes import describe_plan_gaps
from hierfl.preflight.cost import (
    CostEstimate,
    CostScenario,
    LinkSpeed,
    ResourcePrices,
    estimate_cost,
)
from hierfl.preflight.describe import build_configured_model, make_console
from hierfl.units import format_bytes, format_count, format_duration, format_latency


def read_scenario(
    config: Config,
    devices: int | None,
    edges: int | None,
    link: str | None,
    edge_link: str | None,
    gradient: str | None,
    price: str | None,
) -> CostScenario:
    """Build a `CostScenario` from the command-line options of `hierfl plan`.

    What the options leave open is taken from the topology's `links`, and from the slowest device
    of its `speeds`.

    Raises:
        ConfigError: if an option is invalid, or if there are more edges than devices.
    """
    clusters = config.tree.clusters
    device_count = devices or sum(map(len, clusters.values()))
    if devices is None and edges is None:
        edges = len(clusters)
    if edges is not None and edges > device_count:
        raise ConfigError("--edges", f"{edges:,} edges are more than {device_count:,} devices")
    try:
        seconds = _find_slowest_gradient_s(config, gradient)
    except ValueError as error:
        raise ConfigError("--gradient", f"{gradient}: {error}") from None
    link_parsers = {"up": parse_bit_rate, "down": parse_bit_rate, "rtt": _parse_seconds}
    return CostScenario(
        device_count,
        edges,
        replace(
            LinkSpeed.from_link(config.links.device),
            **_parse_key_values(link, "--link", **link_parsers),
        ),
        replace(
            LinkSpeed.from_link(config.links.edge),
            **_parse_key_values(edge_link, "--edge-link", **link_parsers),
        ),
        seconds,
        ResourcePrices(**_parse_key_values(price, "--price", core=_parse_price, gb=_parse_price))
        if price
        else None,
    )


def _find_slowest_gradient_s(config: Config, gradient: str | None) -> float:
    """Return the time of the slowest ballot, divided by the mean number of local steps."""
    if gradient is not None:
        return _parse_seconds(gradient) * max(compute_relative_steps(config).values())
    return max(compute_gradient_waits_s(config).values()) if config.speeds else 0.0


def _parse_seconds(delay: str) -> float:
    return parse_delay_us(delay) / 1e6


def _parse_price(text: str) -> float:
    with suppress(ValueError):
        if 0 <= float(text) < math.inf:
            return float(text)
    raise ValueError("should be a number of at least 0, as in core=0.04,gb=0.08")


def _parse_key_values(
    text: str | None, option: str, **parsers: Callable[[str], float]
) -> dict[str, float]:
    """Return `key=value,...` as a mapping; `parsers` has the function that reads each key's value.

    Raises:
        ConfigError: if the text is invalid, or if a key is unknown or given twice.
    """
    given: dict[str, float] = {}
    for part in text.split(",") if text else ():
        key, separator, value = (word.strip() for word in part.partition("="))
        if not separator or key not in parsers or key in given:
            keys = ", ".join(f"{key}=..." for key in parsers)
            raise ConfigError(option, f"{part!r} in {text!r}", f"Valid keys, once each: {keys}.")
        try:
            given[key] = parsers[key](value)
        except ValueError as error:
            raise ConfigError(option, f"{text}: a value {error}") from None
    return given


def print_cost_estimate(config: Config, scenario: CostScenario, file: IO[str]) -> None:
    """Print the costs of a resolved configuration in a scenario.

    Raises:
        HierflError: see `build_configured_model`.
    """
    model = build_configured_model(config)
    plan = make_plan(config, model.layout, model.buffer_layout.d)
    estimate = estimate_cost(config, plan, scenario)
    console = make_console(file)
    settings = config.algorithm
    edges = estimate.tiers[1].nodes
    edge_count_note = "" if scenario.edges else " (the number with the shortest rounds)"
    console.print(
        Text(
            f"{format_count(scenario.devices, 'device')} on "
            f"{format_count(edges, 'edge')}{edge_count_note}: "
            f"{settings.name}, {format_count(plan.algorithm.layout.d, 'parameter')}, "
            f"{format_count(settings.rounds, 'round')} of "
            f"{format_count(settings.edge_steps, 'step')}"
        )
    )
    console.print(_build_tier_table(estimate, scenario))
    console.print(_build_round_time_table(estimate))
    console.print(
        Text(
            f"the run: {format_duration(estimate.rounds * estimate.round_s)}, "
            f"{format_bytes(estimate.payload_bytes)} of payload. "
            "All values are estimates; CPU times are based on measurements of hierfl loadtest "
            "(`hierfl docs scale`)."
        )
    )
    for note in describe_plan_gaps(config):
        console.print(Text(note))


def _build_tier_table(estimate: CostEstimate, scenario: CostScenario) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    headers = ["a node's round", "nodes", "up", "down", "CPU time", "of a core", "memory"]
    if scenario.prices is not None:
        headers.append("money, run")
    for header in headers:
        table.add_column(header, justify="left" if header == headers[0] else "right", no_wrap=True)
    for tier in estimate.tiers:
        has_cpu_estimate = tier.cpu_s > 0
        busy = tier.cpu_s / estimate.round_s
        row = [
            tier.name,
            f"{tier.nodes:,}",
            format_bytes(tier.up_bytes) if tier.up_bytes else "-",
            format_bytes(tier.down_bytes) if tier.down_bytes else "-",
            format_latency(tier.cpu_s) if has_cpu_estimate else "-",
            f"{busy:.0%}" if has_cpu_estimate else "-",
            format_bytes(tier.memory_bytes),
        ]
        if scenario.prices is not None:
            row.append(f"{tier.price:,.2f}" if has_cpu_estimate else "-")
        table.add_row(*row)
    return table


def _build_round_time_table(estimate: CostEstimate) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("a round's time")
    table.add_column(format_latency(estimate.round_s), justify="right")
    table.add_column("")
    for part, seconds in estimate.round_parts_s.items():
        mark = "the bottleneck" if part == estimate.bottleneck else ""
        share = f"{seconds / estimate.round_s:.0%} "
        table.add_row(part, format_latency(seconds), share + mark)
    return table
