"""How much memory a node needs for a model, for `hierfl doctor`, `plan` and `loadtest`.

docs/raspberry-pi.md describes the measurement.
"""

from __future__ import annotations

from hierfl.config import Role
from hierfl.learning.torch_settings import memory_with_torch
from hierfl.planning.plan import Plan

MB = 1 << 20

EDGE = 100 * MB
"""Bytes of an edge's process without its model; Linux, x86-64."""

LIBRARIES = 55 * MB
"""Bytes of Flower, gRPC and hierfl in the process of a device or cloud, beside PyTorch."""

FORKED = {"edge": 45 * MB, "device": 120 * MB}
"""Bytes of nodes of one `hierfl run`, which share memory with its cloud."""

CHILD = 55_000
"""Bytes of a parent for the connection of each child."""

MODELS = {"cloud": 3.1, "edge": 2.0, "device": 1.2}
"""How many vectors of the model's size each role has at the same time, whatever the algorithm."""

COPIES = 3
"""How often the algorithm's state and each message are in memory while they are sent or stored."""


def process_memory(role: Role, forked: bool = False) -> int:
    """Return the bytes of a node's process without its model and data, with the PyTorch of here.

    Args:
        role: the node's role.
        forked: whether it is one of the nodes that one `hierfl run` starts.
    """
    if forked and role in FORKED:
        return FORKED[role]
    return EDGE if role == "edge" else memory_with_torch() + LIBRARIES


def state_size(plan: Plan, role: Role) -> int:
    """Return the bytes of the algorithm's state at a node."""
    algorithm = plan.algorithm
    state = {
        "cloud": algorithm.cloud_state,
        "edge": algorithm.edge_state,
        "device": algorithm.device_state,
    }[role]()
    return sum(array.nbytes for array in state.values())


def model_memory(plan: Plan, role: Role, children: int = 1) -> int:
    """Return the bytes that a node needs for its model at the peak, besides its process and data.

    Args:
        plan: the plan of the configuration for the model.
        role: the node's role.
        children: the number of its devices or edges; 1 for a device.
    """
    algorithm, sizes = plan.algorithm, plan.sizes
    report = algorithm.report_size(children) + sizes.buffers
    if role == "cloud":
        messages = children * (report + sizes.downlink)
    else:
        messages = children * (sizes.ballot + algorithm.decision_size(children) + sizes.downlink)
    if role == "edge":
        messages += report
    model = 4 * algorithm.layout.d + sizes.buffers
    connections = 0 if role == "device" else children * CHILD
    return round(MODELS[role] * model + COPIES * (state_size(plan, role) + messages)) + connections
