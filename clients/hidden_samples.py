"""How a device with its own data weights its ballots in secure sums, without telling its samples.

A sum of the counts over each round's devices would reveal the count of a device that comes or goes.
So the only sum is that of the enrolment, which `Facts.even_examples` divides evenly among its
devices. A device reports its even part as its number of samples. Parents add up these numbers as
usual, and get the true totals if all devices are present. Only in its own weight does a device use
its true count.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from hierfl.config import Config
from hierfl.link import link_pb2 as pb


@dataclass(frozen=True)
class HiddenSamples:
    """A device's number of samples, which its edge must not learn.

    Attributes:
        config: the federation's resolved configuration.
        name: the device's name.
        examples: the device's true number of samples.
        even_examples: see `Facts.even_examples`; if it is empty, all devices count as one sample.
    """

    config: Config
    name: str
    examples: int
    even_examples: Mapping[str, int]

    def compute_reported_examples(self) -> int:
        """Return the device's even part; without one, the mean of its cluster or of all devices."""
        if self.name in self.even_examples:
            return self.even_examples[self.name]
        own_edge = self.config.tree.parent_of(self.name)
        parts = self._select_parts(own_edge) or self.even_examples
        return max(1, sum(parts.values()) // max(1, len(parts)))

    def compute_ballot_weight(self, request: pb.StepRequest) -> float:
        """Return the device's `Step.weight`, given the first request of a round."""
        examples = self.examples
        # No total has these samples, so their weight would add to the length of the step.
        if self.name not in self.even_examples:
            examples = self.compute_reported_examples()
        limits = (request.most_examples, self.config.data.max_examples)
        weight = request.devices * min([examples, *filter(None, limits)]) / request.examples
        # The edge divides by the number of ballots, since it does not know their weights. A device
        # that counts for more than all of them would make local steps overshoot.
        return min(weight, math.ceil(self.config.algorithm.participation * request.devices - 1e-9))

    def compute_buffer_weight(self, edge: str, voters: Collection[str]) -> float:
        """Return the weight of the device's buffers in a sum over `voters` at an edge.

        The edge gets the sum of these weights, which it may know only for the enrolment's devices.
        """
        parts = self._select_parts(edge)
        if parts.keys() != {*voters}:
            return 1.0
        return len(parts) * self.examples / sum(parts.values())

    def _select_parts(self, edge: str) -> dict[str, int]:
        devices = self.config.tree.clusters[edge]
        return {name: self.even_examples[name] for name in devices if name in self.even_examples}
