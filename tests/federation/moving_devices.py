"""Runs in memory on a tree with several edges, between which devices can move."""

from __future__ import annotations

from hierfl.cloud.views.base import View
from hierfl.config import load_config
from hierfl.deploy.launcher import in_process
from hierfl.planning.plan import resolve_config

EDGES = (
    "edges=[{name: east, devices: [a, b]}, {name: west, devices: [c]}, {name: up, devices: [d]}]"
)
COMMUTERS = "mobility=tests.truth.commuters:choose_edge"


def configure(*sets):
    plain = [
        "data.dataset=tests.support.samples.tiny:load",
        "model=linear",
        "runtime=memory",
        EDGES,
    ]
    short = ["algorithm.rounds=6", "algorithm.edge_steps=2"]
    return resolve_config(load_config(None, [*plain, *short, *sets]))


def run(out, *sets):
    out.mkdir()
    in_process.run_in_memory(configure(*sets), out, View())
    return out
