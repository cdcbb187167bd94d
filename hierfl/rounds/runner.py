"""Runs rounds at the cloud or a region: sends a base, and computes the next from the reports.

The cloud uses this module through `hierfl.cloud.strategy`.

With p_q the children's shares of the samples that took part, over edges E and regions R:

    change = p_E * A(reports of E, with the shares p_q / p_E) + sum_{q in R} p_q decode(report_q)

where p_E is the sum over E, and A is `Algorithm.change`. A region reports the change of its own
model, with any algorithm. Weight decay is part of A, so that it is counted once in a tree.

With `round_time`, edge q has taken T_q steps. As in FedNova (arXiv 2007.07481), its share becomes
p_q T / T_q with T = sum_q p_q T_q: each edge's mean step counts by its samples, T times.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol, runtime_checkable

import numpy as np
from flwr.app import Message

from hierfl.algorithms.base import (
    Algorithm,
    Change,
    State,
    Step,
    WeightedReport,
    count_local_steps,
)
from hierfl.algorithms.opening import RoundOpening, get_round_opening
from hierfl.algorithms.weight_decay import compute_weight_decay
from hierfl.checkpoint.store import RunCheckpoints
from hierfl.codecs import AnyCodec, add_decoded, error_feedback
from hierfl.config import CLOUD
from hierfl.config.tree import Tree
from hierfl.errors import PayloadError, TooFewMembers
from hierfl.link.base_grid import BaseGrid
from hierfl.link.traffic import FaultCounts
from hierfl.membership import events
from hierfl.membership.pacing import RoundPaces
from hierfl.planning.plan import MAX_LR_FACTOR_WITHOUT_WARNING, RunPlan
from hierfl.protocol.evaluation_sums import EvaluationSums
from hierfl.protocol.messages import Base, Report, RequestContent, Round
from hierfl.protocol.quantities import (
    MAX_QUANTITIES,
    Quantities,
    average_quantities,
    convert_quantities,
    decode_quantities,
)
from hierfl.protocol.sample_weights import SampleWeights
from hierfl.protocol.turnout import DeviceTurnout, decode_samples, decode_turnouts
from hierfl.protocol.vectors import hash_model_during
from hierfl.rounds.aggregation import ChildResult, ModelUpdate, RoundReports
from hierfl.rounds.coordinator import RoundCoordinator
from hierfl.rounds.evaluation_history import EvaluationHistory, GroupEvaluation
from hierfl.rounds.placer import ChildReply, DevicePlacer
from hierfl.rounds.state import ParentState, RoundResult
from hierfl.runs.participation import decode_absent_nodes
from hierfl.telemetry.tier_traffic import TierTraffic

MAX_CHILD_EXAMPLES = 1 << 63
"""The largest sample count that is accepted from a child, the limit of a message's field."""


@runtime_checkable
class GridWithOpeners(Protocol):
    """A grid of a replay, which has `RoundResult.openers` of the rounds in which it is known."""

    openers: Mapping[int, Sequence[str]]


@dataclass(frozen=True)
class ParentStateWriter:
    """Writes a `ParentState` as a checkpoint at the start of each round.

    Attributes:
        checkpoints: the checkpoints of the parent; None: do not write any.
        run: the run's identifier.
        get_first_needed_round: returns the earliest round whose checkpoint must be kept; the last
            two are always kept.
    """

    checkpoints: RunCheckpoints | None = None
    run: str = ""
    get_first_needed_round: Callable[[], int | None] = lambda: None

    def write(self, state: ParentState, traffic: TierTraffic, faults: FaultCounts) -> None:
        """Write a checkpoint with the state, and with the traffic and faults so far.

        Raises:
            CheckpointError: if the file cannot be written.
        """
        if self.checkpoints is not None:
            self.checkpoints.write(
                state.to_checkpoint(self.run, traffic, faults), self.get_first_needed_round()
            )


@dataclass
class RoundRunner:
    """Runs the rounds of the cloud or a region with its children, which are edges or regions.

    Attributes:
        plan: the algorithm, the codecs and the sizes.
        grid: the link to the children.
        state: the parent's state at the start of the round; each round changes it.
        sample_weights: limits the samples that count for a child.
        timeout: seconds for the children to load a base, and to run a round.
        node: the parent's name.
        write_state: called with the state at the start of each round; it may raise CheckpointError.
        higher_is_better: whether higher values of `evaluate.metric` are better.
        best: the round whose base was the best model so far, which all nodes keep; 0: unknown.
        evaluated: the devices' evaluation of the last base, and the child with the worst device;
            None if no device evaluated it.
        compared_rounds: the earlier rounds with whose bases the devices' evaluations are compared.
        evaluation_group: the devices that `evaluated` covers, and these comparisons.
        tree: the federation's nodes; None: only the absence of children is recorded.
        placer: decides which device votes at which edge; None: each at its own.
        waits_until_timeout: `quorum.wait_for_slow_edges`.
        round_start: the open round and its learning rate, at this parent.
        coordinator: tracks the children in the open round.
    """

    plan: RunPlan
    grid: BaseGrid
    state: ParentState
    sample_weights: SampleWeights
    timeout: float
    node: str = CLOUD
    write_state: Callable[[ParentState, TierTraffic, FaultCounts], None] = lambda *state: None
    higher_is_better: bool = False
    best: int = 0
    evaluated: tuple[EvaluationSums, str] | None = None
    compared_rounds: Sequence[int] = ()
    evaluation_group: GroupEvaluation | None = None
    tree: Tree | None = None
    placer: DevicePlacer | None = None
    waits_until_timeout: bool = False
    round_start: Step = field(init=False)
    coordinator: RoundCoordinator = field(init=False)
    _previous_opening: bytes = field(init=False, default=b"")
    _history: EvaluationHistory = field(init=False, default_factory=EvaluationHistory)
    _paces: RoundPaces = field(init=False)
    _holders: frozenset[int] = field(init=False, default=frozenset())  # of a base without a rate
    _nodes_below: frozenset[str] = field(init=False)  # a child cannot add other names to the state

    def __post_init__(self) -> None:
        self._nodes_below = frozenset(self.tree.names_below(self.node) if self.tree else ())
        self._paces = RoundPaces(
            self.grid.roster.membership.policy,
            has_devices=False,
            waits_until_timeout=self.waits_until_timeout,
        )

    # -- a round ---------------------------------------------------------------------------------

    def open_round(
        self, lr: np.float32, evaluate: bool = False, measures_step: bool = False
    ) -> list[Message]:
        """Send the children the model that the round starts from (the base).

        If the algorithm exchanges gradients before the first step, combine the children's
        gradients.

        Args:
            lr: the round's learning rate.
            evaluate: whether devices evaluate the base.
            measures_step: whether devices measure their best step. `lr` is 0 then, and the round is
                opened again with its rate.

        Returns:
            The messages that start the round at the children that have the base model.

        Raises:
            RunFailed: if there is no quorum.
            CheckpointError: if the state cannot be written.
        """
        self._previous_opening = self.state.opening
        self.coordinator = self._place_and_send_base(lr, evaluate, measures_step=measures_step)
        return self._make_round_requests(lr)

    def _make_round_requests(self, lr: np.float32) -> list[Message]:
        algorithm = self.plan.algorithm
        state = self.state
        self.round_start = Step(
            algorithm.settings.seed,
            self.node,
            state.round,
            0,
            lr,
            regrouped=state.placement.regrouped,
        )
        combine = partial(get_round_opening(algorithm).combine, at=self.round_start)
        ignored = set[int]()
        if isinstance(self.grid, GridWithOpeners) and state.round in self.grid.openers:
            openers = self.grid.openers[state.round]
            ignored = {node for node, name in self.grid.names.items() if name not in openers}
        state.opening = self.coordinator.combine_openings(combine, ignored)
        return self.coordinator.make_round_requests(Round(state.opening), state.buffers)

    def request_reports(self, requests: Sequence[Message], timeout: float) -> None:
        """Send the messages that `open_round` returned, and wait until the round can be closed.

        Raises:
            RunFailed: if there is no quorum any longer.
        """
        lr = self.round_start.lr
        while True:
            try:
                self.coordinator.request_reports(requests, timeout, self._paces.report_pace)
                return
            except TooFewMembers as error:
                assert self.placer is not None
                self.placer.wait_before_retry(error)
            # Too many edges were lost, so the round begins again with their devices at the others.
            self.state.opening = self._previous_opening
            self.coordinator = self._place_and_send_base(lr, evaluate=False, is_retry=True)
            requests = self._make_round_requests(lr)

    def collect_reports(self, with_each_change: bool = False) -> RoundReports:
        """Decode the children's reports, and update the algorithm's state, such as corrections.

        Args:
            with_each_change: whether to compute `ChildResult.change`, a vector for each child.

        Raises:
            RunFailed: if there is no quorum any longer.
        """
        self.coordinator.gather_reports((), self.timeout)
        earlier_state = _copy_state(self.state.algorithm) if with_each_change else {}
        mean = self._compute_change()
        self.state.edges = mean.edges
        changes = self._compute_each_change(earlier_state) if with_each_change else {}
        shares = self._compute_shares()
        mean_change = self._remove_undone_error(mean.model, changes, shares)
        examples = self._count_examples()
        # A report counts each sample once in each step.
        steps = 1 if self.sample_weights.equal else self.plan.algorithm.settings.steps
        results = {
            self.grid.names[node]: ChildResult(
                shares[node], examples[node] / steps, report.loss, report.buffers, changes.get(node)
            )
            for node, report in self.coordinator.reports.items()
        }
        return RoundReports(results, mean_change)

    def close_round(self, update: ModelUpdate) -> RoundResult:
        """Update the unquantized model; return the round's loss, participation and traffic."""
        state = self.state
        at = self.round_start
        children = self.coordinator
        shares = self._compute_shares()
        reports = [(shares[node_id], report) for node_id, report in children.reports.items()]
        names = self.grid.names
        for node_id, report in children.reports.items():
            state.traffic_below[names[node_id]] = TierTraffic.from_list(report.traffic)
        traffic = sum(state.traffic_below.values(), self.count_own_traffic())
        # The change joins the downlink's error feedback; `advance_base` encodes the sum.
        state.residual += update.change
        state.buffers = update.buffers
        state.strategy_state = update.strategy_state
        state.round = at.round + 1
        self.grid.roster.handle(events.RoundClosed([names[node] for node in children.reports]))
        absent = self._list_absent_nodes(children.reports)
        away = {}
        if self.placer is not None:
            counted = {names[node]: report for node, report in children.reports.items()}
            away = self.placer.close_round(state, counted)
            away = {device: edge for device, edge in away.items() if device not in absent}
        state.missed_rounds.update(absent)
        if turnouts := self.collect_turnouts():
            state.turnout.add_round(turnouts)
        state.last_result = RoundResult(
            absent=absent,
            away=away,
            openers=self._list_openers(),
            quantities=self._collect_quantities(reports, update.change),
            strategy_metrics=update.metrics,
            round=at.round,
            lr=float(at.lr),
            loss=sum(share * report.loss for share, report in reports),
            voters={names[node]: report.voters for node, report in children.reports.items()},
            seconds={names[node]: report.seconds for node, report in children.reports.items()},
            examples=sum(report.examples for _, report in reports),
            traffic=traffic,
            steps={
                names[node]: report.steps
                for node, report in children.reports.items()
                if report.steps
            },
        )
        return state.last_result

    def _remove_undone_error(
        self, mean: np.ndarray, changes: dict[int, np.ndarray], shares: Mapping[int, float]
    ) -> np.ndarray:
        """Return the mean change without the part that only undoes the downlink's last error.

        The unquantized model never had that error. The children's `changes` are replaced likewise.
        """
        state = self.state
        steps = self._count_gradients(shares)
        if steps <= error_feedback.SHORT_ROUND_STEPS or not (state.change and state.residual.any()):
            return mean
        sent = self.plan.downlink.decode(state.change)
        undone_share = error_feedback.estimate_undone_share(sent, steps)
        del sent  # its memory is needed for the next vector
        correction = -undone_share * state.residual
        for node_id, change in changes.items():
            changes[node_id] = change + correction
        correction += mean
        return correction

    def _count_gradients(self, shares: Mapping[int, float]) -> float:
        """Return how many gradients a device has computed in the round, as a mean by `shares`.

        A step at an unusually high rate counts as several, since it undoes as much as they do.
        """
        algorithm = self.plan.algorithm
        steps = 0.0
        for node_id, report in self.coordinator.reports.items():
            # Only with `round_time` does a report say its steps.
            edge_rounds = self._count_edge_rounds(self.grid.names[node_id])
            steps += shares[node_id] * (report.steps or edge_rounds * algorithm.settings.steps)
        usual_rate = MAX_LR_FACTOR_WITHOUT_WARNING * algorithm.lr["default"]
        rate_factor = max(1, float(self.round_start.lr) / usual_rate)
        # The shares add up to 1 only approximately.
        return round(steps) * count_local_steps(algorithm) * rate_factor

    def _count_edge_rounds(self, child: str) -> int:
        """Return the most rounds that an edge at or below a child runs in a round of this node."""
        if self.tree is None or child not in self.plan.uplinks:
            return 1
        return max(inner.rounds for inner in self.tree.below(child)) // self.tree.find(child).rounds

    def collect_turnouts(self) -> list[tuple[str, DeviceTurnout]]:
        """Return the name and the turnout of each device in the reports of the last round."""
        return [
            (name, turnout)
            for report in self.coordinator.reports.values()
            for name, turnout in decode_turnouts(report.turnout).items()
            if name in self._nodes_below
        ]

    def _collect_quantities(
        self, reports: Sequence[tuple[float, Report]], change: np.ndarray
    ) -> Quantities:
        """Return the means of the children's quantities by their shares, and the cloud's own."""
        weighted = ((share, decode_quantities(report.quantities)) for share, report in reports)
        means = average_quantities(weighted, 2 * MAX_QUANTITIES)
        if self.node != CLOUD:
            return means
        algorithm = self.plan.algorithm
        measured = algorithm.measure_cloud(self.state.algorithm, change, self.round_start)
        return means | convert_quantities(measured, "measure_cloud")

    def _list_openers(self) -> list[str] | None:
        """Return `RoundResult.openers` of the round that is being closed."""
        children = self.coordinator
        names = self.grid.names
        edges = names.keys() - self._get_region_uplinks().keys()
        has_opening = isinstance(self.plan.algorithm, RoundOpening)
        if not has_opening or edges <= children.reports.keys() & children.openers:
            return None
        return [names[node] for node in children.openers]

    def _list_absent_nodes(self, replies: Mapping[int, ChildReply]) -> list[str]:
        """Return the nodes below this parent that have no part in the replies of its children."""
        names = self.grid.names
        absent = list[str]()
        for node_id, name in names.items():
            reply = replies.get(node_id)
            if reply is None or reply.absent:
                below = self.tree.names_below(name) if self.tree else []
                absent += decode_absent_nodes(below, reply.absent) if reply else [name, *below]
        if self.placer is None:
            return absent
        by_name = {names[node_id]: reply for node_id, reply in replies.items()}
        return self.placer.correct_absent_nodes(absent, by_name)

    def _compute_shares(self) -> dict[int, float]:
        """Return the children's shares p_q of the samples that took part; their sum is 1."""
        counted = self._count_examples()
        total = sum(counted.values())
        return {node_id: examples / total for node_id, examples in counted.items()}

    def _count_examples(self) -> dict[int, int]:
        """Return the samples that count for each child that has reported, summed over the steps."""
        children = self.coordinator
        steps = self.plan.algorithm.settings.steps
        claimed = {node_id: report.examples for node_id, report in children.reports.items()}
        held = {node_id: ack.examples for node_id, ack in children.acks.items()}
        if self.placer is not None:  # the moment at which an edge was lost must not matter
            held = {node_id: held[node_id] for node_id in claimed}
        return self.sample_weights.cap_examples(claimed, steps, held)

    def _compute_each_change(self, algorithm_state: State) -> dict[int, np.ndarray]:
        """Return each child's change; `_compute_change` gives their mean by the shares."""
        reports = self.coordinator.reports
        uplinks = self._get_region_uplinks()
        shares = self._compute_shares()
        edges = [node for node in reports if node not in uplinks]
        edges_share = sum(shares[node] for node in edges)
        mean_steps = sum(shares[node] / edges_share * reports[node].steps for node in edges)
        changes = {}
        for node, report in reports.items():
            if node in uplinks:
                changes[node] = uplinks[node].decode(report.report)
                continue
            changes[node] = _merge_edge_reports(
                self.plan.algorithm,
                _copy_state(algorithm_state),
                self.state.base,
                [WeightedReport(1.0, report.report, 1.0, report.steps)],
                self.round_start,
                mean_steps,
            ).model
        return changes

    def _get_region_uplinks(self) -> dict[int, AnyCodec]:
        """Return the codecs of the children that are regions, by node id."""
        uplinks = self.plan.uplinks
        return {node: uplinks[name] for node, name in self.grid.names.items() if name in uplinks}

    def _compute_change(self) -> Change:
        """Return the change of the model, without the reports that are malformed."""
        plan = self.plan
        state = self.state
        children = self.coordinator
        uplinks = self._get_region_uplinks()

        def merge(reports: Mapping[int, WeightedReport], algorithm: State) -> Change:
            for node_id in reports.keys() - uplinks.keys():
                if (steps := reports[node_id].steps) not in plan.report_steps:
                    raise PayloadError(f"a report of {steps} steps")
            merge_models = partial(
                merge_reports, plan.algorithm, uplinks, algorithm, state.base, reports
            )
            if (drift := plan.region_drift) is None:
                return merge_models(self.round_start)
            edges = sum(report.weight for child, report in reports.items() if child not in uplinks)
            controls = [
                (report.weight, children.reports[child].control)
                for child, report in reports.items()
                if child in uplinks
            ]
            total = edges + sum(weight for weight, _ in controls) or 1.0
            # Decode first: a malformed report must leave the state unchanged.
            regions = drift.sum_regions([(weight / total, control) for weight, control in controls])
            change = merge_models(self.round_start)
            drift.close_round(algorithm, edges / total, regions)
            return change

        def merge_single_report(node_id: int) -> Change:
            # This only tests whether a report is malformed, so it must not change the state.
            copy = _copy_state(state.algorithm)
            report = children.reports[node_id]
            return merge({node_id: WeightedReport(1.0, report.report, 1.0, report.steps)}, copy)

        # A malformed report is replaced by a new one or left out, which changes the shares.
        while True:
            samples = children.count_examples()
            shares = self._compute_shares()
            total = sum(samples[node_id] for node_id in children.reports)
            weighted = {
                node_id: WeightedReport(
                    shares[node_id], report.report, samples[node_id] / total, report.steps
                )
                for node_id, report in children.reports.items()
            }
            try:
                return merge(weighted, state.algorithm)
            except PayloadError as error:
                children.repeat_round(
                    children.refuse_malformed(weighted, merge_single_report, error), self.timeout
                )

    def advance_base(self, at: Step) -> None:
        """Compute the next round's starting model (the base) from the aggregated model change.

        The change is encoded for sending to the children. The decoded change is added to the base,
        so that the parent and its children have the same model.

        Args:
            at: the round that has just finished.
        """
        self.encode_change(at)
        self.encode_correction()

    def encode_change(self, at: Step) -> None:
        """Move the base by as much of the residual as the downlink carries; see `advance_base`."""
        state = self.state
        state.change, decoded = error_feedback.encode_residual_with_rng(
            self.plan.downlink, state.residual, at.draw("downlink")
        )
        state.base = add_decoded(state.base, decoded)
        state.sends_model = False

    def encode_correction(self) -> None:
        """In a tree with regions, compute the payload for edges that goes with the next base.

        This is not done in `collect_reports`, because a region first waits for its parent's.
        """
        if (drift := self.plan.region_drift) is not None:
            self.state.edges = drift.encode_for_children(self.state.algorithm)

    def send_final_base(self, evaluate: bool = False) -> tuple[TierTraffic, FaultCounts]:
        """Send the final model to the children; return the traffic and faults of the whole run.

        Raises:
            RunFailed: if there is no quorum.
            CheckpointError: if the state cannot be written.
        """
        self.coordinator = self._place_and_send_base(np.float32(0), evaluate)
        return self.count_traffic_and_faults()

    def list_nodes_without_final_base(self) -> list[str]:
        """Return the nodes below that lack the final model, once it has been sent.

        This includes the nodes below a child that is lost since, which miss the end of the run.
        """
        acks = self.coordinator.acks
        return self._list_absent_nodes(
            {node_id: ack for node_id, ack in acks.items() if self.grid.is_attached(node_id)}
        )

    def count_traffic_and_faults(self) -> tuple[TierTraffic, FaultCounts]:
        """Return the traffic of all links below, and the faults of all nodes below."""
        traffic = sum(self.state.traffic_below.values(), self.count_own_traffic())
        faults = sum(self.state.faults_below.values(), self._count_own_faults())
        return traffic, faults

    def count_own_traffic(self) -> TierTraffic:
        """Return the traffic between this parent and its children over the whole run."""
        ledger = self.grid.ledger
        regions = self.plan.uplinks
        return self.state.traffic + TierTraffic(
            edges=ledger.traffic(lambda child: child not in regions),
            regions=ledger.traffic(lambda child: child in regions),
        )

    def _count_own_faults(self) -> FaultCounts:
        return self.state.faults + self.grid.faults()

    def _place_and_send_base(
        self, lr: np.float32, evaluate: bool, is_retry: bool = False, measures_step: bool = False
    ) -> RoundCoordinator:
        """Send the base; if devices can move, place them anew until enough edges take part."""
        is_final = not (lr or measures_step)
        while self.placer is not None:
            self.placer.place_devices(self.state, is_retry, is_final)
            try:
                children = self._send_base(lr, evaluate, measures_step)
            except TooFewMembers as error:
                self.placer.wait_before_retry(error)
            else:
                self.placer.record_placement(children.acks)
                # No base follows the final one. So the devices of an edge that was lost just now
                # get it from their next edges.
                if not (is_final and self.placer.has_lost_member()):
                    return children
            is_retry = True
        return self._send_base(lr, evaluate, measures_step)

    def _send_base(self, lr: np.float32, evaluate: bool, measures_step: bool) -> RoundCoordinator:
        """Write the state, then send the base to the children."""
        state = self.state
        algorithm = self.plan.algorithm
        # Write first: after a crash, no child may be ahead of the parent's checkpoint.
        write = partial(self.write_state, state, self.count_own_traffic(), self._count_own_faults())
        base_hash = hash_model_during(state.base, write)
        round_ = state.round
        last = Round(state.opening)

        def redo() -> tuple[int, RequestContent]:
            return round_ - 1, last

        references = [*self.compared_rounds, round_] if evaluate else []

        placement = "" if self.placer is None else state.placement.to_text()

        def complete(base: Base) -> Base:
            base = replace(base, placement=placement, measures_step=measures_step)
            return replace(base, evaluate=evaluate, best=self.best, references=references)

        children = RoundCoordinator(
            self.grid,
            round_,
            complete(state.make_change_base(lr)),
            lambda: complete(state.make_whole_base(lr, algorithm)),
            base_hash,
            redo,
            max_examples=MAX_CHILD_EXAMPLES,
            sample_weights=self.sample_weights,
            recovery_bytes=4 * algorithm.layout.d,
            is_region_model=self.node != CLOUD,
        )
        # A region that has missed the first round's rate goes on with a later base.
        holders = self._holders if round_ == 1 else frozenset()
        children.distribute_base(self.timeout, self._paces, children.base.is_final, holders)
        self._holders = frozenset(children.acks if measures_step else ())
        for node_id, ack in children.acks.items():
            name = self.grid.names[node_id]
            state.traffic_below[name] = TierTraffic.from_list(ack.traffic)
            state.faults_below[name] = FaultCounts.from_list(ack.faults)
            for device, samples in decode_samples(ack.device_samples).items():
                if device in self._nodes_below:
                    state.device_samples[device] = samples
        self.evaluated = children.merge_child_evaluations(self.higher_is_better)
        self.evaluation_group = None
        if self.evaluated is not None and references:
            self.evaluation_group = self._history.add_round(
                references, children.parse_child_evaluations(), self.evaluated[0]
            )
        return children


def _copy_state(state: State) -> State:
    return {name: array.copy() for name, array in state.items()}


def merge_reports(
    algorithm: Algorithm,
    uplinks: Mapping[int, AnyCodec],
    state: State,
    base: np.ndarray,
    reports: Mapping[int, WeightedReport],
    at: Step,
) -> Change:
    """Combine the reports of edges and regions into the round's change of the model.

    Args:
        algorithm: combines the reports of edges.
        uplinks: the codecs of the children that are regions.
        state: the parent's algorithm state, changed in place.
        base: the base of the round, float32[d].
        reports: the reports by child, in the topology's order.
        at: the round.

    Raises:
        PayloadError: if a report is malformed; the state is unchanged then.
    """
    if not uplinks.keys() & reports.keys():
        return _merge_edge_reports(algorithm, state, base, list(reports.values()), at)
    model = np.zeros(algorithm.layout.d, np.float32)
    for child, report in reports.items():
        if child in uplinks:
            model += np.float32(report.share) * uplinks[child].decode(report.payload)
    edges = [report for child, report in reports.items() if child not in uplinks]
    if not edges:
        return Change(model)
    total = sum(report.share for report in edges)
    weight = sum(report.weight for report in edges)
    among_edges = [
        replace(report, share=report.share / total, weight=report.weight / weight)
        for report in edges
    ]
    change = _merge_edge_reports(algorithm, state, base, among_edges, at)
    return replace(change, model=model + np.float32(total) * change.model)


def _merge_edge_reports(
    algorithm: Algorithm,
    state: State,
    base: np.ndarray,
    reports: Sequence[WeightedReport],
    at: Step,
    mean_steps: float = 0.0,
) -> Change:
    """Return the algorithm's change, with the weight decay of a round's steps.

    With `round_time`, `mean_steps` is T of the module's formula; 0: the mean over `reports`.
    """
    settings = algorithm.settings
    steps: float = settings.steps
    if all(report.steps for report in reports):
        steps = mean_steps or sum(report.share * report.steps for report in reports)
        reports = [replace(report, share=report.share * steps / report.steps) for report in reports]
    change = algorithm.change(state, reports, at)
    if not settings.weight_decay:
        return change
    decay = compute_weight_decay(algorithm, base, float(at.lr), steps)
    return replace(change, model=change.model + decay)
