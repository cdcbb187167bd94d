"""The state of a run, built from its events: connected nodes, round, step and metrics.

Each process that shows a run has one `RunState`. It passes the events on to the views, which draw
the state.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import batched
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, override

from hierfl.cloud.views.base import (
    Awaited,
    EdgePresence,
    EdgeProgress,
    ErrorIsolatingView,
    Event,
    Listening,
    Problem,
    RoundEvaluated,
    RunFinished,
    TrainingStarted,
    UnshownProgress,
    View,
    Waiting,
)
from hierfl.config import CLOUD, Config
from hierfl.config.nodes import make_device_names
from hierfl.link.vote_counts import VoteCounts, read_vote_counts
from hierfl.numerics.client_sampling import count_participants
from hierfl.records.events import EventKind
from hierfl.records.metrics import RoundMetrics
from hierfl.records.summary import Summary
from hierfl.runs.costs import RunCosts
from hierfl.runs.outcome import RunOutcome
from hierfl.telemetry.presence import PRESENCE_STATES, ChildPresence
from hierfl.telemetry.progress import (
    ChildrenAwaited,
    CostsMessage,
    DevicesAttached,
    DeviceStates,
    NodeProgress,
    RepliesAwaited,
    StepDone,
    VotesCounted,
)

if TYPE_CHECKING:
    from hierfl.planning.forecast import TrafficForecast

RunPhase = Literal["waiting", "training", "done", "stopped", "paused"]

MAX_HISTORY_ROUNDS = 2000
"""The maximum number of rounds in the history; beyond it, every second round is dropped."""

START_TEXT = "training starts"
"""The cloud's event before the first step of a run."""

RESTART_TEXT = "has been started again"
"""The cloud's event with which each further process of a run begins."""

MAX_EVENT_LINES = 200
MAX_BUFFERED_CHANGES = 10_000
"""The number of lines that are kept for slow readers; thousands of devices may leave at once."""


@dataclass(frozen=True)
class EventLine:
    """One line of the run's event log, such as "pi-7 is missing".

    Attributes:
        at: the time of the event, in seconds since 1970.
        node: the name of the node concerned.
        text: the description of the event.
        is_fault: whether the event is a fault.
        wall_s: the time of the event in seconds since the first step; None outside the training.
        kind: what the event means for the node.
    """

    at: float
    node: str
    text: str
    is_fault: bool
    wall_s: float | None
    kind: EventKind = ""


@dataclass(eq=False, repr=False, slots=True)
class NodeViewState:
    """The connection state and progress of one node, as the views show them.

    Attributes:
        name: the node's name.
        parent: the node's parent; None for the cloud.
        min_children: the number of children needed if they may join and leave; 0: all are needed.
        is_spare: whether the name is a generated placeholder (`devices: any`) that may stay unused.
        rounds_per_cloud_round: the number of rounds that the node runs in each round of the cloud.
        sampled_children: the number of children that take part in a round.
        children: the node's children, in the topology's order.
        link: `attached` or `missing`, and since when; None if this is unknown, as within one
            process.
        problem: a further state that the parent reports; see `hierfl.telemetry.presence`.
        has_joined: whether the node has ever been connected.
        has_failed: whether the node's process has died, and its launcher does not restart it.
        connected_children: the number of connected children; None before the node's first report.
        too_few_since: since when fewer than `min_children` are connected, in seconds since 1970.
        last_step: the last step that the node has reported.
        payload: the bytes between an edge and its devices in the whole run so far.
        current_edge: the edge at which a device last took part; None: its own.
        away: a device's state while the device takes part at `current_edge`.
        awaited: whom the node waits for; None until it has said so.
        awaited_replies: in a Flower app, the children that have long owed the node an answer.
    """

    name: str
    parent: NodeViewState | None = None
    min_children: int = 0
    is_spare: bool = False
    rounds_per_cloud_round: int = 1
    sampled_children: int = 1
    children: list[NodeViewState] = field(default_factory=list)
    link: ChildPresence | None = None
    problem: ChildPresence | None = None
    has_joined: bool = False
    has_failed: bool = False
    connected_children: int | None = None
    too_few_since: float | None = None
    last_step: StepDone | None = None
    payload: int = 0
    current_edge: str | None = None
    away: ChildPresence | None = None
    awaited: ChildrenAwaited | None = None
    awaited_replies: RepliesAwaited = field(default_factory=RepliesAwaited)

    @property
    def state(self) -> ChildPresence | None:
        """The node's problem, or else its connection state; None if both are unknown."""
        if self.away is not None:
            return self.away
        if self.problem and self.link and self.problem.state == self.link.state:
            return replace(self.link, why=self.problem.why)
        return self.problem or self.link

    @property
    def is_connected(self) -> bool:
        """Whether the node is known to be connected to its parent."""
        return self.link is not None and self.link.state == "attached"

    @property
    def is_reachable(self) -> bool | None:
        """Whether the node and all nodes above it are connected; None if this is unknown."""
        if self.away is not None:
            return True
        if self.parent is not None and self.parent.is_reachable is False:
            return False
        return self.is_connected if self.link else None


class RunState(View):
    """Builds the state of a run from its events, and forwards the events to views. Thread-safe.

    Args:
        config: the federation's resolved configuration.
        views: see `add_views`.
        clock: a monotonic clock, s.
        date: returns seconds since 1970.

    Attributes:
        config: the configuration.
        lock: held while the state changes; readers need it only for a consistent snapshot.
        nodes: the cloud and all nodes below it, by name.
        phase: the run's phase; `waiting` is before the first step, `paused` between two repeated
            runs.
        address: the address at which the cloud listens.
        awaited: lines on the nodes that the run waits for; see `Awaited`.
        forecast: the expected traffic; None before the training starts.
        metrics: the metrics of the last finished round.
        last_evaluated: the metrics of the last round whose model was evaluated (`evaluate.every`).
        last_progress_s: the value of `seconds` at the last report of a step or a round.
        summary: the summary of a finished run.
        folder: the run folder, for `outcome`; see `attach_folder`.
        failure: why the run has stopped before its end, in lines; "" if that is unknown.
        costs: the nodes' resource metrics and energy, timed by the property `seconds`.
        history: the lines of metrics.jsonl, `MAX_HISTORY_ROUNDS` at most.
        lines: the most recent lines of the event log.
        change_count: the number of lines of the event log so far; see `get_changes_since`.
        get_app_round: returns the round that a ServerApp is in; 0 if that is unknown.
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
        self.nodes = _build_node_tree(config)
        self.phase: RunPhase = "waiting"
        self.address = ""
        self.awaited: tuple[str, ...] = ()
        self.forecast: TrafficForecast | None = None
        self.metrics: RoundMetrics | None = None
        self.last_evaluated: RoundMetrics | None = None
        self.last_progress_s = 0.0
        self.summary: Summary | None = None
        self.folder = Path(os.devnull)
        self.failure = ""
        self._outcome: RunOutcome | None = None
        self.costs = RunCosts(config.meter)
        self.history: list[Mapping[str, Any]] = []
        self.lines: deque[EventLine] = deque(maxlen=MAX_EVENT_LINES)
        self.change_count = 0
        self.get_app_round: Callable[[], int] = lambda: 0
        self._changes: deque[EventLine] = deque(maxlen=MAX_BUFFERED_CHANGES)
        self._clock = clock
        self._wall_clock = date
        self._started_at = 0.0
        self._stopped_at: float | None = None
        self._evaluations: list[tuple[int, float]] = []  # the first and the last: round, time
        self._recent_votes = VoteCounts()  # which are not in `history` yet
        self._views: list[ErrorIsolatingView] = []
        self._replicas: list[ErrorIsolatingView] = []
        self.add_views(*views)

    # -- events ----------------------------------------------------------------------------------

    def add_views(self, *views: View) -> None:
        """Add views, which receive all later events; a failing view does not harm the run."""
        self._views += [ErrorIsolatingView(view) for view in views]

    def add_replica(self, sender: View) -> None:
        """Add a view that leads to another process's state; it gets all that changes this state."""
        self._replicas.append(ErrorIsolatingView(sender))

    @override
    def handle(self, event: Event) -> None:
        if isinstance(event, EdgePresence) and self._stopped_at is not None:
            return  # a launcher's state would take the closing link for missing edges
        with self.lock:  # so that replicas get the events in the same order
            self._apply_event(event)
            for replica in self._replicas:
                replica.handle(event)
        for view in () if isinstance(event, UnshownProgress) else self._views:
            view.handle(event)

    def update(self, event: EdgeProgress) -> None:
        """Apply what the cloud or a region reports of its children, without telling the views."""
        self.handle(UnshownProgress(event.edge, event.progress))

    def report_problem(self, line: str) -> None:
        """Report to all views that an optional part of the run has failed; see `Problem`."""
        self.handle(Problem(line))

    def record_death(self, names: Sequence[str], text: str, is_final: bool) -> None:
        """Note how the process of some nodes has died; `is_final`: it is not started again."""
        for name in names:
            self.add_line(name, text, is_fault=True)
            self.nodes[name].has_failed = is_final
        if CLOUD in names:  # its connections have ended with it, and no edge is to blame
            with self.lock:
                for child in self.nodes[CLOUD].children:
                    self._update_connection(child, attached=False, is_first=True)

    @override
    def close(self) -> None:
        """Note the end of a finished or failed run, and close the views."""
        with self.lock:
            self.stop_clock()
            if self.phase in ("waiting", "training"):
                self.phase = "stopped"
                self.add_line(CLOUD, "the run has stopped before its end", is_fault=True)
        for view in (*self._replicas, *self._views):
            view.close()

    def stop_clock(self) -> None:
        """Stop the training clock, and ignore later faults of nodes, which the shutdown causes."""
        self._stopped_at = self._stopped_at or self._clock()

    def _apply_event(self, event: Event) -> None:
        match event:
            case Listening(address):
                self.phase = "waiting"
                self.address = address
                self._stopped_at = None
                self.add_line(CLOUD, f"listening at {address}")
            case Waiting(line):
                self.add_line(CLOUD, line)
            case Problem(line):
                self.add_line(CLOUD, line, is_fault=True)
            case Awaited(lines):
                self.awaited = lines
            case EdgePresence(name, attached) if name in self.nodes:
                self._update_connection(self.nodes[name], attached)
            case EdgeProgress(_, CostsMessage(costs)):
                self.costs.record_costs(costs, self.seconds)
            case EdgeProgress(name, VotesCounted(votes, warnings)):
                self._recent_votes += VoteCounts(*votes)
                for finding in warnings:
                    self.add_line(name, str(finding), is_fault=True)
            case EdgeProgress(name, progress) if name in self.nodes:
                self._update_node(self.nodes[name], progress)
            case TrainingStarted(forecast, earlier):
                self._start_training(forecast, earlier)
            case RoundEvaluated(metrics):
                self._record_round(metrics)
            case RunFinished(summary):
                self.stop_clock()
                self.phase = "done"
                self.summary = summary
                model = f"; model {summary.model_sha256[:12]}" if summary.model_sha256 else ""
                self.add_line(CLOUD, f"the run is done{model}")

    def _start_training(self, forecast: TrafficForecast, earlier_s: float) -> None:
        """Start the training clock at the seconds that earlier processes have trained."""
        self.phase = "training"
        self.forecast = forecast
        self._started_at = self._clock() - earlier_s
        self._stopped_at = None
        self.last_progress_s = earlier_s
        self.costs.start_training(earlier_s)
        if earlier_s:
            self.add_line(CLOUD, RESTART_TEXT, is_fault=True, kind="restart")
        else:
            self.add_line(CLOUD, START_TEXT, kind="back")

    # -- the nodes -------------------------------------------------------------------------------

    @property
    def edges(self) -> list[NodeViewState]:
        """The edges in the topology's order, except optional (`later`) edges not seen so far."""
        return [self.nodes[name] for name in self.config.tree.clusters if self._is_shown(name)]

    @property
    def joined_nodes(self) -> set[str]:
        """The names of the nodes that have ever been connected."""
        return {name for name, node in self.nodes.items() if node.has_joined}

    @property
    def regions(self) -> list[NodeViewState]:
        """The regions, parents first, except optional (`later`) regions not seen so far."""
        inner = (inner_node.node for inner_node in self.config.tree.inner)
        return [self.nodes[node.name] for node in inner if node.edges and self._is_shown(node.name)]

    def _is_shown(self, name: str) -> bool:
        node = self.nodes[name]
        return (
            node.has_joined
            or node.connected_children is not None
            or name not in self.config.tree.later
        )

    def _update_node(self, node: NodeViewState, progress: NodeProgress) -> None:
        match progress:
            case DevicesAttached(missing=missing):
                self._update_children(node, {*missing})
            case DeviceStates(states) if self._stopped_at is None:
                self._update_problems(node, [ChildPresence(*child_state) for child_state in states])
            case ChildrenAwaited():
                node.awaited = progress
            case RepliesAwaited():
                node.awaited_replies = progress
            case StepDone():
                node.payload = progress.payload
                node.last_step = progress
                self.last_progress_s = self.seconds

    def _update_connection(
        self, node: NodeViewState, attached: bool, is_first: bool = False
    ) -> None:
        """Record whether a node is connected; `is_first` marks its parent's first report."""
        parent = node.parent
        before = node.is_connected
        if parent is None or self._stopped_at is not None:
            return
        if attached == before and (node.link or node.is_spare):
            return
        is_news = not is_first and bool(node.link or parent.min_children or not attached)
        node.link = ChildPresence(
            node.name, "attached" if attached else "missing", self._wall_clock()
        )
        if is_news and self.phase == "training":  # earlier, `awaited` lists the missing nodes
            back = "is back" if node.has_joined else "is here"
            if attached:
                self.add_line(node.name, back, kind="back")
            else:
                self.add_line(node.name, "is missing", is_fault=True, kind="gone")
        node.has_joined |= attached
        parent.connected_children = (parent.connected_children or 0) + attached - before
        self._update_too_few_since(parent)

    def _update_children(self, parent: NodeViewState, missing: set[str]) -> None:
        is_first = parent.connected_children is None
        parent.connected_children = parent.connected_children or 0
        for child in parent.children:
            attached = child.name not in missing
            if child.link is None or attached != child.is_connected:  # of thousands, few change
                self._update_connection(child, attached, is_first)
        self._update_too_few_since(parent)

    def _update_too_few_since(self, parent: NodeViewState) -> None:
        """Note since when a parent has too few children."""
        if (parent.connected_children or 0) >= parent.min_children:
            parent.too_few_since = None
        elif parent.too_few_since is None:
            parent.too_few_since = self._wall_clock()

    def _update_problems(self, parent: NodeViewState, states: Sequence[ChildPresence]) -> None:
        """Note which children of a parent have a problem, and report new ones."""
        current = {problem.name: problem for problem in states if problem.state in PRESENCE_STATES}
        for child in parent.children:
            before = child.problem
            child.problem = current.get(child.name)
            if (problem := child.problem) is not None and problem != before:
                text = ": ".join(part for part in (problem.state, problem.why) if part)
                if problem.state == "attached":  # a second process with this name was refused
                    text = problem.why
                self.add_line(problem.name, text, is_fault=True, at=problem.since)

    # -- the progress ----------------------------------------------------------------------------

    @property
    def seconds(self) -> float:
        """The seconds of training so far, including earlier processes of a resumed run."""
        now = self._clock() if self._stopped_at is None else self._stopped_at
        return now - self._started_at if self.forecast else 0.0

    @property
    def outcome(self) -> RunOutcome | None:
        """What has come of a finished run; None before its end."""
        if self.summary and not (self._outcome and self._outcome.summary is self.summary):
            self._outcome = RunOutcome(
                self.folder, self.summary, self.history, metric=self.config.evaluate.metric
            )
        return self._outcome

    @property
    def recent_payload(self) -> int:
        """The payload of devices that is not in `history` yet, in bytes.

        A round enters the history after its evaluation, which may lag many rounds behind the steps.
        """
        if self.summary is not None:
            return 0
        reported = sum(edge.payload for edge in self.edges)
        return max(0, reported - _get_device_payload(self.history))

    @property
    def steps_per_s(self) -> float:
        """The mean speed until the last finished round, with all pauses; 0 if it is unknown."""
        if self.summary is not None:
            return self.summary.steps_per_s
        last = self.history[-1] if self.history else {}
        return float(last["steps"] / last["wall_s"]) if last.get("wall_s") else 0.0

    @property
    def votes(self) -> VoteCounts:
        """The votes of a Flower app's optimizers so far."""
        if self.summary is not None:
            return read_vote_counts(self.summary.optimizer_votes)
        last = self.history[-1] if self.history else {}
        return read_vote_counts(last.get("optimizer_votes")) + self._recent_votes

    @property
    def missed_rounds(self) -> Mapping[str, int]:
        """By node, the number of rounds so far from which it was absent, if there are any."""
        latest = self.summary or self.metrics
        return (latest.missed_rounds if latest else None) or {}

    @property
    def run_seconds(self) -> float:
        """The seconds of training so far; in a simulation, the simulated time of the last round."""
        if not self.config.is_simulated:
            return self.seconds
        return self.history[-1]["wall_s"] if self.history else 0.0

    @property
    def progress_fraction(self) -> float:
        """The share of the run's steps that are done, 0 to 1; disconnected edges do not count."""
        edges = [edge for edge in self.edges if edge.is_reachable is not False] or self.edges
        return sum(map(self._compute_edge_progress, edges)) / len(edges) if edges else 0.0

    @property
    def round(self) -> int:
        """The cloud's round that the ServerApp or the most advanced edge is in."""
        reached = [
            -(-edge.last_step.round // edge.rounds_per_cloud_round)
            for edge in self.edges
            if edge.last_step
        ]
        return max(1, self.finished_rounds, self.get_app_round(), *reached)

    @property
    def finished_rounds(self) -> int:
        """The number of finished rounds, including those of earlier processes."""
        return int(self.history[-1]["round"] or 0) if self.history else 0

    @property
    def remaining_s(self) -> float | None:
        """The estimated remaining time, s; None before the first step and at the end."""
        seconds = self.seconds
        share = self.progress_fraction
        return (
            max(seconds / share, self._estimate_last_evaluation_s()) - seconds or None
            if share
            else None
        )

    def _compute_edge_progress(self, edge: NodeViewState) -> float:
        """Return the share of its steps that an edge has taken."""
        algorithm = self.config.algorithm
        steps = algorithm.edge_steps
        # In some Flower apps the number of rounds is unknown, which is given as 0.
        total = algorithm.rounds * edge.rounds_per_cloud_round * steps or math.inf
        done = (
            (edge.last_step.round - 1 + self.compute_round_progress(edge.last_step)) * steps
            if edge.last_step
            else self.finished_rounds * edge.rounds_per_cloud_round * steps
        )
        return min(max(done, 0), total) / total

    def compute_round_progress(self, last: StepDone) -> float:
        """Return the finished fraction of an edge's round, by steps or, with `round_time`, time."""
        algorithm = self.config.algorithm
        if algorithm.round_seconds is None:
            return last.step / algorithm.edge_steps
        return last.step / max(last.steps_per_s * algorithm.round_seconds, last.step, 1)

    def _estimate_last_evaluation_s(self) -> float:
        """Return when the last evaluation is expected, s; it may be later than the last step."""
        if len(self._evaluations) < 2:
            return 0.0
        (first, begin), (last, end) = self._evaluations
        return end + (self.config.algorithm.rounds - last) * (end - begin) / max(last - first, 1)

    # -- what has happened -----------------------------------------------------------------------

    def pause(self, awaited: str) -> None:
        """Enter the pause between repeated runs; `awaited` describes the next run and its start."""
        self.phase = "paused"
        self.awaited = (awaited,)

    def attach_folder(self, folder: Path) -> None:
        """Name the run folder, from which `outcome` reads the models and the warnings."""
        self.folder = folder.absolute()  # a browser has no working folder
        self._outcome = None

    def resume(
        self, history: Sequence[Mapping[str, Any]], events: Sequence[Mapping[str, Any]] = ()
    ) -> None:
        """Restore what earlier processes have written to metrics.jsonl and events.jsonl."""
        self.restore_rounds(history)
        stored = [
            EventLine(event["at"], event["node"], event["what"], event["bad"], event["wall_s"])
            for event in events
        ]
        self.lines = deque([*stored, *self.lines], maxlen=MAX_EVENT_LINES)
        away = history[-1].get("away") if history else None
        for name, edge in away.items() if isinstance(away, dict) else ():
            if name in self.nodes:
                self.nodes[name].current_edge = edge

    def restore_rounds(self, history: Sequence[Mapping[str, Any]]) -> None:
        """Restore the lines that earlier processes have written to metrics.jsonl."""
        self.history = _downsample_history([*history])
        self.costs.restore_energy(history)

    def _update_moves(self, metrics: RoundMetrics) -> None:
        """Note at which edges the devices have taken part in a round, and report their moves."""
        away = metrics.away or {}
        absent = {*(metrics.absent or ())}
        for node in self.nodes.values():
            if node.parent is None or not (node.current_edge or node.name in away):
                continue
            if node.name in absent:
                node.away = None
                continue
            edge = away.get(node.name)
            if edge != node.current_edge:
                origin = node.current_edge or node.parent.name
                text = f"has moved from {origin} to {edge or node.parent.name}"
                self.add_line(node.name, text, kind="move")
                node.current_edge = edge
                node.away = None
            if edge is not None and node.away is None:
                node.away = ChildPresence(node.name, "attached", self._wall_clock(), f"at {edge}")

    def _record_round(self, metrics: RoundMetrics) -> None:
        self.metrics = metrics
        self._recent_votes = VoteCounts()
        if self.config.moves_devices:
            self._update_moves(metrics)
        self.last_progress_s = self.seconds
        if metrics.figures:
            self.last_evaluated = metrics
        self._evaluations[1:] = [(metrics.round, self._clock() - self._started_at)]
        line = metrics.to_json()
        earlier = [*self.history]
        line.pop("node_costs", None)  # it may have a hundred nodes
        while earlier and (earlier[-1]["round"] or 0) >= metrics.round:
            earlier.pop()  # a cloud that has started again repeats some rounds
        # Replace the list, never change it: the page reads it without the lock, and detects changes
        # by its identity.
        self.history = _downsample_history([*earlier, line])

    def add_line(
        self,
        node: str,
        text: str,
        is_fault: bool = False,
        at: float | None = None,
        kind: EventKind = "",
    ) -> None:
        """Add a line about a node to the event log.

        Args:
            node: the node's name.
            text: what has happened.
            is_fault: whether the event is a fault.
            at: when, in seconds since 1970; None: now. The log stays in order, so a time before
                that of the last line counts as that time.
            kind: what the event means for the node.
        """
        with self.lock:
            now = self._wall_clock()
            at = now if at is None else at
            if self.lines:
                at = min(max(at, self.lines[-1].at), now)
            wall = max(0.0, self.seconds - (now - at)) if self.phase == "training" else None
            line = EventLine(at, node, text, is_fault, wall, kind)
            self.lines.append(line)
            self._changes.append(line)
            self.change_count += 1

    def get_changes_since(self, position: int) -> list[EventLine] | None:
        """Return the lines since `change_count` was `position`; None if some were discarded."""
        with self.lock:
            behind = self.change_count - position
            if behind > len(self._changes):
                return None
            return [self._changes[i] for i in range(-behind, 0)]


def _build_node_tree(config: Config) -> dict[str, NodeViewState]:
    """Return the tree of a configuration, by name."""
    tree = config.tree
    nodes = {
        CLOUD: NodeViewState(
            CLOUD, min_children=tree.min_children.get(CLOUD, 0), connected_children=0
        )
    }
    rounds = {inner.node.name: inner.rounds for inner in tree.inner}
    for parent, children in tree.children.items():  # parents before their children
        parent_node = nodes[parent]
        parent_node.sampled_children = count_participants(
            config.algorithm.participation, len(children)
        )
        is_spare = parent in tree.least and children == make_device_names(parent, len(children))
        for name in children:
            node = NodeViewState(
                name, parent_node, tree.min_children.get(name, 0), is_spare, rounds.get(name, 1)
            )
            nodes[name] = node
            parent_node.children.append(node)
    return nodes


def _get_device_payload(history: Sequence[Mapping[str, Any]]) -> int:
    """Return the bytes from and to all devices until the last line of metrics.jsonl."""
    sent = history[-1].get("bytes", {}) if history else {}
    return int(sent.get("device_up", 0) + sent.get("device_down", 0))


def _downsample_history(lines: list[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Halve the history until it has at most `MAX_HISTORY_ROUNDS` lines.

    The last line is kept, and of each pair of other lines the one with more keys, which is the
    evaluated round.
    """
    while len(lines) > MAX_HISTORY_ROUNDS:
        *others, last = lines
        lines = [max(pair, key=len) for pair in batched(others, 2, strict=False)] + [last]
    return lines
