"""Reads a scenario from the options of `hierfl plan`."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress

from hierfl.config import Config
from hierfl.config.quantities import bits_per_second, microseconds
from hierfl.errors import ConfigError
from hierfl.planning.cost import LinkSpeed, Prices, Scenario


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
    return Scenario(
        number,
        edges,
        read_speed(link, "--link") if link else LinkSpeed(),
        read_speed(edge_link, "--edge-link") if edge_link else LinkSpeed(),
        seconds,
        read_prices(price, "--price") if price else None,
    )


def read_speed(text: str, option: str) -> LinkSpeed:
    """Return a link's speed from `up=RATE,down=RATE,rtt=DELAY`; all keys are optional.

    Raises:
        ConfigError: if the text is invalid.
    """
    return LinkSpeed(**_pairs(text, option, up=bits_per_second, down=bits_per_second, rtt=_seconds))


def read_prices(text: str, option: str) -> Prices:
    """Return prices from `core=PRICE,gb=PRICE`; both keys are optional.

    Raises:
        ConfigError: if the text is invalid.
    """
    return Prices(**_pairs(text, option, core=_price, gb=_price))


def _seconds(delay: str) -> float:
    return microseconds(delay) / 1e6


def _price(text: str) -> float:
    with suppress(ValueError):
        if 0 <= float(text) < math.inf:
            return float(text)
    raise ValueError("should be a number of at least 0, as in core=0.04,gb=0.08")


def _pairs(text: str, option: str, **known: Callable[[str], float]) -> dict[str, float]:
    """Return `key=value,...` as a mapping; `known` has the function that reads each key's value.

    Raises:
        ConfigError: if the text is invalid, or if a key is unknown or given twice.
    """
    given: dict[str, float] = {}
    for part in text.split(","):
        key, sign, value = (word.strip() for word in part.partition("="))
        if not sign or key not in known or key in given:
            keys = ", ".join(f"{key}=..." for key in known)
            raise ConfigError(option, f"{part!r} in {text!r}", f"Valid keys, once each: {keys}.")
        try:
            given[key] = known[key](value)
        except ValueError as error:
            raise ConfigError(option, f"{text}: a value {error}") from None
    return given
