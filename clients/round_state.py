"""How far a device has come within a round."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass
class DeviceRoundState:
    """A device's progress within the current round.

    Attributes:
        rests: whether the device is not sampled for the round.
        applied: the number of the round's decisions that the device has applied.
        voted: the last step in which the device has voted; 0: none.
        weighted: whether the device knows its weight in the cluster, from the round's first
            request.
        contribution: the device's contribution to the round's opening; None before it is computed.
        evaluated: the device's evaluation of the base; None before it is computed.
        answered_steps: if `are_steps_named`, the steps in which the device has voted or abstained.
        first_step: if late ballots count, the last ballot's `Step.first_step`; 0: there is none.
        best_step: the size of the best step from the base; None before it is measured.
    """

    rests: bool = False
    applied: int = 0
    voted: int = 0
    weighted: bool = False
    contribution: bytes | None = None
    evaluated: bytes | None = None
    answered_steps: list[int] = field(default_factory=list)
    first_step: int = 0
    best_step: float | None = None
