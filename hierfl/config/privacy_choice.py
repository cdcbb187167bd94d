"""Asks for `privacy` when a topology that was written for one machine goes to several."""

from __future__ import annotations

from collections.abc import Container

from hierfl.config.addresses import is_loopback, split_address
from hierfl.config.schema import Config
from hierfl.errors import ConfigError


def require_privacy_choice(config: Config) -> None:
    """Raise a ConfigError if a topology for several machines has `ask_privacy` but no `privacy`."""
    if config.ask_privacy and config.data.is_own and "privacy" not in config.model_fields_set:
        raise ConfigError(
            "privacy",
            "is not set, and the nodes are now on several machines, where an edge reads each "
            "device's ballots, and can infer its labels",
            "Add `privacy: {kind: secure-sum}`, which needs three devices at each edge.\n"
            "To do without, add `privacy: null`.",
        )


def require_choice_for_addresses(config: Config, given: Container[str]) -> None:
    """Call `require_privacy_choice` if other machines can reach an address of the topology.

    Args:
        config: the configuration.
        given: the keys that were set with an option. They do not count, since the containers of one
            machine get their addresses in this way.
    """
    for key, address in config.addresses().items():
        if key not in given and not is_loopback(split_address(address)[0]):
            require_privacy_choice(config)
