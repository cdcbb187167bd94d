"""Lets the user's function `algorithm.selection` choose the devices that take part in a round."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hierfl.config import Config
from hierfl.config.quantities import parse_bit_rate, parse_delay_us
from hierfl.errors import CheckpointError, ConfigError
from hierfl.numerics.client_sampling import count_participants
from hierfl.numerics.rng import make_keyed_generator
from hierfl.planning.hooks import load_hook

SELECTION_KEY = "algorithm.selection"


@dataclass(frozen=True)
class CandidateDevice:
    """What an edge knows about one of its devices at the start of a round.

    Attributes:
        name: the device's name.
        gradient_s: the seconds per gradient according to `speeds`.
        up: the bits per second that the device can send according to `links`; None: no limit.
        down: the bits per second that the device can receive; None: no limit.
        delay_s: the delay of the device's link in each direction.
        examples: the device's number of samples; None before its first round at this edge.
        last_round: the last round in which the device voted at this edge; 0: none.
        loss: the device's mean training loss in `last_round`; None if none was reported.
    """

    name: str
    gradient_s: float
    up: int | None
    down: int | None
    delay_s: float
    examples: int | None = None
    last_round: int = 0
    loss: float | None = None


class DeviceSelector:
    """Selects an edge's devices for each round, and remembers their samples and losses.

    A selection depends only on the configuration and on earlier rounds, never on measured times.
    So a round that is repeated, after a crash or in a replay, has the same devices.

    Args:
        config: the resolved configuration, with `algorithm.selection`.
        edge: the edge's name.

    Attributes:
        observed: what `record_round` has noted of each device since the round's start.
    """

    def __init__(self, config: Config, edge: str) -> None:
        assert config.algorithm.selection is not None
        self._config = config
        self._edge = edge
        self._select = load_hook(config.algorithm.selection, SELECTION_KEY)
        # Fields of `CandidateDevice` by device: as of the round's start, and those observed since.
        self._known: dict[str, dict[str, Any]] = {}
        self.observed: dict[str, dict[str, Any]] = {}

    def select_devices(self, round_: int, names: Sequence[str]) -> set[int]:
        """Return the positions in `names` of the devices that take part in a round.

        Raises:
            ConfigError: if the user's function `algorithm.selection` fails, or returns an invalid
                choice.
        """
        config = self._config
        count = count_participants(config.algorithm.participation, len(names))
        result = self._select(
            devices=[self._describe_device(name) for name in names],
            count=count,
            edge=self._edge,
            round=round_,
            rng=make_keyed_generator(config.seed, self._edge, round_, 0, "participation"),
        )
        chosen = [*result] if isinstance(result, Iterable) else []
        positions = {name: position for position, name in enumerate(names)}
        selected = {
            positions[name] for name in chosen if isinstance(name, str) and name in positions
        }
        if not 1 <= len(selected) == len(chosen) <= count:
            raise ConfigError(
                SELECTION_KEY,
                f"{config.algorithm.selection} returned {result!r:.80} for {self._edge} in round "
                f"{round_}",
                f"It must return the names of 1 to {count} different devices of that edge; "
                "algorithm.participation sets this limit.",
            )
        return selected

    def record_round(
        self, round_: int, examples: Mapping[str, int], losses: Mapping[str, float]
    ) -> None:
        """Note the devices' samples, and the mean losses of those that voted, for later rounds."""
        self.observed = {name: {"examples": count} for name, count in examples.items()}
        for name, loss in losses.items():
            reported = loss if self._config.report_loss else None
            self.observed.setdefault(name, {}).update(last_round=round_, loss=reported)

    def begin_round(self, forgets: bool) -> None:
        """Let the recorded round count for selections; with `forgets`, discard all rounds."""
        for name, fields in self.observed.items():
            self._known.setdefault(name, {}).update(fields)
        self.observed = {}
        if forgets:
            self._known = {}

    def to_text(self) -> str:
        """Return what was known at the round's start, for the edge's checkpoint."""
        return json.dumps(self._known)

    def restore(self, text: str) -> None:
        """Return to the start of a round, given the result of `to_text`.

        Raises:
            CheckpointError: if the text is not JSON.
        """
        try:
            self._known = json.loads(text)
        except ValueError as error:
            raise CheckpointError(f"its record for {SELECTION_KEY} is damaged: {error}") from None
        self.observed = {}

    def _describe_device(self, name: str) -> CandidateDevice:
        link = self._config.links.of("device", name)
        return CandidateDevice(
            name,
            gradient_s=self._config.gradient_time_of(name),
            up=parse_bit_rate(link.up) if link.up else None,
            down=parse_bit_rate(link.down) if link.down else None,
            delay_s=parse_delay_us(link.delay) / 1e6 if link.delay else 0.0,
            **self._known.get(name, {}),
        )
