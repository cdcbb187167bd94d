"""Collects the devices' metrics as a secure sum, in two exchanges after they have a base.

First each device sends a public key and the shapes of its arrays. The edge then names the devices
that have replied, and each sends its masked values. If a device is lost in between, the others
refuse a sum without that device, and the cluster has no result this time.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass, replace

from hierfl.config import Config
from hierfl.errors import PayloadError
from hierfl.link.base_grid import BaseGrid
from hierfl.membership.pacing import FinalBasePace
from hierfl.protocol.adaptation_sums import AdaptationSums
from hierfl.protocol.best_steps import decode_mean_step
from hierfl.protocol.evaluation_sums import EvaluationSums
from hierfl.protocol.messages import SumPart, SumRequest, from_record_dict, make_request_messages
from hierfl.rounds.evaluation_history import GroupEvaluation
from hierfl.secure import compute_min_ballots
from hierfl.secure.array_sums import (
    NamedArrays,
    add_masked_arrays,
    choose_summed_shapes,
    decode_shapes,
    encode_shapes,
)
from hierfl.units import join_names

log = logging.getLogger(__name__)

MAX_ATTEMPTS = 2
"""How often a sum is tried: a device that restarts during a sum has lost its key for the sum."""


@dataclass
class MaskedSumCollector:
    """Asks an edge's devices for secure sums; its methods block.

    Attributes:
        config: the resolved configuration, with `secure-sum`.
        edge: the edge's name.
        grid: the link to the devices.
    """

    config: Config
    edge: str
    grid: BaseGrid

    def sum_evaluations(self, round_: int, node_ids: Collection[int]) -> GroupEvaluation | None:
        """Return the evaluation of a round's base by devices that have it; None if too few do."""
        for _ in range(MAX_ATTEMPTS):
            try:
                attached = [*filter(self.grid.is_attached, node_ids)]
                arrays, names = self._sum_arrays(round_, SumRequest("evaluation"), attached)
                if not names:
                    return None
                return GroupEvaluation.from_secure_sum(EvaluationSums.from_arrays(arrays), names)
            except PayloadError as error:
                log.warning("round %d: the sum of the metrics has failed: %s", round_, error)
        return None

    def sum_adaptations(self, round_: int) -> AdaptationSums:
        """Return the comparison of the models after `adapt`; empty if too few devices have one."""
        try:
            attached = [*filter(self.grid.is_attached, self.grid.names)]
            arrays, names = self._sum_arrays(round_, SumRequest("adaptation"), attached)
            return AdaptationSums.from_arrays(arrays, len(names))
        except PayloadError as error:
            log.warning("the sum that compares the devices' models has failed: %s", error)
            return AdaptationSums()

    def average_best_steps(self, round_: int, node_ids: Collection[int]) -> list[float]:
        """Return the geometric mean of the devices' best steps, once for each; [] if too few.

        The result decides the model's bits, so a device that is away is asked as for a ballot.
        """
        for _ in range(MAX_ATTEMPTS):
            try:
                arrays, names = self._sum_arrays(round_, SumRequest("best step"), node_ids)
                return [decode_mean_step(arrays, len(names))] * len(names) if names else []
            except PayloadError as error:
                log.warning("the sum of the best steps has failed: %s", error)
        return []

    def _sum_arrays(
        self, round_: int, request: SumRequest, node_ids: Collection[int]
    ) -> tuple[NamedArrays, list[str]]:
        """Return a sum and the names of its devices; nothing if they would be too few.

        Raises:
            PayloadError: if a part is missing or malformed.
        """
        grid = self.grid
        replies = self._ask_devices(round_, request, node_ids)
        offers = {node_id: part for node_id, part in sorted(replies.items()) if part.key}
        if len(offers) < compute_min_ballots(self.config, self.edge):
            return {}, []
        offered = [decode_shapes(part.shapes) for part in offers.values()]
        shapes = choose_summed_shapes(offered)
        if left_out := sorted(
            {name for device_shapes in offered for name in device_shapes} - shapes.keys()
        ):
            log.info("too rare or too large for a secure sum: %.200r", join_names(left_out))
        request = replace(
            request,
            voters=[node_id - 1 for node_id in offers],
            keys=[part.key for part in offers.values()],
            shapes=encode_shapes(shapes),
        )
        parts = self._ask_devices(round_, request, offers)
        if lacking := [
            grid.names[node_id] for node_id in offers if not parts.get(node_id, SumPart()).masked
        ]:
            raise PayloadError(f"{join_names(lacking)} sent no part")
        arrays = add_masked_arrays([part.masked for part in parts.values()], shapes)
        return arrays, [grid.names[node_id] for node_id in offers]

    def _ask_devices(
        self, round_: int, request: SumRequest, node_ids: Collection[int]
    ) -> dict[int, SumPart]:
        """Return the replies by node id; beyond the quorum, connected devices get the timeout."""
        messages = make_request_messages(dict.fromkeys(node_ids, request), round_)
        timeout = self.config.quorum.step_timeout
        with self.grid.stream(messages, timeout=timeout, pace=FinalBasePace()) as replies:
            return {
                reply.metadata.src_node_id: from_record_dict(SumPart, reply.content)
                for reply in replies
                if not reply.has_error()
            }
