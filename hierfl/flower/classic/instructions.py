"""Turns the instructions that an unchanged server writes to each client into messages."""

from __future__ import annotations

from collections import deque

from flwr.app import Message, RecordDict

from hierfl.flower.classic import classic_pb2 as pb
from hierfl.flower.classic import records
from hierfl.flower.compression.arrays import list_arrays
from hierfl.link import frames

MAX_RECENT_INSTRUCTIONS = 2


class InstructionReader:
    """Parses instructions so that equal arrays are in memory once, and numbers the rounds.

    The protocol has no numbers for rounds. A training begins a round if it follows an evaluation,
    if its client has trained in this round, or if it replaces the round's only model while no
    client is at work.
    """

    def __init__(self) -> None:
        self._last: tuple[bytes, str, RecordDict] | None = None
        self._recent_models: deque[list[bytes]] = deque(maxlen=MAX_RECENT_INSTRUCTIONS)
        self._round = 0
        self._trained_nodes: set[int] = set()
        self._trained_models: set[int] = set()  # their hashes

    def read(self, data: bytes, node_id: int, *, is_idle: bool) -> Message | pb.Instruction.Leave:
        """Return the message to a client, or the request that it leave.

        Args:
            data: the instruction.
            node_id: its client.
            is_idle: whether all earlier instructions have their results.

        Raises:
            LinkError, PayloadError: if the instruction is malformed.
        """
        if self._last is None or data != self._last[0]:
            instruction = frames.parse_protobuf(pb.Instruction, data, "an instruction")
            if instruction.HasField("leave"):
                return instruction.leave
            self._last = data, *records.read_instruction(instruction)
            self._share_arrays(self._last[2])
        _, kind, content = self._last
        if kind == "train":
            self._count_training(content, node_id, is_idle)
        elif kind == "evaluate":
            self._trained_nodes.clear()
        return Message(content, node_id, kind, group_id=str(self._round or 1))

    def _share_arrays(self, content: RecordDict) -> None:
        arrays = list_arrays(content).values()
        for recent in self._recent_models:
            for array, data in zip(arrays, recent, strict=False):
                if array.data == data:
                    array.data = data
        if arrays:
            self._recent_models.append([array.data for array in arrays])

    def _count_training(self, content: RecordDict, node_id: int, is_idle: bool) -> None:
        model = hash(tuple(array.data for array in list_arrays(content).values()))
        is_replaced = len(self._trained_models) == 1 and model not in self._trained_models
        if not self._trained_nodes or node_id in self._trained_nodes or (is_idle and is_replaced):
            self._round += 1
            self._trained_nodes.clear()
            self._trained_models.clear()
        self._trained_nodes.add(node_id)
        self._trained_models.add(model)
