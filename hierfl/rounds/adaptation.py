"""Asks a parent's children how far their devices are with adapting the run's model.

The cloud repeats one request, which edges and regions pass on. Devices answer at once and work in
between. So no node waits long or has to store anything, and one that is started again just answers
the next request.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from flwr.app import Message

from hierfl.config import Config
from hierfl.errors import PayloadError
from hierfl.link.base_grid import BaseGrid, PendingReplies
from hierfl.protocol.adaptation_sums import AdaptationSums, merge_adaptation_sums
from hierfl.protocol.messages import (
    AdaptRequest,
    AdaptStatus,
    from_record_dict,
    make_request_messages,
)

log = logging.getLogger(__name__)


class AdaptationPoller:
    """Keeps one request open at each child, and adds up their latest replies.

    Args:
        config: the configuration.
        grid: the link to the children.
        sum_masked: at an edge with `secure-sum`, returns the devices' sums for the final base's
            round. This function is called when no device is at work any longer; nothing else here
            waits.
    """

    def __init__(
        self,
        config: Config,
        grid: BaseGrid,
        sum_masked: Callable[[int], AdaptationSums] | None = None,
    ) -> None:
        self._sum_masked = sum_masked
        self._grid = grid
        self._tree = config.tree
        self._is_simulated = config.is_simulated
        self._open: dict[int, PendingReplies] = {}
        self._latest: dict[int, tuple[AdaptStatus, AdaptationSums]] = {}
        self._round = 0

    def poll(self, round_: int, request: AdaptRequest) -> AdaptStatus:
        """Ask the children that are still at work, and return the status of all devices below.

        Args:
            round_: the round of the final base.
            request: the request for the children.
        """
        grid = self._grid
        if round_ != self._round:  # a finished run was extended
            self._round = round_
            self._latest.clear()
        working = finished = 0
        progress = 0.0
        sums = {}
        for node_id, name in grid.names.items():
            # An edge that is stuck in a round without enough devices would never reply.
            member = grid.roster[name].member
            is_stuck = member.stalled_since is not None and round_ not in member.bases
            is_present = grid.is_attached(node_id) and not (is_stuck and grid.roster[name].is_busy)
            if is_present:
                self._ask_child(node_id, request)
            if node_id in self._latest:
                status, sums[name] = self._latest[node_id]
            else:
                status = AdaptStatus(working=self._count_devices(name))
            finished += status.finished
            if is_present:
                working += status.working
                progress += status.progress
        is_ready = finished and not working
        total = (
            self._sum_masked(round_)
            if self._sum_masked and is_ready
            else merge_adaptation_sums(sums)
        )
        return total.add_to_status(AdaptStatus(working, finished, progress))

    def _count_devices(self, child: str) -> int:
        if child not in self._tree.children:
            return 1
        return sum(map(self._count_devices, self._tree.children[child]))

    def _ask_child(self, node_id: int, request: AdaptRequest) -> None:
        self._collect_reply(node_id)
        is_done = node_id in self._latest and not self._latest[node_id][0].working
        if not (is_done or node_id in self._open):
            messages = make_request_messages({node_id: request}, self._round)
            self._open[node_id] = self._grid.stream(messages)
            self._collect_reply(node_id)

    def _collect_reply(self, node_id: int) -> None:
        if (pending := self._open.get(node_id)) is None:
            return
        # A simulated clock advances only while the parent waits.
        for reply in pending.collect(wait=self._is_simulated):
            self._latest[node_id] = self._parse_reply(self._grid.names[node_id], reply)
        if pending.is_over:
            del self._open[node_id]

    @staticmethod
    def _parse_reply(child: str, reply: Message) -> tuple[AdaptStatus, AdaptationSums]:
        """Return a child's status; an empty one if the child is absent or has failed."""
        if not reply.has_error():
            try:
                status = from_record_dict(AdaptStatus, reply.content)
                return status, AdaptationSums.from_status(status)
            except PayloadError as error:
                log.warning("%s is left out of the comparison of models: it sent %s", child, error)
        return AdaptStatus(), AdaptationSums()
