"""The server's end of the compression of `Compressed`, with the steps of `bounded_steps`."""

from __future__ import annotations

from flwr.app import ConfigRecord, Message, RecordDict

from hierfl.flower.compression import payloads
from hierfl.flower.compression.arrays import list_arrays, read_floats
from hierfl.flower.compression.bounded_steps import BoundedReplyHistory, BoundedRequestHistory
from hierfl.flower.compression.flat.compressor import CompressedRequest
from hierfl.flower.compression.server_end import ServerEnd
from hierfl.flower.compression.steps import is_small


class BoundedServerEnd(ServerEnd):
    """A `ServerEnd` that bounds each value's error, and asks its nodes to do the same."""

    request_history_class = BoundedRequestHistory
    reply_history_class = BoundedReplyHistory

    def _make_request_record(self, content: RecordDict) -> ConfigRecord:
        record = super()._make_request_record(content)
        record[payloads.BOUNDED_KEY] = True
        # Without a limit, a node of 0.7.0 would round coarsely. With 0, it replies exactly.
        limits = {
            payloads.hash_place(place, values.shape): 0.0
            for place, array in list_arrays(content).items()
            if (values := read_floats(array)) is not None and not is_small(values)
        }
        if packed := payloads.pack_step_limits(limits | self.rounds.max_steps):
            record[payloads.STEP_LIMITS_KEY] = packed
        return record

    def _encode_flat(self, messages: list[Message]) -> list[CompressedRequest]:
        """Leave the messages as they are, since the flat format has no bound."""
        return []

    def _note_earlier_release(self, node: int) -> None:
        super()._note_earlier_release(node)
        self._warn_of_release(node, "has hierfl 0.7.0 or earlier, which does not check the bound")
