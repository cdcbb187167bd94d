"""How an edge goes back to a checkpoint, and what it keeps for devices that have gone back.

A checkpoint holds the edge's state at a round's start. A device that is restarted at the end of a
round must repeat that round to restore its momentum, so the edge also keeps that round's decisions.
"""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np

from hierfl.algorithms.base import Step
from hierfl.algorithms.schedule import decode_learning_rate
from hierfl.checkpoint.state import Checkpoint, JsonValue, bytes_to_array, prefix_state_arrays
from hierfl.checkpoint.store import RunCheckpoints
from hierfl.edge.cluster_model import ClusterModel
from hierfl.edge.device_selection import DeviceSelector
from hierfl.edge.journal import DecisionJournal
from hierfl.edge.run_account import ClusterAccount
from hierfl.errors import CheckpointError
from hierfl.link.traffic import FaultCounts, TwoWayTraffic
from hierfl.numerics.layout import Layout
from hierfl.protocol.messages import Base, Redo

_ELECTORATE_FIELDS = ("examples", "devices", "most_examples")
_ANSWERED_STEPS_FIELD = "answered_steps"


class ClusterRecovery:
    """Makes and restores an edge's checkpoints, and keeps what is needed to repeat its last round.

    Args:
        model: the base and the algorithm state.
        account: the counts of traffic and faults.
        selector: remembers earlier rounds for `algorithm.selection`; None without it.
        max_lost_steps: the most steps that a restarted device has to repeat.

    Attributes:
        journal: the decisions of the last round that this process has run; None before its first.
        parent_opening: the parent's result of the last round's opening.
        has_trained: whether steps have changed the state since the round's checkpoint.
    """

    def __init__(
        self,
        model: ClusterModel,
        account: ClusterAccount,
        selector: DeviceSelector | None,
        max_lost_steps: int,
    ) -> None:
        self.journal: DecisionJournal | None = None
        self.parent_opening = b""
        self.has_trained = False
        self._model = model
        self._account = account
        self._selector = selector
        self._max_lost_steps = max_lost_steps

    # -- the edge's checkpoints ------------------------------------------------------------------

    def make_checkpoint(self, run: str, round_: int) -> Checkpoint:
        """Return the state at the start of a round; arrays are not copied."""
        model = self._model
        message = model.message
        arrays = {
            "base": model.weights,
            "payload.change": bytes_to_array(message.change),
            "payload.buffers": bytes_to_array(message.buffers),
            "payload.answered": bytes_to_array(self.parent_opening),
            **prefix_state_arrays(model.state),
        }
        return Checkpoint(
            run,
            round_,
            arrays,
            {
                "lr": message.lr,
                "layout": model.plan.algorithm.layout.to_json(),
                "traffic": [*self._account.count_traffic().to_list()],
                "faults": [*self._account.count_faults().to_list()],
                **({"sends_model": True} if model.sends_model else {}),
                **({"placement": message.placement} if message.placement else {}),
                **({"selection": self._selector.to_text()} if self._selector else {}),
            },
        )

    def restore_checkpoint(self, checkpoint: Checkpoint, at: Step) -> Step:
        """Go back to a checkpoint from the step `at`, and return its round's start.

        Traffic and faults keep their counts, since the link has carried the lost steps too.

        Raises:
            HierflError: if the checkpoint is of another model or algorithm; nothing changes then.
        """
        model = self._model
        lr = checkpoint.get_value("lr", int)
        layout = Layout.from_json(checkpoint.get_value("layout", str))
        change, buffers, parent_opening = (
            checkpoint.get_bytes(f"payload.{name}") for name in ("change", "buffers", "answered")
        )
        weights = checkpoint.get_array("base", np.float32)
        start = replace(at, round=checkpoint.round, lr=decode_learning_rate(lr))
        if weights.size != layout.d:
            raise CheckpointError(f"it has {weights.size} coordinates, not {layout.d}")
        plan = model.resolve_plan(layout, buffers)
        state = checkpoint.get_algorithm_state(plan.algorithm.edge_state())
        if self._selector is not None:
            self._selector.restore(checkpoint.get_value("selection", str))
        model.set_model(plan, weights, state)
        placement = str(checkpoint.values.get("placement", ""))
        model.message = Base(lr, change, buffers=buffers, placement=placement)
        model.sends_model = bool(checkpoint.values.get("sends_model"))
        self.parent_opening = parent_opening
        return start

    def resume_from_checkpoint(self, checkpoint: Checkpoint, at: Step) -> Step:
        """Restore the previous process's checkpoint, with its counts; see `restore_checkpoint`."""
        traffic = TwoWayTraffic.from_list(checkpoint.get_int_list("traffic"))
        faults = FaultCounts.from_list(checkpoint.get_int_list("faults"))
        start = self.restore_checkpoint(checkpoint, at)
        self._account.resume_counts(traffic, faults)
        return start

    # -- the last round, for devices that repeat it ----------------------------------------------

    def keep_round(self, journal: DecisionJournal, parent_opening: bytes) -> None:
        """Keep what is needed to repeat a round that has just ended."""
        self.journal = journal
        self.parent_opening = parent_opening

    def make_round_end_checkpoint(self, run: str) -> Checkpoint:
        """Return the state after the round of `keep_round`, with that round's journal."""
        journal = self.journal
        assert journal is not None, "a round has ended"
        checkpoint = self.make_checkpoint(run, journal.round)
        payloads = [journal.opening_answer, *journal.decisions]
        arrays = {f"journal.{i}": bytes_to_array(payload) for i, payload in enumerate(payloads)}
        values: dict[str, JsonValue] = {
            "steps": len(journal.decisions),
            "electorate": [*journal.electorate],
            _ANSWERED_STEPS_FIELD: json.dumps(journal.answered_steps),
        }
        if self._selector is not None:
            values["observed"] = json.dumps(self._selector.observed)
        return replace(
            checkpoint,
            arrays={**checkpoint.arrays, **arrays},
            values={**checkpoint.values, **values},
        )

    def restore_finished_round(self, checkpoint: Checkpoint) -> None:
        """Restore what `make_round_end_checkpoint` has added to an ordinary checkpoint."""
        examples, devices, max_examples = checkpoint.get_int_list("electorate")
        electorate = examples, devices, max_examples
        journal = DecisionJournal(checkpoint.round, electorate, checkpoint.get_bytes("journal.0"))
        for step in range(1, checkpoint.get_value("steps", int) + 1):
            journal.close_step(checkpoint.get_bytes(f"journal.{step}"))
        journal.answered_steps = json.loads(checkpoint.get_value(_ANSWERED_STEPS_FIELD, str))
        if self._selector is not None:
            self._selector.observed = json.loads(checkpoint.get_value("observed", str))
        self.journal = journal
        self.has_trained = True

    def save_decisions(self, run: str, round_: int, files: RunCheckpoints | None) -> None:
        """Save a finished round's decisions, which a device needs if it and the edge restart."""
        if files is not None and (redo := self._make_redo_from_journal(round_)) is not None:
            values = {name: getattr(redo, name) for name in _ELECTORATE_FIELDS}
            if self.journal is not None and self.journal.answered_steps:
                values[_ANSWERED_STEPS_FIELD] = json.dumps(self.journal.answered_steps)
            arrays = {
                str(i): bytes_to_array(payload)
                for i, payload in enumerate([redo.opening, *redo.decisions])
            }
            files.write_notes(Checkpoint(run, round_, arrays, values))

    def find_redo(self, round_: int, files: RunCheckpoints | None) -> Redo | None:
        """Return the request to repeat a finished round, from memory or disk; None if unknown."""
        if (redo := self._make_redo_from_journal(round_)) is not None:
            return redo
        if files is None or (notes := files.read_notes()) is None or notes.round != round_:
            return None
        opening, *decisions = (notes.get_bytes(str(i)) for i in range(len(notes.arrays)))
        examples, devices, max_examples = (
            notes.get_value(name, int) for name in _ELECTORATE_FIELDS
        )
        return Redo(examples, devices, decisions, opening, max_examples)

    def find_answered_steps(
        self, round_: int, files: RunCheckpoints | None, device: str
    ) -> list[int]:
        """Return a device's `DecisionJournal.answered_steps` of a round that `find_redo` has."""
        if self.journal is not None and self.journal.round == round_:
            return self.journal.answered_steps.get(device, [])
        if files is None or (notes := files.read_notes()) is None or notes.round != round_:
            return []
        steps_by_device = json.loads(str(notes.values.get(_ANSWERED_STEPS_FIELD, "{}")))
        return [*steps_by_device.get(device, [])]

    def count_recovery_bytes(self, devices: int) -> int:
        """Return the bytes that one device of a cluster needs to recover: a model and decisions."""
        algorithm = self._model.plan.algorithm
        return 4 * algorithm.layout.d + self._max_lost_steps * algorithm.decision_size(devices)

    def _make_redo_from_journal(self, round_: int) -> Redo | None:
        journal = self.journal
        return journal.make_redo() if journal and journal.round == round_ else None
