"""Creates the codecs of a configuration's links, and checks that they suit the algorithm."""

from __future__ import annotations

from typing import Any

from hierfl.algorithms.base import Algorithm
from hierfl.codecs import CODECS, AnyCodec, make_codec
from hierfl.codecs.rounding import Rounding
from hierfl.config import Hop
from hierfl.errors import ConfigError
from hierfl.numerics.layout import Layout

TALLY = "tally"

REGION_BITS = 4
"""The default number of bits per coordinate in a region's report."""


def make_uplink(
    hop: Hop, algorithm: str, chosen: type[Algorithm], layout: Layout
) -> AnyCodec | None:
    """Return the codec of an algorithm's reports, or None for the algorithm's default.

    Raises:
        ConfigError: if the codec or a parameter does not exist, or if the algorithm cannot use it
            for reports.
    """
    parameters = [*_parameters(hop)]
    if hop.codec == chosen.uplink and not parameters:
        return None
    assert hop.codec is not None, "the configuration is not resolved"
    if hop.codec == TALLY == chosen.uplink:
        raise ConfigError(f"uplink.{parameters[0]}", "a tally has no such parameter")
    if hop.codec == TALLY:
        why = "its reports are not counts of votes, which a tally needs"
        raise _unsuitable(algorithm, chosen, hop, why)
    if ":" not in hop.codec and hop.codec not in CODECS:
        raise _unsuitable(algorithm, chosen, hop, "there is no such codec")
    if chosen.uplink_kind == TALLY:
        why = "its reports are counts of votes, which only a tally encodes exactly"
        raise _unsuitable(algorithm, chosen, hop, why)
    if chosen.uplink_kind == "contraction":
        return make_contraction(hop, "uplink", layout)
    codec = _make(hop, "uplink", layout)
    if not codec.unbiased:
        why = "its edges keep no residual, and this codec is biased"
        raise _unsuitable(algorithm, chosen, hop, why)
    return codec


def _unsuitable(algorithm: str, chosen: type[Algorithm], hop: Hop, why: str) -> ConfigError:
    suitable: str = TALLY
    if chosen.uplink_kind != TALLY:
        any_codec = chosen.uplink_kind == "contraction"
        names = [name for name, codec in CODECS.items() if any_codec or codec.unbiased]
        suitable = f"{', '.join(names)}, or your own codec with the same property"
    return ConfigError(
        "uplink.codec",
        f"{algorithm} cannot report with {hop.codec!r}: {why}",
        f"Suitable: {suitable}.",
    )


def make_contraction(hop: Hop, section: str, layout: Layout) -> AnyCodec:
    """Return the codec of a link whose sender keeps a residual, such as the cloud or a region.

    Args:
        hop: the link's keys; only a region's have no codec in a resolved configuration.
        section: their configuration key.
        layout: the model's layout.

    Raises:
        ConfigError: if the codec or a parameter does not exist, or if the residual would grow.
    """
    if hop.codec is None:
        hop = hop.model_copy(update={"codec": Rounding.name, "bits": hop.bits or REGION_BITS})
    codec = _make(hop, section, layout)
    if codec.contracts:
        return codec
    hint = "Use the codec ternary, with 1.6 bits, or another one that is a contraction."
    key, given = "codec", codec.name
    if hop.bits is not None:
        key, given = "bits", f"{codec.name} with {hop.bits} bits"
        hint = f"Use more bits. {hint}"
    raise ConfigError(
        f"{section}.{key}",
        f"the error of {given} can be as large as the vector, so the residual of this link would "
        "grow",
        hint,
    )


def _make(hop: Hop, section: str, layout: Layout) -> AnyCodec:
    assert hop.codec is not None, "the configuration is not resolved"
    try:
        return make_codec(hop.codec, layout, **_parameters(hop))
    except ConfigError as error:
        message = error.message.removeprefix(f"{error.path}: ")
        raise ConfigError(f"{section}.{error.path}", message, error.hint) from None


def _parameters(hop: Hop) -> dict[str, Any]:
    return hop.model_dump(exclude={"codec"}, exclude_none=True)
