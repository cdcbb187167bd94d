"""Algorithms as users write them, for `algorithm.name`."""

from __future__ import annotations

import numpy as np

import hierfl
from hierfl.algorithms.hier_fedavg import HierFedAvg
from hierfl.algorithms.hier_signsgd import HierSignSGD


class FedProx(HierFedAvg):
    option_defaults = {"mu": 0.01}  # noqa: RUF012

    def adjust_gradient(self, state, gradient, weights, start, at):
        return gradient + self.options["mu"] * (weights - start)


class Reticent(FedProx):
    """Only the first `voters` devices of a cluster vote."""

    option_defaults = {"voters": 1}  # noqa: RUF012

    def ballot(self, state, gradient, at):
        ballot = super().ballot(state, gradient, at)
        if at.device >= self.options["voters"]:
            raise hierfl.Abstention
        return ballot


class Measuring(HierSignSGD):
    def measure_device(self, state, at):
        return {"position": at.device, "broken": np.float32("nan")}

    def measure_edge(self, state, at):
        return {"is_east": float(at.node == "east"), "step": at.step}

    def measure_cloud(self, state, change, at):
        return {"largest": abs(change).max()}


class Wordy(HierSignSGD):
    def measure_edge(self, state, at):
        return {"mood": "fine"}
