"""Runs the rounds of a cluster, which is an edge with its devices.

On any grid, the edge sends the base to the devices, takes a decision at every step, and reports to
its parent. Ballots, decisions and reports are opaque bytes here; the algorithm interprets them.
A base is the global model from which a round starts.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

import numpy as np

from hierfl.algorithms.base import State, Step
from hierfl.algorithms.opening import get_round_opening
from hierfl.algorithms.schedule import decode_learning_rate
from hierfl.checkpoint.state import Checkpoint, bytes_to_array, prefix_state_arrays
from hierfl.checkpoint.store import CheckpointStore
from hierfl.checkpoint.sync_rule import can_sync_in_background
from hierfl.codecs import add_decoded
from hierfl.config import CLOUD, Config
from hierfl.edge.device_selection import DeviceSelector
from hierfl.edge.hooked_voting import HookedVotingRound
from hierfl.edge.journal import DecisionJournal
from hierfl.edge.masked_sums import MaskedSumCollector
from hierfl.edge.masked_voting import MaskedVotingRound
from hierfl.edge.present_devices import PresentDeviceSampler
from hierfl.edge.trained_model import TrainedWeights
from hierfl.edge.voting import VotingRound
from hierfl.errors import CheckpointError, PayloadError, RunFailed, TooFewMembers
from hierfl.link.base_grid import BaseGrid
from hierfl.link.traffic import FaultCounts, TwoWayTraffic
from hierfl.membership import events
from hierfl.membership.pacing import RoundPaces
from hierfl.membership.parent import ParentMembership
from hierfl.membership.policy import count_round_members
from hierfl.numerics.client_sampling import encode_positions, sample_devices
from hierfl.numerics.layout import Layout
from hierfl.planning.plan import RunPlan, make_plan
from hierfl.protocol.messages import Base, BaseAck, OutOfSync, Redo, Report
from hierfl.protocol.model_warnings import merge_model_warnings
from hierfl.protocol.placement import DevicePlacement
from hierfl.protocol.privacy_history import encode_history
from hierfl.protocol.sample_weights import SampleWeights
from hierfl.protocol.vectors import (
    FLOAT32_LE,
    hash_model,
    vector_from_bytes,
    vector_to_bytes,
    view_finite_vector,
)
from hierfl.rounds.adaptation import AdaptationPoller
from hierfl.rounds.coordinator import RoundCoordinator
from hierfl.rounds.evaluation_history import EvaluationHistory
from hierfl.rounds.follower import InnerNodeFollower, decode_whole_model
from hierfl.runs.participation import encode_absent_nodes
from hierfl.runs.step_record import RoundRecord, StepVoters, compute_decision_crc
from hierfl.telemetry.progress import NodeProgress, StepDone
from hierfl.telemetry.tier_traffic import TierTraffic

log = logging.getLogger(__name__)

MAX_DEVICE_EXAMPLES = 1 << 31
"""The most samples that a device may report: the sum over all devices and steps of a round stays
below 2^63."""

_ELECTORATE_FIELDS = ("examples", "devices", "most_examples")


class EdgeCluster(InnerNodeFollower):
    """Runs rounds at an edge: sends devices the model, holds their votes, reports to the parent.

    Args:
        name: the edge's name.
        grid: the link to the devices.
        config: the federation's resolved configuration.
        send_progress: sends progress to the cloud.
        store: stores a checkpoint at the start of each round; None: no checkpoints.
        record_round: called with (run, record of the steps) after each round.

    Attributes:
        plan: the algorithm, codecs and message sizes; set with the first base.
        model: the current base, float32[d]; set with the first base. The array is never modified,
            so it can be shared without a copy.
        state: the edge's algorithm state; set with the first base.
        journal: the decisions of the last round that this process has run; None before its first
            round.
        placement: the round's placement of devices; empty if they cannot move.
        on_disk_failure: called when `disk_failure` is set.
        disk_failure: with `failover`, why the edge cannot write checkpoints and so takes no part
            until it is started again; "" if it can.
    """

    def __init__(
        self,
        name: str,
        grid: BaseGrid,
        config: Config,
        send_progress: Callable[[NodeProgress], None],
        store: CheckpointStore | None = None,
        record_round: Callable[[str, RoundRecord], None] = lambda run, made: None,
    ) -> None:
        start = Step(config.seed, name, 0, 0, np.float32(0))
        super().__init__(start, config.rounds_of(name), store)
        self.plan: RunPlan
        self.model: np.ndarray
        self.state: State
        self.journal: DecisionJournal | None = None
        self.placement = DevicePlacement()
        self.disk_failure = ""
        self.on_disk_failure: Callable[[], None] = lambda: None
        self._min_devices = count_round_members(config, name)
        # A device that has lost a round's checkpoint needs the decisions of the one before, too.
        recovery_rounds = 2 if store and can_sync_in_background(config, name) else 1
        self._recovery_steps = recovery_rounds * config.algorithm.most_steps
        self._has_trained = False  # whether steps have changed the state since the round's start
        self._masked_sums = MaskedSumCollector(config, name, grid) if config.is_masked else None
        sum_masked = self._masked_sums.sum_adaptations if self._masked_sums else None
        self.poll_adaptation = AdaptationPoller(config, grid, sum_masked).poll
        self._grid = grid
        self._config = config
        self._send_progress = send_progress
        self._record_round = record_round
        self._sample_weights = SampleWeights(
            config.weights == "equal", config.data.max_examples, grid.names
        )
        self._base = Base(0)  # the parent's message, without the model and the edges' payload
        self._sends_model = False  # whether the parent's change came with the exact model
        self._parent_opening = b""  # the parent's result of the last round's opening
        self._opening = b""  # the edge's contribution to this round's opening
        self._own_devices = config.tree.clusters[name]
        self._selector = DeviceSelector(config, name) if config.algorithm.selection else None
        self._sampler = PresentDeviceSampler(config, name, grid)
        self._sampled: tuple[str, ...] = ()  # see `RoundRecord.sampled`
        self._evaluation_history = EvaluationHistory(has_devices=True)
        self._paces = RoundPaces(grid.roster.membership.policy, has_devices=True)
        self._coordinator: RoundCoordinator  # in this round
        self._skipped_round_record: RoundRecord  # the record of this round, if the cloud skips it
        # Counts in addition to the grid's: those of earlier processes, and abstentions.
        self._traffic = TwoWayTraffic.from_list([])
        self._faults = FaultCounts()

    @property
    def is_finished(self) -> bool:
        """Whether the edge has completed the round that starts from its current base model."""
        return self._report is not None

    def load_trained_model(self) -> TrainedWeights | None:
        """Read the run's best model, or else the last one; None if there is no checkpoint."""
        # Without the algorithm's state, which can be several times as large.
        checkpoint = self._read_best_checkpoint(("base", "payload.buffers"))
        return TrainedWeights.from_checkpoint(checkpoint)

    def finish_run(self) -> None:
        """Mark the run as finished, and delete the saved vote results, which no device needs."""
        if self.notes_path is not None:
            with suppress(OSError):
                self.notes_path.unlink()
        super().finish_run()

    # -- the base, see `RoundFollower` -------------------------------------------------------------

    def apply_base(self, round_: int, base: Base) -> BaseAck | OutOfSync:
        """Move to a round's starting model; with `failover`, a bad disk does not end the run."""
        if not self.disk_failure:
            try:
                return super().apply_base(round_, base)
            except CheckpointError as error:
                if self._config.failover is None:
                    raise
                log.error("%s; this edge takes no part until it is started again", error)
                self.disk_failure = error.message
                self.on_disk_failure()
        raise TooFewMembers(self.disk_failure)

    def _hash_base(self) -> str:
        return hash_model(self.model)

    def _can_apply_change(self, round_: int, base: Base) -> bool:
        placement = DevicePlacement.from_text(base.placement)
        is_skipped = self.start.node in placement.skipped
        if is_skipped or self._list_devices(placement) != self._list_devices(self.placement):
            # The last round did not count, or some of its devices are at other edges now.
            return 0 < self.start.round == round_ - 1
        return super()._can_apply_change(round_, base)

    def _update_placement(self, base: Base) -> None:
        placement = self._parse_placement(base)
        has_changed = placement != self.placement
        if self._has_trained and (has_changed or self._report is None):
            self._restart_round(self.start.round)
        self._base = replace(self._base, placement=base.placement)
        self._set_placement(placement)
        if has_changed:
            self._write_checkpoint(self._to_checkpoint())

    def _parse_placement(self, base: Base) -> DevicePlacement:
        """Return a base's placement; raise PayloadError if it has a device that is not allowed."""
        placement = DevicePlacement.from_text(base.placement)
        if not all(name in self._grid.roster for name in placement.list_guests(self.start.node)):
            raise PayloadError(f"a placement with a device that may not use {self.start.node}")
        return placement

    def _set_placement(self, placement: DevicePlacement) -> None:
        self.placement = placement
        self.start = replace(self.start, regrouped=placement.regrouped)

    def _list_devices(self, placement: DevicePlacement) -> list[str]:
        return placement.list_devices(self.start.node, self._own_devices)

    def _enter_round(self, start: Step, restored: bool = False) -> Step:
        super()._enter_round(start, restored)
        self._has_trained = False
        self._set_placement(DevicePlacement.from_text(self._base.placement))
        return self.start

    def _load_base(self, start: Step, base: Base) -> bool:
        placement = self._parse_placement(base)
        # Only validates the buffers, before any state is changed.
        vector_from_bytes(base.buffers, len(base.buffers) // FLOAT32_LE.itemsize)
        if base.is_whole:
            layout, model = decode_whole_model(base)
            # If the run starts over, the state of a later round must be discarded.
            is_first = start.round == 1
            plan = self._resolve_plan(layout, base.buffers, is_first)
            state = self.state if self.start.round and not is_first else plan.algorithm.edge_state()
            if base.edges:
                plan.algorithm.receive_all(state, base.edges)
            self.plan = plan
            self.state = state
            self.model = model
            self._parent_opening = b""
        else:
            change = self.plan.downlink.decode(base.change)
            exact = view_finite_vector(base.model, change.size).copy() if base.model else None
            if base.edges:
                self.plan.algorithm.receive(self.state, base.edges)
            self.plan.algorithm.observe(self.state, change)
            self.model = add_decoded(self.model, change) if exact is None else exact
            del change  # its memory is needed for the checkpoint
        if start.node in placement.skipped:
            self.plan.algorithm.renew_edge_state(self.state)
        if self._selector is not None:
            self._selector.begin_round(forgets=start.round == 1 or start.node in placement.skipped)
        # The edge acknowledged the previous base but made no report: the parent skipped that round.
        if self._ack is not None and self._report is None:
            self._record_round(self.run_id, self._skipped_round_record)
        self._base = replace(base, model=b"", layout="", edges=b"")
        self._sends_model = bool(base.change and base.model)
        self._enter_round(replace(start, zeros=self.plan.algorithm.settings.zeros))
        self._save_decisions()
        self._write_checkpoint(self._to_checkpoint())
        return True

    def _save_decisions(self) -> None:
        """Save the last round's decisions, which a device needs if it and the edge restart."""
        if self._checkpoints is not None and (redo := self._make_redo_from_journal()) is not None:
            values = {name: getattr(redo, name) for name in _ELECTORATE_FIELDS}
            arrays = {
                str(i): bytes_to_array(one) for i, one in enumerate([redo.opening, *redo.decisions])
            }
            self._checkpoints.write_notes(
                Checkpoint(self.run_id, self.start.round - 1, arrays, values)
            )

    def _resolve_plan(self, layout: Layout, buffers: bytes, is_first: bool = False) -> RunPlan:
        """Return the plan for a whole model; raise PayloadError if the run has another layout."""
        if is_first or not self.start.round:
            return make_plan(self._config, layout, len(buffers) // FLOAT32_LE.itemsize)
        if layout != self.plan.algorithm.layout:
            raise PayloadError("a model whose layout differs from this run's")
        return self.plan

    def _continue_finished_run(self, start: Step, base: Base) -> None:
        if base.change and base.model:
            self.model = view_finite_vector(base.model, self.model.size).copy()
        self.start = start
        self._base = replace(self._base, lr=base.lr)
        self._write_checkpoint(self._to_checkpoint())

    def _to_checkpoint(self) -> Checkpoint:
        base = self._base
        arrays = {
            "base": self.model,
            "payload.change": bytes_to_array(base.change),
            "payload.buffers": bytes_to_array(base.buffers),
            "payload.answered": bytes_to_array(self._parent_opening),
            **prefix_state_arrays(self.state),
        }
        traffic, faults = self._count_traffic_and_faults()
        return Checkpoint(
            self.run_id,
            self.start.round,
            arrays,
            {
                "lr": base.lr,
                "layout": self.plan.algorithm.layout.to_json(),
                "traffic": [*traffic.to_list()],
                "faults": [*faults.to_list()],
                **({"sends_model": True} if self._sends_model else {}),
                **({"placement": base.placement} if base.placement else {}),
                **({"selection": self._selector.to_text()} if self._selector else {}),
            },
        )

    def _restore_checkpoint(self, checkpoint: Checkpoint) -> Step:
        lr = checkpoint.get_value("lr", int)
        layout = Layout.from_json(checkpoint.get_value("layout", str))
        change, buffers, parent_opening = (
            checkpoint.get_bytes(f"payload.{name}") for name in ("change", "buffers", "answered")
        )
        base = checkpoint.get_array("base", np.float32)
        start = replace(self.start, lr=decode_learning_rate(lr))
        if base.size != layout.d:
            raise CheckpointError(f"it has {base.size} coordinates, not {layout.d}")
        plan = self._resolve_plan(layout, buffers)
        self.state = checkpoint.get_algorithm_state(plan.algorithm.edge_state())
        if self._selector is not None:
            self._selector.restore(checkpoint.get_value("selection", str))
        self.plan = plan
        self.model = base
        self._parent_opening = parent_opening
        placement = str(checkpoint.values.get("placement", ""))
        self._base = Base(lr, change, buffers=buffers, placement=placement)
        self._sends_model = bool(checkpoint.values.get("sends_model"))
        zeros = self.plan.algorithm.settings.zeros
        return self._enter_round(replace(start, round=checkpoint.round, zeros=zeros), restored=True)

    def _resume_from_checkpoint(self, checkpoint: Checkpoint) -> Step:
        traffic = TwoWayTraffic.from_list(checkpoint.get_int_list("traffic"))
        faults = FaultCounts.from_list(checkpoint.get_int_list("faults"))
        start = self._restore_checkpoint(checkpoint)
        self._traffic = traffic
        self._faults = faults
        return start

    def _count_traffic_and_faults(self) -> tuple[TwoWayTraffic, FaultCounts]:
        """Return the traffic and the faults of the run so far, on the devices' links."""
        grid = self._grid
        return self._traffic + grid.ledger.traffic(), self._faults + grid.faults()

    # -- the devices -----------------------------------------------------------------------------

    def _sync_children(self, evaluate: bool) -> BaseAck:
        if evaluate and self._masked_sums is not None:
            ack = self._sync_children(evaluate=False)
            summed = self._masked_sums.sum_evaluations(self.start.round, self._coordinator.acks)
            if summed is None:
                return ack
            sent = TierTraffic(self._count_traffic_and_faults()[0]).to_list()
            return summed.add_to_ack(replace(ack, evaluated=summed.sums.to_bytes(), traffic=sent))
        devices = self._send_base(evaluate)
        # A stuck device has to redo the last round, whose decisions this edge has lost. Running
        # that round again recreates them; failing that, the device gets the whole model.
        if devices.stuck_children and not self.placement.regrouped and self._repeat_last_round():
            devices = self._send_base(evaluate)
        if devices.stuck_children:
            devices.exchange_messages(devices.reset_stuck(), self._config.quorum.step_timeout)
        combine = partial(get_round_opening(self.plan.algorithm).combine, at=self.start)
        self._coordinator = devices
        self._opening = devices.combine_openings(combine)
        evaluated = devices.merge_child_evaluations(self._config.evaluate.higher_is_better)
        if evaluated is not None:
            evaluation, worst = evaluated
            log.log(
                logging.INFO if evaluation.is_finite else logging.WARNING,
                "round %d: the worst %s is %g, of %s",
                self.start.round - 1,
                self._config.evaluate.metric,
                evaluation.worst,
                worst,
            )
        examples = {self._grid.names[one]: ack.examples for one, ack in devices.acks.items()}
        at_start = {1: StepVoters(examples)}
        self._skipped_round_record = RoundRecord(
            self.start.round, devices.hash[:16], at_start, [], sampled=self._sampled
        )
        traffic, faults = self._count_traffic_and_faults()
        ack = BaseAck(
            hash=devices.hash,
            examples=sum(devices.count_examples().values()),
            opening=self._opening,
            traffic=TierTraffic(traffic).to_list(),
            faults=faults.to_list(),
            evaluated=evaluated[0].to_bytes() if evaluated else b"",
            devices=len(examples),
            privacy=encode_history(devices.bound_privacy_histories()),
            warnings=merge_model_warnings(devices.acks.values()),
        )
        if evaluated is None or not self._references:
            return ack
        group = self._evaluation_history.add_round(
            self._references, devices.parse_child_evaluations(), evaluated[0]
        )
        return group.add_to_ack(ack)

    def _send_base(self, evaluate: bool) -> RoundCoordinator:
        """Send the base; return when all devices have it, or a quorum does after the timeout.

        Devices that cannot repeat the last round are in `RoundCoordinator.stuck_children`.
        """
        algorithm = self.plan.algorithm
        config = self._config
        model = self.model
        base = replace(self._base, evaluate=evaluate, references=[])
        if self._sends_model:
            base = replace(base, model=vector_to_bytes(model))
        names = self._grid.names
        placed = [*names]
        if config.moves_devices:
            placed = self._choose_members()
            own_part = self.placement.restrict_to_edge(self.start.node, self._own_devices)
            base = replace(base, placement=own_part.to_text(), references=self._references)
        # With `round_time`, devices learn only from the next base how many steps a round had.
        if config.algorithm.round_time and (last := self._find_redo_request()) is not None:
            base = replace(base, steps=len(last[1].decisions) + 1)
        sampled = self._sample_devices([names[node_id] for node_id in placed])
        if self._sampler.is_needed:
            self._sampled = tuple(names[placed[position]] for position in sorted(sampled))
        if self._selector is not None or (sampled and self._sampler.is_needed):
            base = replace(base, selected=encode_positions(sampled))
        devices = RoundCoordinator(
            self._grid,
            self.start.round,
            base,
            lambda: replace(
                base, change=b"", model=vector_to_bytes(model), layout=algorithm.layout.to_json()
            ),
            hash_model(model),
            self._find_redo_request,
            max_examples=MAX_DEVICE_EXAMPLES,
            sample_weights=self._sample_weights,
            recovery_bytes=4 * algorithm.layout.d
            + self._recovery_steps * algorithm.decision_size(len(names)),
            resting=names.keys() - {placed[position] for position in sampled},
            children_build_model=True,
            is_region_model=config.tree.parent_of(self.start.node) != CLOUD,
        )
        devices.distribute_base(config.quorum.step_timeout, self._paces, self._has_final_base)
        return devices

    def _sample_devices(self, names: list[str]) -> set[int]:
        """Return the positions in `names` of the devices that take part in the round."""
        if self._sampler.is_needed:
            return self._sampler.sample_devices(self.start.round, names, self._choose_devices)
        return self._choose_devices(names)

    def _choose_devices(self, names: list[str]) -> set[int]:
        start = self.start
        if self._selector is not None and names and start.round <= self._total_rounds:
            return self._selector.select_devices(start.round, names)
        share = self._config.algorithm.participation
        return sample_devices(self._config.seed, start.node, start.round, share, len(names))

    def _choose_members(self) -> list[int]:
        """Return the node ids of the placed devices; those that are not lost become members."""
        roster = self._grid.roster
        placed = [roster[name] for name in self._list_devices(self.placement)]
        roster.handle(events.DevicesPlaced(self.start.round, behind=self.placement.behind))
        roster.set_members([device.name for device in placed], self._min_devices)
        for device in placed:
            if reason := roster.ask(ParentMembership.explain_absence, device.member):
                roster.dismiss(device, reason)
        return [device.node_id for device in placed]

    def _list_unfinished_devices(self) -> list[str]:
        """Return the placed devices that have left the round, or have not taken part in it."""
        if not self._config.moves_devices:
            return []
        placed = map(self._grid.roster.__getitem__, self._list_devices(self.placement))
        return [
            device.name for device in placed if device.place.is_out or not device.member.in_round
        ]

    def _make_redo_from_journal(self) -> Redo | None:
        """Return the last round's decisions; None if this process has not run that round."""
        journal = self.journal
        return journal.make_redo() if journal and journal.round == self.start.round - 1 else None

    def _find_redo_request(self) -> tuple[int, Redo] | None:
        """Return (last round, request to repeat it), from memory or disk; None if unknown."""
        last = self.start.round - 1
        if (redo := self._make_redo_from_journal()) is not None:
            return last, redo
        if (
            self._checkpoints is None
            or (notes := self._checkpoints.read_notes()) is None
            or notes.round != last
        ):
            return None
        opening, *decisions = (notes.get_bytes(str(i)) for i in range(len(notes.arrays)))
        examples, devices, max_examples = (
            notes.get_value(name, int) for name in _ELECTORATE_FIELDS
        )
        return last, Redo(examples, devices, decisions, opening, max_examples)

    def _repeat_last_round(self) -> bool:
        """Repeat the last round with all devices; return False if its checkpoint is missing.

        This is needed if a device has lost its state of that round, and its decisions are not on
        disk: after a power failure, or because an earlier release has run the round.
        """
        round_ = self.start.round
        # Read before `_restart_round` replaces it with the value of the round before.
        parent_opening = self._parent_opening
        if not self._restart_round(round_ - 1):
            return False
        self.run_round(round_ - 1, parent_opening)
        if not self._restart_round(round_):
            raise RunFailed(f"the checkpoint of round {round_} is gone")
        return True

    # -- the steps -------------------------------------------------------------------------------

    def _train_round(self, parent_opening: bytes) -> Report:
        algorithm = self.plan.algorithm
        devices = self._coordinator
        answer = b""
        if self._opening and parent_opening:
            answer = get_round_opening(algorithm).respond(self._opening, parent_opening, self.start)
        voting = _choose_voting_class(self._config)(
            self._config, algorithm, self.state, self.start, devices, answer, self._report_progress
        )
        self.abstaining = voting.abstaining
        members = sum(device.member.in_round for device in self._grid.roster)
        if self._config.moves_devices and members < self._min_devices:
            raise TooFewMembers(f"only {members} of its devices are left")
        self._has_trained = True
        examples = {self._grid.names[one]: ack.examples for one, ack in devices.acks.items()}
        try:
            self._run_steps(voting, devices)
        except RunFailed as error:
            voters = [one for one in self._grid.roster if one.node_id not in devices.resting]
            left = sum(device.member.in_round for device in voters)
            if not left:
                raise TooFewMembers("all of its voters are lost") from error
            if self._config.is_masked and self._config.moves_devices and left < self._min_devices:
                raise TooFewMembers(f"only {left} of its voters are left") from error
            is_deserted = self._sampler.can_replace_voters([one.node_id for one in voters])
            if not (is_deserted and self._restart_round(self.start.round)):
                raise
            log.warning("round %d begins again with other devices", self.start.round)
            self._ack = self._sync_children(evaluate=False)
            return self._train_round(parent_opening)
        finishers = [one.name for one in self._grid.roster if one.voter.has_voted]
        self._grid.roster.handle(events.RoundClosed(finishers))
        self._faults += FaultCounts(abstained=voting.abstained)
        if self._selector is not None:
            self._selector.record_round(self.start.round, examples, voting.compute_device_losses())
        self.journal = voting.journal
        self._parent_opening = parent_opening
        decisions = [compute_decision_crc(decision) for decision in voting.journal.decisions]
        self._record_round(
            self.run_id,
            RoundRecord(
                self.start.round,
                devices.hash[:16],
                voting.electorates,
                decisions,
                sampled=self._sampled,
            ),
        )
        return replace(
            voting.make_report(),
            traffic=TierTraffic(self._count_traffic_and_faults()[0]).to_list(),
            absent=encode_absent_nodes(
                [*self._own_devices, *self.placement.list_guests(self.start.node)],
                {*voting.list_absent_devices()},
            ),
            unfinished=self._list_unfinished_devices(),
        )

    def _run_steps(self, voting: VotingRound, devices: RoundCoordinator) -> None:
        """Run all steps of a round.

        Ballots are counted in the grid's event loop, if it has one. This thread sends the base to
        devices that lack it; they vote from then on.

        Raises:
            RunFailed: if too many devices are lost for the quorum, or no device can vote.
        """
        with self._grid.steps(voting, self._config.quorum.step_timeout) as steps:
            for event in steps:
                # An event is the node id of a device that lacks the base, or a device's reply.
                if isinstance(event, int):
                    node_id = event
                    next_messages = [*devices.make_base_messages([event])]
                else:
                    node_id = event.metadata.src_node_id
                    next_messages = [*devices.handle_reply(event, steps.lose)]
                next_messages += devices.reset_stuck()
                steps.ask(next_messages)
                if not next_messages and (ack := devices.get_child_state(node_id).ack):
                    # Through `steps`, because only the event loop may change `voting`.
                    steps.call(voting.add_voter, node_id, ack.examples)
                    steps.has_base(node_id)

    def _report_progress(self, step: int, voters: int, rate: float) -> None:
        traffic = self._grid.ledger.traffic()
        payload = traffic.up.payload + traffic.down.payload
        self._send_progress(StepDone(self.start.round, step, rate, voters, payload))


def _choose_voting_class(config: Config) -> type[VotingRound]:
    if config.is_masked:
        return MaskedVotingRound
    if config.faults.colluding or (config.channel is not None and not config.channel.averages):
        return HookedVotingRound
    return VotingRound
