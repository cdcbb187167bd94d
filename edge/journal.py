"""The decisions of one round at an edge, from which the step requests to its devices are built."""

from __future__ import annotations

from collections.abc import Sequence

from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.steps import EncodedStepRequest
from hierfl.protocol.messages import Redo


class DecisionJournal:
    """Records an edge's decisions (vote results) in a round, and builds its devices' requests.

    Each request carries the decisions that the device has not applied yet.

    Args:
        round_: the round's number.
        electorate: the devices' total weight in samples, the number of devices, and the largest
            weight of a device; the last value is 0 if no weight is capped.
        answer: the edge's answer to the gradients that devices may send before the first step.

    Attributes:
        round: the round's number.
        electorate: see `set_electorate`.
        opening_answer: the argument `answer`.
        step: the open step, from 1.
        decisions: the decisions of the closed steps.
        answered_steps: by name, each device's `StepRequest.answered_steps`; empty unless
            `are_steps_named`. A restarted device computes the ballots of these steps again.
    """

    def __init__(self, round_: int, electorate: tuple[int, int, int], answer: bytes) -> None:
        self.round = round_
        self.step = 1
        self.decisions: list[bytes] = []
        self.answered_steps: dict[str, list[int]] = {}
        self.electorate = electorate
        self.opening_answer = answer
        self._voters = b""
        self._keys: Sequence[pb.SignedKey] = ()
        self._requests: dict[tuple[int, bool], EncodedStepRequest] = {}

    def close_step(self, decision: bytes) -> None:
        """Record the result of the current step's vote, and begin the next step."""
        self.decisions.append(decision)
        self.step += 1
        self._requests.clear()

    def set_electorate(self, electorate: tuple[int, int, int]) -> None:
        """Update the devices' total weight, number and largest weight after a device has joined."""
        self.electorate = electorate
        self._requests.clear()

    def set_voters(self, voters: bytes, keys: Sequence[pb.SignedKey]) -> None:
        """Set the devices in a secure aggregation, and their public keys, for later requests."""
        self._voters = voters
        self._keys = keys
        self._requests.clear()

    def get_request(self, after: int, is_first: bool, device: str = "") -> EncodedStepRequest:
        """Return a device's request to vote in this step; equal requests are serialized once.

        Args:
            after: the number of decisions that the device has applied.
            is_first: whether this is the device's first request in the round, which also carries
                the electorate, the opening's answer and the masking keys.
            device: the device's name; a first request also carries its `answered_steps`.
        """
        if is_first and device in self.answered_steps:
            return self._build_request(after, is_first, self.answered_steps[device])
        if (after, is_first) not in self._requests:
            self._requests[after, is_first] = self._build_request(after, is_first)
        return self._requests[after, is_first]

    def make_redo(self) -> Redo:
        """Return the message with which a device repeats the whole round."""
        examples, devices, max_examples = self.electorate
        # Devices never apply the last decision of a round: the next base includes its effect.
        return Redo(examples, devices, self.decisions[:-1], self.opening_answer, max_examples)

    def _build_request(
        self, after: int, is_first: bool, answered_steps: Sequence[int] = ()
    ) -> EncodedStepRequest:
        decisions = self.decisions[after:]
        request = pb.StepRequest(
            round=self.round, step=self.step, after=after, decisions=decisions, voters=self._voters
        )
        if is_first:
            request.keys.extend(self._keys)
            request.examples, request.devices, request.most_examples = self.electorate
            request.opening = self.opening_answer
            request.answered_steps.extend(answered_steps)
        payload = sum(map(len, decisions)) + len(request.opening)
        return EncodedStepRequest(self.round, self.step, frames.encode_step_frame(request), payload)
