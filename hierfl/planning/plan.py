"""The plan of a run: the algorithm, the codecs and the sizes that a configuration determines."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from difflib import get_close_matches
from typing import Any

from hierfl.algorithms import BUILT_IN, algorithm_class
from hierfl.algorithms.base import Algorithm, Settings
from hierfl.algorithms.common_scales import VARIANTS
from hierfl.algorithms.noisy_sum import NoisySum
from hierfl.algorithms.opening import OpeningLengths, RoundOpening, opening_of
from hierfl.algorithms.rates import factors_of, with_rates
from hierfl.algorithms.schedule import Schedule, suited_rate
from hierfl.codecs import CODECS, AnyCodec, halve_zeros, make_codec, share_out, try_codec
from hierfl.codecs.rounding import Rounding
from hierfl.config import Config, Hop
from hierfl.config.digest import Digest, digest
from hierfl.config.dotted import changed
from hierfl.config.types import name_of, options_of
from hierfl.errors import ConfigError
from hierfl.link.frames import frame_limit
from hierfl.loader import load
from hierfl.numerics.client_sampling import sample_size
from hierfl.numerics.layout import Layout
from hierfl.numerics.wireless import RadioChannel
from hierfl.planning.privacy import with_noise
from hierfl.planning.sums import ballot_size, check_sums
from hierfl.protocol.evaluated import MAX_BYTES as MAX_METRICS_BYTES
from hierfl.tls.policy import refuse_exposure

ANY_MODEL = Layout(("any",), ((8,),))
"""The layout with which a configuration is checked before its model is known."""

LONGEST_KEY = 1024
"""The most bytes of a `SignedKey`, most of which are a certificate."""

TALLY = "tally"

REGION_BITS = 4
"""The default number of bits per coordinate in a region's report."""

FAR = 4.0
"""How many times a model's default a learning rate may be without a warning."""


@dataclass(frozen=True)
class LinkPayloads:
    """The payload bytes on each link.

    Attributes:
        ballot: device to edge, per step; at the edge with most devices.
        decision: edge to device, per step except a round's last; at the edge with most devices.
        report: edge to its parent, per round; from the edge with most devices.
        region: the longest report of a region, per round; 0 without regions.
        downlink: cloud to edge and edge to device, per round.
        whole: the first base, once.
        scales: device to edge, per round, in addition to the ballots.
        edges: cloud to edge, per round, in addition to `downlink`.
        buffers: the model's buffers, which are included in `report`, `downlink` and `whole`.
        opening: the payloads of a round's opening; 0 if the algorithm has none.
    """

    ballot: int
    decision: int
    report: int
    region: int
    downlink: int
    whole: int
    scales: int
    edges: int
    buffers: int
    opening: OpeningLengths


@dataclass(frozen=True)
class Plan:
    """The plan of a resolved configuration for one model.

    Attributes:
        algorithm: the algorithm.
        downlink: the codec of the change of the base.
        uplinks: the codec of each region's reports, by the region's name.
        sizes: the payloads' sizes.
        frame_limit: the longest frame of a link, in bytes.
        digest: the digest of the configuration.
        report_steps: the numbers of steps that an edge's report may name; see `Report.steps`.
    """

    algorithm: Algorithm
    downlink: AnyCodec
    uplinks: Mapping[str, AnyCodec]
    sizes: LinkPayloads
    frame_limit: int
    digest: Digest
    report_steps: range = range(1)


def make_plan(config: Config, layout: Layout, buffers: int) -> Plan:
    """Return the plan of a resolved configuration for a model.

    Args:
        config: the configuration.
        layout: the model's parameters.
        buffers: the number of values in the model's buffers.

    Raises:
        ConfigError: if an option or a codec does not suit the algorithm.
    """
    share = config.algorithm.participation
    ballots = max(sample_size(share, len(each)) for each in config.tree.clusters.values())
    algorithm = _make_algorithm(config, layout, ballots)
    downlink = _make_contraction(config.downlink, "downlink", layout)
    uplinks = {
        region.name: _make_contraction(region.uplink, f"{key}.uplink", layout)
        for key, _, _, region in config.tree.inner
        if region.edges
    }
    for part in (downlink, *uplinks.values(), *vars(algorithm).values()):
        if config.algorithm.zeros == "cancel":
            halve_zeros(part)
        if not config.algorithm.largest_only:
            share_out(part, layout)
    lengths, extra = algorithm.sizes(), 4 * buffers
    sizes = LinkPayloads(
        ballot=ballot_size(algorithm, ballots) if config.is_masked else lengths.ballot,
        decision=algorithm.decision_size(ballots),
        report=algorithm.report_size(ballots) + extra,
        region=max((codec.sizes().most + extra for codec in uplinks.values()), default=0),
        downlink=downlink.sizes().most + extra,
        whole=4 * algorithm.layout.d + extra,
        scales=lengths.scales,
        edges=lengths.edges,
        buffers=extra,
        opening=OpeningLengths(*opening_of(algorithm).opening_sizes()),
    )
    longest = _longest(algorithm, sizes, config.algorithm.most_steps)
    if config.devices_evaluate:
        longest = max(longest, MAX_METRICS_BYTES)
    if config.is_masked:
        longest += LONGEST_KEY * ballots
    limit = frame_limit(longest)
    steps = range(1, config.algorithm.most_steps + 1) if config.algorithm.round_time else range(1)
    return Plan(algorithm, downlink, uplinks, sizes, limit, digest(config), steps)


def _make_algorithm(config: Config, layout: Layout, ballots: int) -> Algorithm:
    chosen = algorithm_class(config.algorithm.name)
    if config.is_masked:
        noisy = config.privacy is not None and config.privacy.shares_noise
        chosen = NoisySum if noisy else VARIANTS.get(chosen, chosen)
    rates = config.algorithm.rates if layout is not ANY_MODEL else {}
    settings = Settings(
        seed=config.seed,
        steps=config.algorithm.edge_steps,
        momentum=config.algorithm.momentum,
        participation=config.algorithm.participation,
        tie=config.algorithm.tie,
        zeros=config.algorithm.zeros,
        largest_only=config.algorithm.largest_only,
        options=config.algorithm.options,
        uplink=_make_uplink(config, chosen, layout),
        air=RadioChannel(**config.channel.model_dump(exclude_none=True))
        if config.channel
        else None,
        weight_decay=config.algorithm.weight_decay,
        factors=factors_of(rates, layout),
        summed=ballots if config.is_masked else 0,
    )
    return (with_rates(chosen) if settings.factors else chosen)(layout, settings)


def _longest(algorithm: Algorithm, sizes: LinkPayloads, steps: int) -> int:
    """Return the longest payload of a message, in bytes.

    This is the largest of: the whole model and its buffers in float32, for an edge with as much of
    the algorithm's; a change or a report, which some codecs make longer; and the payload for a
    device that missed a whole round. The last one has all decisions, with at least two bits per
    coordinate, and the opening's answer.
    """
    whole = sizes.whole + (4 * algorithm.layout.d if sizes.edges else 0)
    decision = max(sizes.decision, algorithm.layout.d // 4 + 1)
    missed = steps * decision + sum(sizes.opening)
    return max(whole, sizes.report, sizes.region, sizes.downlink, missed)


def schedule_of(config: Config, steepness: float = 0.0) -> Schedule:
    """Return the learning rates of a resolved configuration.

    Args:
        config: the configuration.
        steepness: that of the model, for which `algorithm.adapt_lr` lowers the rates.
    """
    settings = config.algorithm
    assert settings.lr is not None, "the configuration is not resolved"
    lr = suited_rate(settings.lr, steepness) if settings.adapt_lr else settings.lr
    return Schedule(settings.schedule, lr, settings.rounds, settings.warmup)


def resolve(config: Config) -> Config:
    """Fill in the defaults that depend on the algorithm: the learning rate and the codecs.

    The learning rate can depend on the model, too: see `schedule_of`.

    Raises:
        ConfigError: if the algorithm does not exist, if an option or a codec does not suit it, or
            if nodes would communicate without encryption beyond this machine.
    """
    if config.app is not None:
        refuse_exposure(config)
        return config
    chosen = algorithm_class(config.algorithm.name)
    config = with_noise(config, chosen)
    adapt = config.algorithm.adapt_lr
    if adapt is None:
        adapt = config.algorithm.lr is None and chosen.even_steps and not config.overlap.rounds
    defaults = {
        "algorithm.lr": config.algorithm.lr or _usual_rate(config, chosen),
        "algorithm.adapt_lr": adapt,
        "downlink.codec": config.downlink.codec or chosen.downlink,
        "uplink.codec": config.uplink.codec or chosen.uplink,
    }
    resolved = changed(config, defaults)
    if config.channel is not None:
        _check_channel(config, chosen)
    if config.overlap.rounds:
        _check_overlap(config, chosen)
    if config.algorithm.round_time:
        _check_round_time(config, chosen)
    plan = make_plan(resolved, ANY_MODEL, 0)
    _try_codecs(resolved, plan)
    if config.is_masked:
        check_sums(config, plan.algorithm)
    if config.runtime == "process":
        refuse_exposure(config)
    return resolved


def notes(config: Config, steepness: float) -> list[str]:
    """Return lines for users about keys that have another effect than expected, or none.

    Args:
        config: the resolved configuration.
        steepness: see `schedule_of`.
    """
    found = [note_on_rate(config, steepness)]
    if config.speeds and not config.is_simulated:
        found.append("speeds: ignored, as processes run in real time; runtime: memory simulates it")
    try:
        check_options(config)
    except ConfigError as error:  # earlier releases accepted them
        found.append(f"{error}: they are ignored")
    return [*filter(None, found), *_unused_options(config)]


def _unused_options(config: Config) -> Iterator[str]:
    """Yield a line for each option of the model that the user's function does not have."""
    name = name_of(config.model)
    if ":" not in name or not (options := options_of(config.model)):
        return
    with suppress(ConfigError, TypeError, ValueError):  # not used by the task, or has no signature
        parameters = inspect.signature(load(name, "model")).parameters
        if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
            return
        for option in (option for option in options if option not in parameters):
            close = get_close_matches(option, parameters, n=1)
            hint = f"; did you mean {close[0]}?" if close else ""
            yield f"model.{name}.{option}: ignored, as there is no such argument{hint}"


def note_on_rate(config: Config, steepness: float) -> str:
    """Return a line for users if a model needs another learning rate than most, or "".

    Args:
        config: the resolved configuration.
        steepness: see `schedule_of`.
    """
    chosen, settings = algorithm_class(config.algorithm.name), config.algorithm
    lr = schedule_of(config, steepness).lr
    if lr != settings.lr:
        return f"learning rate {lr:g}: the usual {settings.lr:g} is too high for this model"
    suited = suited_rate(_usual_rate(config, chosen), steepness)
    if chosen.even_steps and lr > FAR * suited:
        return f"learning rate {lr:g} may be too high for this model: its default is {suited:g}"
    return ""


def _usual_rate(config: Config, chosen: type[Algorithm]) -> float:
    return chosen.lr.get(name_of(config.model), chosen.lr["default"])


def check_runtime(config: Config) -> None:
    """Raise ConfigError if nodes may join and leave, but all of them run in one process."""
    if config.runtime == "memory" and config.tree.least:
        raise ConfigError(
            "runtime",
            "memory: nodes cannot join and leave in one process",
            "Set runtime: process, or remove `least`.",
        )


def check_options(config: Config) -> None:
    """Raise ConfigError if a resolved configuration has options for an algorithm without any.

    Other algorithms refuse options that they do not know.
    """
    name, given = config.algorithm.name, config.algorithm.options
    if not given or name not in BUILT_IN:
        return
    settings = make_plan(config, ANY_MODEL, 0).algorithm.settings
    try:
        BUILT_IN[name](ANY_MODEL, replace(settings, options={"?": 0}))
    except ConfigError:
        return  # it has refused this one
    first, keys = next(iter(given)), type(config.algorithm).model_fields.keys() - {"options"}
    close = get_close_matches(first, keys, n=1)
    hint = f"Did you mean {close[0]}?" if close else None
    raise ConfigError(f"algorithm.options.{first}", f"{name} has no options", hint)


def _try_codecs(config: Config, plan: Plan) -> None:
    """Check the codecs of the user's own."""
    for section, hop, codec in (
        ("downlink", config.downlink, plan.downlink),
        ("uplink", config.uplink, plan.algorithm.settings.uplink),
    ):
        if codec is not None and ":" in str(hop.codec):
            try_codec(f"{section}.codec", codec, ANY_MODEL)


def _check_overlap(config: Config, chosen: type[Algorithm]) -> None:
    """Raise ConfigError if the algorithm needs the average of the last round."""
    if issubclass(chosen, RoundOpening) or chosen.learn is not Algorithm.learn:
        raise ConfigError(
            "overlap.rounds",
            f"should be 0 with {config.algorithm.name}, whose devices compare themselves with the "
            "average of all clusters at each round's start",
        )


def _check_round_time(config: Config, chosen: type[Algorithm]) -> None:
    """Raise ConfigError if the algorithm needs the same number of steps at all edges."""

    def reason(kind: type[Algorithm]) -> str:
        if not kind.counts_steps:
            return "whose report does not say how many steps it holds"
        if kind.learn is not Algorithm.learn:
            return "whose devices compare their steps with as many of all clusters"
        return ""

    if why := reason(chosen):
        suitable = [name for name, known in BUILT_IN.items() if not reason(known)]
        raise ConfigError(
            "algorithm.round_time",
            f"should not be set with {config.algorithm.name}, {why}",
            f"Suitable algorithms: {', '.join(suitable)}.",
        )


def _check_channel(config: Config, chosen: type[Algorithm]) -> None:
    """Raise ConfigError if a radio channel cannot be emulated."""
    if config.runtime != "memory":
        raise ConfigError(
            "channel",
            f"with runtime: {config.runtime}, ballots are separate messages, so signals do not "
            "add up",
            "A channel is emulated in one process: set runtime: memory.",
        )
    if not chosen.over_the_air:
        suitable = [name for name, known in BUILT_IN.items() if known.over_the_air]
        raise ConfigError(
            "channel",
            f"a channel computes averages of vectors, which {config.algorithm.name} does not use",
            f"Suitable algorithms: {', '.join(suitable)}.",
        )


def _make_uplink(config: Config, chosen: type[Algorithm], layout: Layout) -> AnyCodec | None:
    """Return the codec of an algorithm's reports, or None for the algorithm's default.

    Raises:
        ConfigError: if the codec or a parameter does not exist, or if the algorithm cannot use it
            for reports.
    """
    hop, kind = config.uplink, chosen.uplink_kind
    parameters = [*_parameters(hop)]
    if hop.codec == chosen.uplink and not parameters:
        return None
    if hop.codec == TALLY == chosen.uplink:
        raise ConfigError(f"uplink.{parameters[0]}", "a tally has no such parameter")
    if hop.codec == TALLY:
        why = "its reports are not counts of votes, which a tally needs"
    elif ":" not in str(hop.codec) and hop.codec not in CODECS:
        why = "there is no such codec"
    elif kind == TALLY:
        why = "its reports are counts of votes, which only a tally encodes exactly"
    elif kind == "contraction":
        return _make_contraction(hop, "uplink", layout)
    elif (codec := _make(hop, "uplink", layout)).unbiased:
        return codec
    else:
        why = "its edges keep no residual, and this codec is biased"
    names = ", ".join(name for name, one in CODECS.items() if kind == "contraction" or one.unbiased)
    suitable = TALLY if kind == TALLY else f"{names}, or your own codec with the same property"
    problem = f"{config.algorithm.name} cannot report with {hop.codec!r}: {why}"
    raise ConfigError("uplink.codec", problem, f"Suitable: {suitable}.")


def _make_contraction(hop: Hop, section: str, layout: Layout) -> AnyCodec:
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
