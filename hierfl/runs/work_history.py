"""Remembers what each node has spent in the last rounds of a run, for the advice on batch sizes."""

from __future__ import annotations

from collections import defaultdict, deque
from functools import partial
from statistics import median

from hierfl.link import link_pb2 as pb
from hierfl.link.usage_ledger import MAX_SECONDS

KEPT_ROUNDS = 15


class WorkHistory:
    """The medians of each node's times, which ignore the warm-up and short disturbances.

    Attributes:
        sharing_devices: the devices that run in one process with others.
    """

    def __init__(self) -> None:
        self._seconds = defaultdict[tuple[str, str], deque[float]](
            partial(deque, maxlen=KEPT_ROUNDS)
        )
        self.sharing_devices = set[str]()

    def add_phase(self, entry: pb.NodeUsage, is_training: bool) -> None:
        """Add what a node has used in one phase of a round."""
        usage = entry.usage
        if usage.shares_process:
            self.sharing_devices.add(entry.name)
        # It comes with the reply that follows the steps, and so in either phase.
        if 0 < usage.step_s < MAX_SECONDS:
            self._seconds[entry.name, "step_s"].append(usage.step_s)
        if is_training:
            self._seconds[entry.name, "compute_s"].append(usage.compute_s)
            self._seconds[entry.name, "cpu_s"].append(usage.cpu_s)
            self._seconds[entry.name, "transfer_s"].append(entry.transfer_s)

    def has_node(self, node: str) -> bool:
        """Return whether a node has taken part in a round."""
        return (node, "compute_s") in self._seconds

    def find_usual_s(self, node: str, quantity: str) -> float:
        """Return a node's median seconds; 0 if the node has not reported them.

        Args:
            node: the node's name.
            quantity: `compute_s`, `cpu_s` or `transfer_s` of a round's training, as in nodes.csv;
                or `step_s`, a device's time for one step without its waits for a CPU.
        """
        return median(self._seconds.get((node, quantity)) or [0.0])
