"""How much memory a node needs for a model, for `hierfl doctor`, `plan` and `loadtest`.

benchmarks/resources/README.md describes the measurement.
"""

from __future__ import annotations

import sys

from hierfl.algorithms.ef_lion import EFLion
from hierfl.config import Role
from hierfl.learning.runtime.torch_settings import measure_torch_baseline_bytes
from hierfl.planning.plan import RunPlan

BYTES_PER_MIB = 1 << 20

EDGE_PROCESS_BYTES = 100 * BYTES_PER_MIB
"""Bytes of an edge's process without its model; Linux, x86-64."""

LIBRARY_MEMORY_BYTES = 55 * BYTES_PER_MIB
"""Bytes of Flower, gRPC and hierfl in the process of a device or cloud, beside PyTorch."""

FORKED_PROCESS_BYTES = {"edge": 45 * BYTES_PER_MIB, "device": 120 * BYTES_PER_MIB}
"""Bytes of nodes of one `hierfl run`, which share memory with its cloud."""

CHILD_CONNECTION_BYTES = 55_000
"""Bytes of a parent for the connection of each child."""

MODEL_COPIES_BY_ROLE = {"cloud": 3.1, "edge": 3.3, "device": 1.9}
"""The number of model-sized vectors that each role holds at once, with any algorithm."""

STATE_AND_MESSAGE_COPIES = 3
"""The number of copies of the algorithm's state and of each message while sending or storing."""

SLICED_STATE_COPIES = 1.2
"""The number of copies of the state at edges and clouds of `ef-muon` and `ef-lion`, in slices."""


def estimate_process_memory(role: Role, forked: bool = False) -> int:
    """Return the bytes of a node's process without model and data, with the installed PyTorch.

    Args:
        role: the node's role.
        forked: whether `hierfl run` starts the node. On Linux, the node is then forked, and shares
            memory with the cloud.
    """
    if forked and sys.platform == "linux" and role in FORKED_PROCESS_BYTES:
        return FORKED_PROCESS_BYTES[role]
    return (
        EDGE_PROCESS_BYTES
        if role == "edge"
        else measure_torch_baseline_bytes() + LIBRARY_MEMORY_BYTES
    )


def measure_state_bytes(plan: RunPlan, role: Role) -> int:
    """Return the bytes of the algorithm's state at a node."""
    algorithm = plan.algorithm
    state = {
        "cloud": algorithm.cloud_state,
        "edge": algorithm.edge_state,
        "device": algorithm.device_state,
    }[role]()
    return sum(array.nbytes for array in state.values())


def estimate_model_memory(plan: RunPlan, role: Role, children: int = 1) -> int:
    """Return the bytes that a node needs for its model at the peak, besides its process and data.

    Args:
        plan: the plan of the configuration for the model.
        role: the node's role.
        children: the number of the node's devices or edges; 1 for a device.
    """
    algorithm = plan.algorithm
    sizes = plan.sizes
    report = algorithm.report_size(children) + sizes.buffers
    if role == "cloud":
        messages = children * (report + sizes.downlink)
    else:
        messages = children * (sizes.ballot + algorithm.decision_size(children) + sizes.downlink)
    if role == "edge":
        messages += report
    model = 4 * algorithm.layout.d + sizes.buffers
    connections = 0 if role == "device" else children * CHILD_CONNECTION_BYTES
    state = measure_state_bytes(plan, role)
    is_sliced = isinstance(algorithm, EFLion) and not algorithm.settings.summed and role != "device"
    state_copies = SLICED_STATE_COPIES if is_sliced else STATE_AND_MESSAGE_COPIES
    held = round(MODEL_COPIES_BY_ROLE[role] * model + state_copies * state)
    # An edge reads its model back to save it, after the run's last messages.
    checkpoint = model if role == "edge" else 0
    return held + max(STATE_AND_MESSAGE_COPIES * messages, checkpoint) + connections
