"""Prints the problems of a Flower app's run, between the ServerApp's own lines."""

from __future__ import annotations

import logging
import os
import sys

from hierfl.cloud.views.base import (
    EdgeProgress,
    Event,
    Problem,
    RoundEvaluated,
    RunFinished,
    View,
    Waiting,
)
from hierfl.config import CLOUD
from hierfl.deploy.flower_app.votes import NO_VOTES_WARNING
from hierfl.telemetry.progress import DeviceStates, VotesCounted

log = logging.getLogger(__name__)


def is_stderr_same_as_stdout() -> bool:
    """Return whether standard output and standard error are the same terminal, pipe or file."""
    try:
        return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except (OSError, ValueError):  # a stream without a descriptor
        return False


def print_and_log(line: str) -> None:
    """Print a line, which the launcher shows, and log it if the log is elsewhere."""
    print(line, flush=True)
    if not is_stderr_same_as_stdout():
        log.info("%s", line)


class NodeProblemPrinter(View):
    """A view that prints which nodes are missing and which devices have problems.

    Args:
        expects_votes: whether a first round without any vote is a problem.
    """

    def __init__(self, expects_votes: bool = False) -> None:
        self._expects_votes = expects_votes
        self._printed_problems: dict[str, set[tuple[str, str]]] = {}

    def handle(self, event: Event) -> None:
        """Print why the cloud waits, which optional part failed, and each new device problem."""
        match event:
            case Waiting(line) | Problem(line):
                print_and_log(line)
            case RoundEvaluated(metrics) if metrics.round == 1 and not metrics.optimizer_votes:
                if self._expects_votes and metrics.quorum:  # else all nodes have failed
                    print_and_log("warning: no optimizer has voted in round 1")
            case RunFinished(summary) if self._expects_votes and not summary.optimizer_votes:
                print_and_log(NO_VOTES_WARNING)
            case EdgeProgress(parent, VotesCounted(warnings=lines)):
                # The cloud has logged those of its own votes already.
                for line in lines:
                    if parent != CLOUD:
                        print_and_log(f"warning: {parent}: {line}")
                    elif not is_stderr_same_as_stdout():
                        print(f"warning: {line}", flush=True)
            case EdgeProgress(edge, DeviceStates(states)):
                troubles = {(name, why or state) for name, state, _, why in states}
                for name, why in sorted(troubles - self._printed_problems.get(edge, set())):
                    print_and_log(f"{edge}: {name}: {why}")
                self._printed_problems[edge] = troubles
