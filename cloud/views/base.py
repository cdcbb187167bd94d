"""The events of a run, and the interface of views and callbacks that receive them.

A `View` of your own receives each event:

    class Printer(View):
        def handle(self, event: Event) -> None:
            match event:
                case RoundEvaluated(metrics):
                    print(metrics.round, metrics.figures)
                case RunFinished(summary):
                    print(summary.model_sha256)
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, override

from hierfl.records.metrics import RoundMetrics
from hierfl.records.summary import Summary
from hierfl.telemetry.progress import NodeProgress

if TYPE_CHECKING:
    from hierfl.planning.forecast import TrafficForecast  # costs an import of Flower
from hierfl.redaction import hide_address

log = logging.getLogger(__name__)

MAX_FAILURE_MESSAGE_CHARS = 400
"""Longer messages about failures are truncated."""


@dataclass(frozen=True)
class Listening:
    """The cloud waits for its edges. This event does not occur with `runtime: memory`.

    Attributes:
        address: the cloud's address, host:port.
    """

    address: str


@dataclass(frozen=True)
class EdgePresence:
    """An edge has connected or disconnected. This event does not occur with `runtime: memory`.

    Attributes:
        edge: the edge's name.
        attached: whether the edge is connected now.
    """

    edge: str
    attached: bool


@dataclass(frozen=True)
class Waiting:
    """The cloud is waiting. This event does not occur with `runtime: memory`.

    Attributes:
        line: the reason, as a line of text.
    """

    line: str


@dataclass(frozen=True)
class Awaited:
    """The set of missing nodes has changed. This event does not occur with `runtime: memory`.

    Attributes:
        lines: which nodes the run waits for, since when, and the remedy; empty: none is missing.
    """

    lines: tuple[str, ...]


@dataclass(frozen=True)
class Problem:
    """An optional part, such as an exporter, has failed; the run continues without that part.

    Attributes:
        line: the error, as a line of text.
    """

    line: str


@dataclass(frozen=True)
class TrainingStarted:
    """All nodes have received the global model, and the first training step starts.

    Attributes:
        forecast: the bytes that the run will send.
        earlier: the training time before this process, s: more than 0 in a resumed run.
    """

    forecast: TrafficForecast
    earlier: float = 0.0


@dataclass(frozen=True)
class EdgeProgress:
    """An edge has reported its progress.

    Attributes:
        edge: the name of the reporting node.
        progress: the report: `StepDone`, a few times per second, `DevicesAttached`,
            `DeviceStates`, or `CostsMessage`, which regions and the cloud report, too.
    """

    edge: str
    progress: NodeProgress


@dataclass(frozen=True)
class UnshownProgress(EdgeProgress):
    """A report that changes the state of a run and of its replicas, but reaches no other view."""


@dataclass(frozen=True)
class RoundEvaluated:
    """A round's model has been evaluated; the next round may have started already.

    Attributes:
        metrics: the round's line of metrics.jsonl.
    """

    metrics: RoundMetrics


@dataclass(frozen=True)
class RunFinished:
    """The run has finished, and the run folder is complete.

    Attributes:
        summary: the content of summary.json.
    """

    summary: Summary


type Event = (
    Listening
    | Waiting
    | Awaited
    | Problem
    | EdgePresence
    | TrainingStarted
    | EdgeProgress
    | RoundEvaluated
    | RunFinished
)


class View:
    """The interface of displays and callbacks for a run's events; this class ignores them all."""

    def handle(self, event: Event) -> None:
        """Handle an event. The training waits for the return; several threads may call this."""

    def close(self) -> None:
        """Close the view, after the last event of a finished or failed run."""


class ErrorIsolatingView(View):
    """Forwards events to another view, and catches its exceptions.

    Only the first failure is reported.

    Args:
        view: the other view.
        name: the view's name in messages.
        say: receives a line about the first failure; None: it is logged as a warning.
        secret_address: an address that is removed from these lines; "": there is none.

    Attributes:
        failed: whether the view has failed.
    """

    def __init__(
        self,
        view: View,
        name: str = "the view",
        say: Callable[[str], None] | None = None,
        secret_address: str = "",
    ) -> None:
        self._view = view
        self._secret_address = secret_address
        self._name = name
        self._report_failure = say
        self.failed = False

    @override
    def handle(self, event: Event) -> None:
        try:
            self._view.handle(event)
        # rich raises SystemExit if the reader of a pipe has gone.
        except (Exception, SystemExit) as error:
            self._handle_failure(error)

    @override
    def close(self) -> None:
        try:
            self._view.close()
        except (Exception, SystemExit) as error:
            self._handle_failure(error)

    def _handle_failure(self, error: BaseException) -> None:
        reason = hide_address(" ".join(str(error).split()), self._secret_address)
        line = f"{self._name} failed: {type(error).__name__}: {reason}"
        has_failed_before = self.failed
        self.failed = True
        if has_failed_before:
            level = logging.DEBUG
        elif self._report_failure:
            level = logging.INFO  # the callback shows the failure to the user
        else:
            level = logging.WARNING
        log.log(level, "%s", line)
        if self._report_failure is not None and not has_failed_before:
            self._report_failure(f"{line[:MAX_FAILURE_MESSAGE_CHARS]}; the run goes on")
