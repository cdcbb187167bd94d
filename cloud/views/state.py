"""The state of a run, from its events: who is connected, the round, the step, the figures.

Each process that shows a run has one `RunState`. It passes the events on to the views, which draw
the state.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

from hierfl.cloud.metrics import RoundMetrics, Summary
from hierfl.cloud.views.base import (
    Awaited,
    EdgePresence,
    EdgeProgress,
    Event,
    Harmless,
    Listening,
    Problem,
    RoundEvaluated,
    RunFinished,
    TrainingStarted,
    View,
    Waiting,
)
from hierfl.config import CLOUD, Config
from hierfl.config.tree import numbered
from hierfl.numerics.client_sampling import sample_size
from hierfl.protocol.presence import STATES, ChildState
from hierfl.protocol.progress import Costs, DevicesAttached, DeviceStates, StepDone
from hierfl.runs.costs import RunCosts

if TYPE_CHECKING:
    from hierfl.planning.forecast import Forecast

Phase = Literal["waiting", "training", "done", "stopped", "paused"]

MOST_ROUNDS = 2000
"""The largest number of rounds in the history; if there are more, every second one is dropped."""

MOST_LINES = 200
MOST_CHANGES = 10_000
"""The number of changes that are kept for slow readers; thousands of devices may go at once."""

Change = tuple[Literal["line", "round", "done", "end"], Any]
"""A new `Line`, a line of metrics.jsonl, the `Summary`, or None at the end."""


@dataclass(frozen=True)
class Line:
    """Something that has happened, as text.

    Attributes:
        at: when, in seconds since 1970.
        node: to which node.
        text: what.
        bad: whether it is a fault.
        wall_s: the same time in seconds since the first step; None outside the training.
    """

    at: float
    node: str
    text: str
    bad: bool
    wall_s: float | None


@dataclass(eq=False, repr=False, slots=True)
class Node:
    """What is known of a node.

    Attributes:
        name: its name.
        parent: the node that it connects to; None: it is the cloud.
        least: how many children it needs, if they may join and leave; 0: all of them.
        is_spare: whether its name is one of a number (`devices: any`), which nobody may have.
        rounds: how many rounds it runs for each round of the cloud.
        awake: how many of its children take part in a round.
        children: the nodes that connect to it, in the topology's order.
        link: `attached` or `missing`, and since when; None if this is unknown, as within one
            process.
        problem: its other state, if its parent reports one; see `hierfl.protocol.presence`.
        has_joined: whether it has been connected.
        here: how many of its children are connected; None before its first report.
        few_since: since when these are fewer than `least`, in seconds since 1970.
        last: the last step that it has reported.
    """

    name: str
    parent: Node | None = None
    least: int = 0
    is_spare: bool = False
    rounds: int = 1
    awake: int = 1
    children: list[Node] = field(default_factory=list)
    link: ChildState | None = None
    problem: ChildState | None = None
    has_joined: bool = False
    here: int | None = None
    few_since: float | None = None
    last: StepDone | None = None

    @property
    def state(self) -> ChildState | None:
        """How it is, and since when; None if this is unknown."""
        if self.problem and self.link and self.problem.state == self.link.state:
            return replace(self.link, why=self.problem.why)
        return self.problem or self.link

    @property
    def is_connected(self) -> bool:
        """Whether it is known to be connected to its parent."""
        return self.link is not None and self.link.state == "attached"

    @property
    def reachable(self) -> bool | None:
        """Whether it and all nodes above it are connected; None if this is unknown."""
        if self.parent is not None and self.parent.reachable is False:
            return False
        return self.is_connected if self.link else None


class RunState(View):
    """The state of a run. It is thread-safe.

    Args:
        config: the federation's resolved configuration.
        views: see `add`.
        clock: a monotonic clock, s.
        date: returns seconds since 1970.

    Attributes:
        config: the configuration.
        lock: held while the state changes; readers hold it only for values of one moment.
        nodes: the cloud and all nodes below it, by name.
        phase: what the run does; `waiting` is the time before the first step, `paused` that before
            the next run (`repeat`).
        address: the address at which the cloud listens.
        awaited: for whom the run waits; see `Awaited`.
        forecast: the expected traffic; None before the training starts.
        metrics: the metrics of the last finished round.
        last_evaluated: those of the last round whose model was evaluated (`evaluate.every`).
        summary: the summary of a finished run.
        costs: what the nodes cost; its times are `seconds`.
        history: the lines of metrics.jsonl, `MOST_ROUNDS` at most.
        lines: what has happened last.
        end: the number of changes so far; see `since`.
    """

    def __init__(
        self,
        config: Config,
        views: Sequence[View] = (),
        clock: Callable[[], float] = time.monotonic,
        date: Callable[[], float] = time.time,
    ) -> None:
        self.config = config
        self.lock = threading.RLock()
        self.nodes = _nodes(config)
        self.phase: Phase = "waiting"
        self.address = ""
        self.awaited: tuple[str, ...] = ()
        self.forecast: Forecast | None = None
        self.metrics: RoundMetrics | None = None
        self.last_evaluated: RoundMetrics | None = None
        self.summary: Summary | None = None
        self.costs = RunCosts()
        self.history: list[Mapping[str, Any]] = []
        self.lines: deque[Line] = deque(maxlen=MOST_LINES)
        self.end = 0
        self._changes: deque[Change] = deque(maxlen=MOST_CHANGES)
        self._clock, self._date = clock, date
        self._start = 0.0
        self._stop: float | None = None
        self._evaluations: list[tuple[int, float]] = []  # the first and the last: round, time
        self._views: list[Harmless] = []
        self.add(*views)

    # -- events ----------------------------------------------------------------------------------

    def add(self, *views: View) -> None:
        """Add views, which receive all following events; one that fails does not harm the run."""
        self._views += [Harmless(view) for view in views]

    def handle(self, event: Event) -> None:
        self.update(event)
        for view in self._views:
            view.handle(event)

    def problem(self, line: str) -> None:
        """Handle a `Problem`."""
        self.handle(Problem(line))

    def close(self) -> None:
        """Note the end of a finished or failed run, and close the views."""
        with self.lock:
            self.stop()
            if self.phase in ("waiting", "training"):
                self.phase = "stopped"
                self.add_line(CLOUD, "the run has stopped before its end", bad=True)
            self._changed(("end", None))
        for view in self._views:
            view.close()

    def stop(self) -> None:
        """Stop the clock; nodes that leave from now on do so because the cloud does."""
        self._stop = self._stop or self._clock()

    def update(self, event: Event) -> None:
        """Change the state without telling the views.

        Here, `EdgeProgress` may also be what the cloud or a region reports of its children.
        """
        with self.lock:
            match event:
                case Listening(address):
                    self.phase, self.address, self._stop = "waiting", address, None
                    self.add_line(CLOUD, f"listening at {address}")
                case Waiting(line):
                    self.add_line(CLOUD, line)
                case Problem(line):
                    self.add_line(CLOUD, line, bad=True)
                case Awaited(lines):
                    self.awaited = lines
                case EdgePresence(name, attached) if name in self.nodes:
                    self._link(self.nodes[name], attached)
                case EdgeProgress(name, DevicesAttached(missing=missing)) if name in self.nodes:
                    self._children(self.nodes[name], {*missing})
                case EdgeProgress(name, DeviceStates(states)) if name in self.nodes:
                    self._problems(self.nodes[name], [ChildState(*each) for each in states])
                case EdgeProgress(name, StepDone() as last) if name in self.nodes:
                    self.nodes[name].last = last
                case EdgeProgress(_, Costs(costs)):
                    self.costs.take(costs, self.seconds)
                case TrainingStarted(forecast, earlier):
                    self.phase, self.forecast = "training", forecast
                    self._start, self._stop = self._clock() - earlier, None
                    self.costs.begin(earlier)
                    self.add_line(CLOUD, "training starts")
                case RoundEvaluated(metrics):
                    self._round(metrics)
                case RunFinished(summary):
                    self.stop()
                    self.phase, self.summary = "done", summary
                    model = f"; model {summary.model_sha256[:12]}" if summary.model_sha256 else ""
                    self.add_line(CLOUD, f"the run is done{model}")
                    self._changed(("done", summary))

    # -- the nodes -------------------------------------------------------------------------------

    @property
    def edges(self) -> list[Node]:
        """The edges, in the topology's order, without those that may join later and have not."""
        return [self.nodes[name] for name in self.config.tree.clusters if self._is_shown(name)]

    @property
    def regions(self) -> list[Node]:
        """The regions, each before those below it, without those that may join later."""
        inner = (one.node for one in self.config.tree.inner)
        return [self.nodes[one.name] for one in inner if one.edges and self._is_shown(one.name)]

    def _is_shown(self, name: str) -> bool:
        node = self.nodes[name]
        return node.has_joined or node.here is not None or name not in self.config.tree.later

    def _link(self, node: Node, attached: bool, is_first: bool = False) -> None:
        """Note that a node is connected or not; `is_first`: in the first report of its parent."""
        parent, before = node.parent, node.is_connected
        if parent is None or self._stop is not None:
            return
        if attached == before and (node.link or node.is_spare):
            return
        is_news = not is_first and bool(node.link or parent.least or not attached)
        node.link = ChildState(node.name, "attached" if attached else "missing", self._date())
        if is_news and self.phase == "training":  # before it, `awaited` has who is missing
            back = "is back" if node.has_joined else "is here"
            self.add_line(node.name, back if attached else "is missing", bad=not attached)
        node.has_joined |= attached
        parent.here = (parent.here or 0) + attached - before
        self._count(parent)

    def _children(self, parent: Node, missing: set[str]) -> None:
        is_first, parent.here = parent.here is None, parent.here or 0
        for child in parent.children:
            attached = child.name not in missing
            if child.link is None or attached != child.is_connected:  # of thousands, few change
                self._link(child, attached, is_first)
        self._count(parent)

    def _count(self, parent: Node) -> None:
        """Note since when a parent has too few children."""
        if (parent.here or 0) >= parent.least:
            parent.few_since = None
        elif parent.few_since is None:
            parent.few_since = self._date()

    def _problems(self, parent: Node, states: Sequence[ChildState]) -> None:
        """Note which children of a parent have a problem, and report new ones."""
        now = {one.name: one for one in states if one.state in STATES}
        for child in parent.children:
            before, child.problem = child.problem, now.get(child.name)
            if (one := child.problem) is not None and one != before:
                text = ": ".join(part for part in (one.state, one.why) if part)
                if one.state == "attached":  # a namesake was refused
                    text = one.why
                self.add_line(one.name, text, bad=True, at=one.since)

    # -- the progress ----------------------------------------------------------------------------

    @property
    def seconds(self) -> float:
        """The duration of the training, including earlier processes of a resumed run."""
        now = self._clock() if self._stop is None else self._stop
        return now - self._start if self.forecast else 0.0

    @property
    def run_seconds(self) -> float:
        """The same on the run's clock: in a simulation, its time after the last round."""
        if not self.config.is_simulated:
            return self.seconds
        return self.history[-1]["wall_s"] if self.history else 0.0

    @property
    def share(self) -> float:
        """The share of the run's steps that are done, 0 to 1."""
        edges = self.edges
        return sum(map(self._done, edges)) / len(edges) if edges else 0.0

    @property
    def round(self) -> int:
        """The cloud's round that the most advanced edge is in."""
        reached = [-(-edge.last.round // edge.rounds) for edge in self.edges if edge.last]
        return max(1, self.metrics.round if self.metrics else 1, *reached)

    @property
    def left(self) -> float | None:
        """The estimated remaining time, s; None before the first step and at the end."""
        seconds, share = self.seconds, self.share
        return max(seconds / share, self._all_evaluated()) - seconds or None if share else None

    def _done(self, edge: Node) -> float:
        """Return the share of its steps that an edge has taken."""
        algorithm = self.config.algorithm
        steps = algorithm.edge_steps
        total = algorithm.rounds * edge.rounds * steps or math.inf  # unknown in some Flower apps
        done = (edge.last.round - 1 + self.of_round(edge.last)) * steps if edge.last else 0
        return min(max(done, 0), total) / total

    def of_round(self, last: StepDone) -> float:
        """Return the share of its round that an edge has done: of its steps, or of its time."""
        algorithm = self.config.algorithm
        if algorithm.round_seconds is None:
            return last.step / algorithm.edge_steps
        return last.step / max(last.steps_per_s * algorithm.round_seconds, last.step, 1)

    def _all_evaluated(self) -> float:
        """Return when the last evaluation is expected, s; it may be later than the last step."""
        if len(self._evaluations) < 2:
            return 0.0
        (first, begin), (last, end) = self._evaluations
        return end + (self.config.algorithm.rounds - last) * (end - begin) / max(last - first, 1)

    # -- what has happened -----------------------------------------------------------------------

    def pause(self, awaited: str) -> None:
        """Note that all nodes wait for the next run; `awaited` says which, and until when."""
        self.phase, self.awaited = "paused", (awaited,)

    def resume(self, history: Sequence[Mapping[str, Any]]) -> None:
        """Take the lines that earlier processes of this run have written to metrics.jsonl."""
        self.history = _thin([*history])
        self.costs.resume(history)

    def _round(self, metrics: RoundMetrics) -> None:
        self.metrics = metrics
        if metrics.figures:
            self.last_evaluated = metrics
        self._evaluations[1:] = [(metrics.round, self._clock() - self._start)]
        line, earlier = metrics.to_json(), [*self.history]
        line.pop("node_costs", None)  # it may have a hundred nodes
        while earlier and (earlier[-1]["round"] or 0) >= metrics.round:
            earlier.pop()  # a cloud that has started again repeats some rounds
        self.history = _thin([*earlier, line])
        self._changed(("round", line))

    def add_line(self, node: str, text: str, bad: bool = False, at: float | None = None) -> None:
        """Add a line about a node.

        Args:
            node: its name.
            text: what has happened.
            bad: whether it is a fault.
            at: when, in seconds since 1970; None: now.
        """
        with self.lock:
            now = self._date()
            at = now if at is None else at
            wall = max(0.0, self.seconds - (now - at)) if self.phase == "training" else None
            line = Line(at, node, text, bad, wall)
            self.lines.append(line)
            self._changed(("line", line))

    def since(self, position: int) -> list[Change] | None:
        """Return the changes since a position; None if they are not available any more."""
        with self.lock:
            behind = self.end - position
            if behind > len(self._changes):
                return None
            return [self._changes[i] for i in range(-behind, 0)]

    def _changed(self, change: Change) -> None:
        self._changes.append(change)
        self.end += 1


def _nodes(config: Config) -> dict[str, Node]:
    """Return the tree of a configuration, by name."""
    tree = config.tree
    nodes = {CLOUD: Node(CLOUD, least=tree.least.get(CLOUD, 0), here=0)}
    rounds = {one.node.name: one.rounds for one in tree.inner}
    for parent, children in tree.children.items():  # parents before their children
        above = nodes[parent]
        above.awake = sample_size(config.algorithm.participation, len(children))
        is_spare = above.least > 0 and children == numbered(parent, len(children))
        for name in children:
            node = Node(name, above, tree.least.get(name, 0), is_spare, rounds.get(name, 1))
            nodes[name] = node
            above.children.append(node)
    return nodes


def _thin(lines: list[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return at most `MOST_ROUNDS` of the lines: the last one, and of two others the evaluated one.

    page.html does the same with the lines that it receives later.
    """
    while len(lines) > MOST_ROUNDS:
        *others, last = lines
        lines = [max(others[i : i + 2], key=len) for i in range(0, len(others), 2)] + [last]
    return lines
