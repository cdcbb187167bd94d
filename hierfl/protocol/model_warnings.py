"""The findings about a user's model that devices send up the tree with their reply to a base.

Only the cloud refuses a run for a finding, since a run may go on without a device that fails.
"""

from __future__ import annotations

from collections.abc import Iterable

from hierfl.errors import ConfigError, sanitize_peer_message
from hierfl.protocol.messages import BaseAck

MAX_MODEL_WARNINGS = 10

OWN_LOOP_HINT = "`hierfl flower run --vote` keeps your own loop"

PRIVATE_MODEL_WARNING = (
    "your code has state that nodes do not share, and that differential privacy does not cover; "
    f"the devices' logs name it. {OWN_LOOP_HINT}"
)

REFUSAL_PREFIX = "refused: "
"""Begins a finding that makes the result wrong for certain; any other finding is a warning."""

PRIVATE_MODEL_REFUSAL = (
    f"{REFUSAL_PREFIX}your code has state that is not trained or not saved; the devices' logs name "
    f"it, and the remedy. {OWN_LOOP_HINT}"
)


def is_refusal(line: str) -> bool:
    """Return whether a finding ends the run."""
    return line.startswith(REFUSAL_PREFIX)


def refuse_wrong_model(findings: Iterable[str]) -> None:
    """Raise ConfigError for the first finding that makes the result wrong for certain."""
    for line in filter(is_refusal, findings):
        problem, _, remedy = line.removeprefix(REFUSAL_PREFIX).partition(": ")
        raise ConfigError("model", problem, remedy[:1].upper() + remedy[1:] or None)


def hide_model_findings(findings: list[str]) -> list[str]:
    """Return findings without their names, which can depend on a device's samples."""
    if any(map(is_refusal, findings)):
        return [PRIVATE_MODEL_REFUSAL]
    if findings:
        return [PRIVATE_MODEL_WARNING]
    return []


def merge_model_warnings(acks: Iterable[BaseAck]) -> list[str]:
    """Return the children's different findings, refusals first, which are safe to print."""
    lines = dict.fromkeys(line for ack in acks for line in _select_findings(ack.warnings))
    return [*map(sanitize_peer_message, _select_findings(lines))]


def _select_findings(lines: Iterable[str]) -> list[str]:
    return sorted(lines, key=is_refusal, reverse=True)[:MAX_MODEL_WARNINGS]
