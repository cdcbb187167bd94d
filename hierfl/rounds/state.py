"""The state of the cloud or a region at the start of a round, and the result of the last one."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass, field
from typing import Any

import numpy as np

from hierfl.algorithms.base import Algorithm, State
from hierfl.algorithms.schedule import encode_learning_rate
from hierfl.checkpoint.state import Checkpoint, JsonValue, bytes_to_array, prefix_state_arrays
from hierfl.errors import PayloadError
from hierfl.link.traffic import NO_FAULTS, FaultCounts
from hierfl.protocol.messages import Base
from hierfl.protocol.placement import DevicePlacement
from hierfl.protocol.turnout import TurnoutTotals, decode_samples, encode_samples
from hierfl.protocol.vectors import vector_to_bytes
from hierfl.telemetry.tier_traffic import TierTraffic

# In a checkpoint, each of these prefixes is followed by the name of a child.
_TRAFFIC_BELOW = "traffic_below/"
_FAULTS_BELOW = "faults_below/"

StrategyMetrics = dict[str, JsonValue]
"""Numbers and lists of numbers by name; None stands for a number that is not finite."""


@dataclass(frozen=True)
class RoundResult:
    """The training metrics of one round at the cloud or a region, before the evaluation.

    Attributes:
        round: the round's number, from 1.
        lr: the round's learning rate.
        loss: the mean loss of the devices' minibatches.
        voters: by child, the smallest number of ballots in a step.
        seconds: by child, the duration of its steps.
        examples: the samples that took part, summed over the steps.
        traffic: the traffic of all links below this parent so far.
        steps: with `round_time`, the number of steps by child.
        away: the edge of each device that took part at another edge than its own.
        absent: the nodes below that have not taken part; see `hierfl.runs.participation`.
        quantities: the numbers that the algorithm logs; see `Algorithm.measure_device`.
        strategy_metrics: the metrics that `cloud.strategy` has returned.
        openers: the edges whose gradients have opened the round; None if the algorithm has no
            opening, or if all edges have opened the round and reported.
    """

    round: int
    lr: float
    loss: float
    voters: dict[str, int]
    seconds: dict[str, float]
    examples: int
    traffic: TierTraffic
    steps: dict[str, int] = field(default_factory=dict)
    away: dict[str, str] = field(default_factory=dict)
    absent: list[str] = field(default_factory=list)
    quantities: dict[str, float | None] = field(default_factory=dict)
    strategy_metrics: StrategyMetrics = field(default_factory=dict)
    openers: list[str] | None = None

    @property
    def mean_steps(self) -> int:
        """The mean number of steps per child, rounded; 0 without the setting `round_time`."""
        return round(sum(self.steps.values()) / max(1, len(self.steps)))

    def to_json(self) -> dict[str, JsonValue]:
        """Return the result as a dictionary of JSON types."""
        return {**asdict(self), "traffic": [*self.traffic.to_list()]}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> RoundResult:
        """Restore a result from the output of `to_json`.

        Raises:
            PayloadError: if the data are malformed.
        """
        try:
            return cls(**{**data, "traffic": TierTraffic.from_list(data["traffic"])})
        except (KeyError, TypeError) as error:
            raise PayloadError(f"a round's result without {error}") from None


@dataclass
class ParentState:
    """The training state of the cloud or a region.

    Its exact model is `base`, which the children have, plus `residual`, which compression has kept
    from reaching them so far.

    Attributes:
        base: the model from which the round starts, float32[d], bit-identical on all nodes below.
            The array is never modified, so it can be shared without a copy.
        buffers: the model's current buffers, float32[b].
        residual: the accumulated error of the downlink's codec, float32[d].
        algorithm: the parent's algorithm state.
        change: the encoded change from the last base to this one; empty for the first base.
        sends_model: whether `change` only comes close to `base`, which is therefore sent with it.
        edges: the algorithm's payload for edges only, sent with the change.
        opening: the parent's result of the gradient exchange before the last round's first step.
        last_result: the result of the last round.
        round: the round that starts from this base.
        traffic: the traffic with the children before this process started.
        faults: the faults before this process started.
        placement: where the devices are in the round, if they can move; see `DevicePlacer`.
        placement_serial: the last `DevicePlacement.serial` that was sent; 0 if devices cannot move.
        missed_rounds: by node below, the number of rounds from which it was absent.
        turnout: with a quorum below 1, how often the ballots of each device below have counted.
        device_samples: the estimated samples of the devices below, as their edges last told them.
        traffic_below: by child, the traffic below that child as it last reported; so the bytes of a
            child that is absent or dead stay in the totals.
        faults_below: by child, the faults that it last reported.
        strategy_state: the pickle of `cloud.strategy` after the last round; empty: there is none.
        first_rate: at the cloud, the learning rate that was chosen from the devices' best steps; 0:
            they have not measured.
        loss_sum: see `compute_shrink_factor`; it is stored only with a `first_rate`.
    """

    base: np.ndarray
    buffers: np.ndarray
    residual: np.ndarray
    algorithm: State
    change: bytes = b""
    edges: bytes = b""
    opening: bytes = b""
    last_result: RoundResult | None = None
    round: int = 1
    traffic: TierTraffic = field(default_factory=TierTraffic)
    faults: FaultCounts = field(default_factory=FaultCounts)
    placement: DevicePlacement = field(default_factory=DevicePlacement)
    placement_serial: int = 0
    missed_rounds: Counter[str] = field(default_factory=Counter)
    traffic_below: dict[str, TierTraffic] = field(default_factory=dict)
    faults_below: dict[str, FaultCounts] = field(default_factory=dict)
    sends_model: bool = False
    strategy_state: bytes = b""
    turnout: TurnoutTotals = field(default_factory=TurnoutTotals)
    device_samples: dict[str, int] = field(default_factory=dict)
    first_rate: float = 0.0
    loss_sum: float = 0.0

    @classmethod
    def from_initial_model(
        cls,
        algorithm: Algorithm,
        base: np.ndarray,
        buffers: np.ndarray,
        faults: FaultCounts = NO_FAULTS,
    ) -> ParentState:
        """Return the state at the start of a run."""
        residual = np.zeros(algorithm.layout.d, np.float32)
        return cls(base, buffers, residual, algorithm.cloud_state(), faults=faults)

    def make_change_base(self, lr: np.float32) -> Base:
        """Return the message that sends the round's starting model as a change from the last."""
        return Base(
            encode_learning_rate(lr),
            change=self.change,
            model=vector_to_bytes(self.base) if self.sends_model else b"",
            buffers=vector_to_bytes(self.buffers),
            edges=self.edges,
        )

    def make_whole_base(self, lr: np.float32, algorithm: Algorithm) -> Base:
        """Return the message that sends the round's starting model with all its parameters."""
        return Base(
            encode_learning_rate(lr),
            model=vector_to_bytes(self.base),
            layout=algorithm.layout.to_json(),
            buffers=vector_to_bytes(self.buffers),
            edges=algorithm.all_for_edges(self.algorithm),
        )

    def to_checkpoint(self, run: str, traffic: TierTraffic, faults: FaultCounts) -> Checkpoint:
        """Return the state as a checkpoint.

        Args:
            run: the run's identifier.
            traffic: the traffic with the children so far, including this process.
            faults: the faults so far, including this process.
        """
        arrays = {
            "base": self.base,
            "buffers": self.buffers,
            "residual": self.residual,
            "change": bytes_to_array(self.change),
            "edges": bytes_to_array(self.edges),
            "answer": bytes_to_array(self.opening),
            **prefix_state_arrays(self.algorithm),
        }
        values: dict[str, JsonValue] = {
            "last": self.last_result.to_json() if self.last_result else None,
            "traffic": [*traffic.to_list()],
            "faults": list(faults.to_list()),
        }
        if self.strategy_state:
            arrays["strategy"] = bytes_to_array(self.strategy_state)
        if self.first_rate:
            values |= {"first_rate": self.first_rate, "loss_sum": self.loss_sum}
        if self.sends_model:
            values["sends_model"] = True
        if self.missed_rounds:
            values["missed_rounds"] = dict(self.missed_rounds)
        if self.turnout.rounds:
            values["turnout"] = self.turnout.to_json()
        if self.device_samples:
            values["device_samples"] = encode_samples(self.device_samples)
        for name, child_traffic in self.traffic_below.items():
            values[_TRAFFIC_BELOW + name] = [*child_traffic.to_list()]
        for name, child_faults in self.faults_below.items():
            values[_FAULTS_BELOW + name] = [*child_faults.to_list()]
        if self.placement_serial:
            values["placement"] = self.placement.to_text()
        return Checkpoint(run, self.round, arrays, values)

    @classmethod
    def from_checkpoint(
        cls, checkpoint: Checkpoint, algorithm: Algorithm, may_join_late: bool = False
    ) -> ParentState:
        """Restore a state from the output of `to_checkpoint`.

        With `may_join_late`, a later round need not have the result of the one before: a region
        that starts late or has lost its disk has none.

        Raises:
            CheckpointError: if an array or a value is missing or malformed.
            PayloadError: if traffic, faults or the last result are malformed.
        """
        flat = (algorithm.layout.d,)
        placement = DevicePlacement.from_text(str(checkpoint.values.get("placement", "")))
        is_first = checkpoint.round <= 1 or (may_join_late and not checkpoint.values.get("last"))
        has_absences = "missed_rounds" in checkpoint.values
        has_strategy = "strategy" in checkpoint.arrays
        has_first_rate = "first_rate" in checkpoint.values
        return cls(
            first_rate=checkpoint.get_value("first_rate", float) if has_first_rate else 0.0,
            loss_sum=checkpoint.get_value("loss_sum", float) if has_first_rate else 0.0,
            strategy_state=checkpoint.get_bytes("strategy") if has_strategy else b"",
            turnout=TurnoutTotals.from_json(checkpoint.values.get("turnout")),
            device_samples=decode_samples(str(checkpoint.values.get("device_samples", ""))),
            placement=placement,
            placement_serial=placement.serial,
            base=checkpoint.get_array("base", np.float32, flat),
            buffers=checkpoint.get_array("buffers", np.float32),
            residual=checkpoint.get_array("residual", np.float32, flat),
            algorithm=checkpoint.get_algorithm_state(algorithm.cloud_state()),
            change=checkpoint.get_bytes("change"),
            sends_model=bool(checkpoint.values.get("sends_model")),
            edges=checkpoint.get_bytes("edges"),
            opening=checkpoint.get_bytes("answer"),
            last_result=None
            if is_first
            else RoundResult.from_json(checkpoint.get_value("last", dict)),
            round=checkpoint.round,
            missed_rounds=Counter(
                checkpoint.get_value("missed_rounds", dict) if has_absences else {}
            ),
            traffic=TierTraffic.from_list(checkpoint.get_int_list("traffic")),
            faults=FaultCounts.from_list(checkpoint.get_int_list("faults")),
            traffic_below={
                name: TierTraffic.from_list(counts)
                for name, counts in _read_counts_by_child(checkpoint, _TRAFFIC_BELOW).items()
            },
            faults_below={
                name: FaultCounts.from_list(counts)
                for name, counts in _read_counts_by_child(checkpoint, _FAULTS_BELOW).items()
            },
        )


def _read_counts_by_child(checkpoint: Checkpoint, prefix: str) -> dict[str, list[int]]:
    """Return the lists of counts whose keys are `prefix` and the name of a child, by that name."""
    return {
        key.removeprefix(prefix): checkpoint.get_int_list(key)
        for key in checkpoint.values
        if key.startswith(prefix)
    }
