"""The errors of both formats of compression."""

from __future__ import annotations

from collections.abc import Iterable

from flwr.app import Message

from hierfl.errors import ConfigError
from hierfl.flower.link.app_messages import CLIPPING_KEYS
from hierfl.version import __version__


def check_clipping(messages: Iterable[Message]) -> None:
    """Raise ConfigError if messages ask nodes to clip their updates for differential privacy."""
    configs = [config for message in messages for config in message.content.config_records.values()]
    if any(key in config for config in configs for key in CLIPPING_KEYS):
        raise make_insufficient_noise_error("the differential privacy of this strategy")


def make_missing_mod_error(problem: str) -> ConfigError:
    """Return the error for a ClientApp without `onebit()`."""
    return ConfigError(
        "ClientApp",
        problem,
        "Add the mod to client_app.py, as the first: ClientApp(mods=[hierfl.flower.onebit()]).",
    )


def make_other_format_error(peer: str, place: str) -> ConfigError:
    """Return the error for a peer whose compression this end would misread.

    Args:
        peer: the other end, such as "node 7".
        place: the machine that has the older hierfl, such as "at node 7".
    """
    # The remedy is no hint, since Flower's error reply has only an exception's message.
    return ConfigError(
        "compression",
        f"{peer} compresses in another format than hierfl {__version__}. Upgrade hierfl {place}.",
    )


def make_uncompressed_error(cause: str) -> ConfigError:
    """Return the error for models that bypassed the wrapper and were sent uncompressed."""
    return ConfigError(
        "compression",
        f"models were sent without compression: {cause}",
        "Send them over the grid that the strategy's start gets as its argument, or send the\n"
        "messages that the wrapper's configure_train returns.",
    )


def make_insufficient_noise_error(kind: str) -> ConfigError:
    """Return the error for differential privacy that relies on nodes clipping their updates."""
    return ConfigError(
        "compression",
        f"the noise of {kind} would be too small: nodes clip their updates, but error feedback "
        "makes them longer again",
        "Let the server clip (DifferentialPrivacyServerSide...), without the mod for clipping.",
    )
