"""Masks a device's metrics, so that its edge can read only their sum over three or more devices.

`hierfl.edge.masked_sums` has the edge's side. A device draws new keys for each sum. Two sums of the
same metrics over different devices would reveal the metrics of a single device, so a device takes
part with only one set of other devices, also after a restart.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Protocol

from hierfl.algorithms.base import Step
from hierfl.clients.replica import BaseReplica
from hierfl.clients.round_keys import MaskingKeys
from hierfl.clients.sum_history import MaskedSumHistory
from hierfl.config import Config
from hierfl.errors import PayloadError
from hierfl.protocol.messages import SUM_TOPICS, SumPart, SumRequest
from hierfl.secure import compute_min_ballots
from hierfl.secure.array_sums import (
    NamedArrays,
    decode_shapes,
    describe_shapes,
    encode_shapes,
    mask_arrays,
)
from hierfl.secure.keys import bitmap_to_positions, join_with_lengths, positions_to_bitmap
from hierfl.tls.signing import NodeSigner

log = logging.getLogger(__name__)


class SummedDevice(Protocol):
    """What a `MaskedSumResponder` reads of its device; see `TrainingDevice`."""

    config: Config
    start: Step
    run_id: str
    replica: BaseReplica

    @property
    def edge(self) -> str:
        """The name of the device's present edge."""

    @property
    def notes_path(self) -> Path | None:
        """The file for recovery data beside the checkpoints; None without checkpoints."""

    def collect_summed_arrays(self, topic: str) -> NamedArrays:
        """Return what the device adds to a secure sum; it may be nothing."""


class MaskedSumResponder:
    """Answers the `SumRequest`s of a device's edges.

    Attributes:
        signer: signs the device's keys, and verifies the other devices' keys; None: no key is
            signed.
    """

    def __init__(self, device: SummedDevice) -> None:
        self.signer: NodeSigner | None = None
        self._device = device
        self._keys: MaskingKeys | None = None
        self._histories: dict[str, MaskedSumHistory] = {}  # by edge

    def answer(self, round_: int, request: SumRequest) -> SumPart:
        """Return a new key, or the masked values; an empty reply if the device takes no part.

        Raises:
            PayloadError: if the request is malformed, or a key does not belong to its device.
        """
        device = self._device
        if request.topic not in SUM_TOPICS or not device.config.is_masked:
            raise PayloadError("a request for an unknown sum")
        arrays = device.collect_summed_arrays(request.topic) if round_ == device.start.round else {}
        if not arrays:
            return SumPart()
        if request.voters:
            return SumPart(masked=self._mask_arrays(request, arrays))
        self._keys = MaskingKeys.from_config(
            device.config, device.start.node, device.edge, device.run_id, round_, self.signer
        )
        shapes = encode_shapes(describe_shapes(arrays))
        return SumPart(self._keys.encode_signed_key(), shapes)

    def _mask_arrays(self, request: SumRequest, arrays: NamedArrays) -> bytes:
        device = self._device
        keys = self._keys
        self._keys = None  # so that a mask covers only one message
        if keys is None or (keys.edge, keys.round) != (device.edge, device.start.round):
            return b""
        if max(request.voters) >= len(keys.cluster):
            raise PayloadError("a request for a sum with unknown devices")
        voters = positions_to_bitmap([*{*request.voters}])
        if (count := len(bitmap_to_positions(voters))) < compute_min_ballots(
            device.config, keys.edge
        ):
            raise PayloadError(f"a request for the sum of {count} devices")
        keys.set_encoded_peer_keys(voters, request.keys)
        if not keys.has_keys_for(voters):
            return b""
        if keys.edge not in self._histories:
            self._histories[keys.edge] = MaskedSumHistory.open(
                device.notes_path, f"{keys.edge}.sums"
            )
        history = self._histories[keys.edge]
        at = (keys.round, SUM_TOPICS.index(request.topic))
        if history.find_revealed_votes(at, voters):
            log.warning("round %d: no second sum of metrics is made with other devices", keys.round)
            return b""
        history.record_sum(at, voters)
        subject = join_with_lengths(request.topic, request.shapes, device.replica.hash)
        added, subtracted = keys.derive_mask_keys(voters, 0, subject)
        return mask_arrays(arrays, decode_shapes(request.shapes), added, subtracted)
