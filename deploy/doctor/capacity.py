"""Checks that a machine, such as a small Raspberry Pi, can carry all of its nodes together."""

from __future__ import annotations

from collections.abc import Mapping

from hierfl.config import Role
from hierfl.deploy.doctor.finding import DoctorFinding, make_ok, make_warning
from hierfl.units import format_bytes, join_names

PRIVATE_BYTES = {"cloud": 210_000_000, "edge": 75_000_000, "device": 215_000_000}
"""The peak of a node with a small model that no other node shares; see docs/raspberry-pi.md."""

RESERVE_BYTES = 200_000_000
"""An allowance for the system, and for the code of libraries, which all nodes share."""


def check_capacity(processes: Mapping[str, Role], total: int) -> DoctorFinding:
    """Compare the minimum memory that some nodes need with a machine's total memory.

    The available memory would count twice those nodes that are running already.

    Args:
        processes: the name and the role of each process.
        total: the machine's memory in bytes.
    """
    needed = RESERVE_BYTES + sum(PRIVATE_BYTES[role] for role in processes.values())
    subject = "size of this machine"
    names = join_names([*processes])
    text = f"{format_bytes(total)}; with {names} it needs at least {format_bytes(needed)}"
    if total >= needed:
        return make_ok(subject, text)
    remedy = "Move a node to a machine with more memory: see `hierfl docs raspberry-pi`."
    return make_warning(subject, f"{text}.", remedy)
