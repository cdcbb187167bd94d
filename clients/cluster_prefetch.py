"""Makes a step's minibatches for all devices of a cluster in a row, for a run in one process.

A gradient pushes Python's code and data out of the CPU's cache. Drawing minibatches one after the
other is therefore several times as fast as drawing each between two gradients. The minibatches are
the same.
"""

from __future__ import annotations

from hierfl.clients.device import TrainingDevice
from hierfl.link import link_pb2 as pb
from hierfl.link.responder import VoteHandler

MAX_PREFETCHED_VALUES = 1 << 16
"""A minibatch with more input values is not worth keeping in memory for each device."""


class ClusterPrefetcher:
    """Makes all devices' minibatches when the first device of a cluster is asked for its vote."""

    def __init__(self) -> None:
        self._devices: list[TrainingDevice] = []
        self._prefetched_step = (0, 0)

    def add_device(self, device: TrainingDevice, vote: VoteHandler) -> VoteHandler:
        """Add a device; return the handler that replaces its handler `vote`."""
        self._devices.append(device)

        def prefetch_and_vote(request: pb.StepRequest) -> pb.Ballot | pb.OutOfSync:
            self._prefetch_minibatches(request.round, request.step)
            return vote(request)

        return prefetch_and_vote

    def _prefetch_minibatches(self, round_: int, step: int) -> None:
        if self._prefetched_step == (round_, step):
            return
        self._prefetched_step = (round_, step)
        for device in self._devices:
            state = device.round_state
            if not state.rests and (device.start.round, state.voted) == (round_, step - 1):
                device.prefetch_minibatch()
