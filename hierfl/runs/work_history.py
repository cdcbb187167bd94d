"""Remembers what each node has spent in the rounds of a run, for the advice on slow devices."""

from __future__ import annotations

from collections import defaultdict

from hierfl.link import link_pb2 as pb
from hierfl.link.usage_ledger import MAX_SECONDS

MAX_KEPT_ROUNDS = 32
"""Of a longer run, every second round is kept, then every fourth, and so on."""

RoundSeconds = dict[tuple[str, str], float]
"""The seconds of one round by node and quantity.

The quantities are `compute_s`, `cpu_s` and `transfer_s` of the round's training, as in nodes.csv,
and `step_s`, which is a device's time for one step without its waits for a CPU.
"""


class WorkHistory:
    """Each node's times in rounds that are spread evenly over the run.

    Attributes:
        first_round: the first round that was measured; above 1 in a resumed run, 0 before any.
        sharing_devices: the devices that run in one process with others.
    """

    def __init__(self) -> None:
        self._rounds = defaultdict[int, RoundSeconds](dict)
        self._stride = 1
        self.first_round = 0
        self.sharing_devices = set[str]()

    def add_phase(self, round_: int, entry: pb.NodeUsage, is_training: bool) -> None:
        """Add what a node has used in one phase of a round."""
        usage = entry.usage
        if usage.shares_process:
            self.sharing_devices.add(entry.name)
        self.first_round = self.first_round or round_
        if round_ % self._stride:
            return
        # It comes with the reply that follows the steps, and so in either phase.
        if 0 < usage.step_s < MAX_SECONDS:
            self._rounds[round_][entry.name, "step_s"] = usage.step_s
        if is_training:
            seconds = self._rounds[round_]
            seconds[entry.name, "compute_s"] = usage.compute_s
            seconds[entry.name, "cpu_s"] = usage.cpu_s
            seconds[entry.name, "transfer_s"] = entry.transfer_s
        if len(self._rounds) > MAX_KEPT_ROUNDS:
            self._stride *= 2
            for dropped in [kept for kept in self._rounds if kept % self._stride]:
                del self._rounds[dropped]

    def list_rounds(self) -> list[RoundSeconds]:
        """Return the times of the rounds that were kept, in order."""
        return [*self._rounds.values()]
