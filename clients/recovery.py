"""How a device goes back to a checkpoint, and catches up from there.

A checkpoint holds the device's state at a round's start. The edge's decisions bring the weights up
to date, but not the momentum, which depends on each gradient. So a device that has lost its state
computes its earlier ballots again, from the same minibatches. A device that was only slow skips
these ballots. If a run can go on without a node, the edge names the steps of the device's ballots.
"""

from __future__ import annotations

import zlib
from dataclasses import replace

from hierfl.algorithms.base import Step
from hierfl.checkpoint.state import Checkpoint
from hierfl.checkpoint.store import RunCheckpoints
from hierfl.checkpoint.stored_vector import InMemoryVector, OnDiskVector
from hierfl.clients.location import DeviceLocation
from hierfl.clients.replica import BaseReplica
from hierfl.clients.round_state import DeviceRoundState
from hierfl.protocol.vectors import FLOAT32_LE


class DeviceRecovery:
    """Makes and restores a device's checkpoints, and knows which ballots the device has lost.

    Args:
        replica: the device's copy of the model, with its algorithm state.
        location: the device's cluster.
        last_step: see the attribute.
        has_named_steps: the run's `are_steps_named`.

    Attributes:
        last_step: the round's last step. With `round_time`, only the next base tells which step was
            the last.
        has_gone_back: whether the device has returned to the round's start. If the edge then moves
            on before the device's last vote, the cause is a restart, not a late vote.
        reset_round: see `BaseAck`.
    """

    def __init__(
        self,
        replica: BaseReplica,
        location: DeviceLocation,
        last_step: int,
        has_named_steps: bool = False,
    ) -> None:
        self.last_step = last_step
        self.has_gone_back = False
        self.reset_round = 0
        self._has_named_steps = has_named_steps
        self._replica = replica
        self._location = location
        self._is_in_step = False  # whether the state has the effect of all ballots that were sent
        self._has_reconnected = False  # since the device's last vote

    # -- what must be computed again -------------------------------------------------------------

    def note_vote(self) -> None:
        """Note that the device has answered a request, and so has made up for all lost ballots.

        The steps that close meanwhile have no ballot of the device. A device that is slower than
        the others would never catch up if it computed ballots for these steps, too.
        """
        self._is_in_step = True
        self._has_reconnected = False

    def note_connection(self) -> None:
        """Note a new connection; the device's last ballot may have been lost with the old one."""
        self._has_reconnected = True

    def note_answered_steps(self) -> None:
        """Note that the edge has named the round's ballots, so the device need not guess them."""
        self._is_in_step = True
        self._has_reconnected = False
        self.has_gone_back = False

    def has_lost_ballot(self, progress: DeviceRoundState) -> bool:
        """Return whether the device must vote again before it applies the next decision."""
        return not self._is_in_step and progress.voted == progress.applied

    def has_lost_state(self, progress: DeviceRoundState, step: int) -> bool:
        """Return whether a restart has cost the device ballots before a step that it repeats."""
        return not self._is_in_step and progress.voted != step - 1

    def note_redone_round(self) -> None:
        """Note that a finished round was repeated; ballots of the next one may be lost, too."""
        self._is_in_step = False

    def must_repeat_round(self, progress: DeviceRoundState) -> bool:
        """Return whether the device must repeat its round before it can begin the next one."""
        if self._has_named_steps and self._has_reconnected and not progress.rests:
            return True  # the edge's request to repeat it names the steps that count
        was_only_late = self._is_in_step and not self.has_gone_back
        return progress.voted < self.last_step and not (progress.rests or was_only_late)

    def note_next_round(self) -> None:
        """Note that a new round begins."""
        self.has_gone_back = False

    def note_repeated_round(self) -> None:
        """Note that the device is at the start of a round in which it may have voted before."""
        self._is_in_step = False
        self.has_gone_back = True

    def note_lost_model(self) -> None:
        """Note that the device has no model, as before its first round."""
        self._is_in_step = False
        self.has_gone_back = False

    # -- a round's start -------------------------------------------------------------------------

    def make_checkpoint(self, run: str, start: Step, progress: DeviceRoundState) -> Checkpoint:
        """Return the state at the start of a round; arrays are not copied."""
        checkpoint = self._replica.to_checkpoint(run, start, progress.rests)
        if self.reset_round:
            checkpoint = _add_values(checkpoint, reset_round=self.reset_round)
        if self._location.can_move:
            checkpoint = _add_values(checkpoint, placement=self._location.placement.to_text())
        return self._add_selection(checkpoint)

    def restore_checkpoint(self, checkpoint: Checkpoint, at: Step) -> tuple[Step, DeviceRoundState]:
        """Go back to a checkpoint from the step `at`; return its round's start and progress.

        Raises:
            CheckpointError: if the checkpoint belongs to another model or algorithm.
            PayloadError: if it has the device at an unknown edge.
        """
        start, rests = self._replica.restore_checkpoint(checkpoint, at)
        values = checkpoint.values
        self._location.join_cluster(str(values.get("placement", "")), _get_selection(checkpoint))
        self.reset_round = 0
        if "reset_round" in values:
            self.reset_round = checkpoint.get_value("reset_round", int)
        self.note_repeated_round()
        return start, DeviceRoundState(rests)

    def keep_base(self, checkpoint: Checkpoint, files: RunCheckpoints | None) -> None:
        """Keep a round's starting model for the next change: in its file, or else as a copy."""
        base = checkpoint.arrays["base"]
        if files is None:
            self._replica.base = InMemoryVector(base.copy())
        else:
            checksum = zlib.crc32(base.astype(FLOAT32_LE, copy=False).data)
            path = files.get_path(checkpoint.round)
            self._replica.base = OnDiskVector(path, "base", base.size, checksum)

    # -- the middle of a round -------------------------------------------------------------------

    def export_state(self, run: str, start: Step, progress: DeviceRoundState) -> Checkpoint:
        """Return the whole state, with which another process can continue the round."""
        replica = self._replica
        checkpoint = replica.add_mid_round_state(replica.to_checkpoint(run, start, progress.rests))
        if progress.answered_steps:
            steps = " ".join(map(str, progress.answered_steps))
            checkpoint = _add_values(checkpoint, answered=steps, first_step=progress.first_step)
        return _add_values(
            self._add_selection(checkpoint),
            weight=start.weight,
            applied=progress.applied,
            voted=progress.voted,
            weighted=progress.weighted,
            in_step=self._is_in_step,
            repeated=self.has_gone_back,
        )

    def import_state(self, checkpoint: Checkpoint, at: Step) -> tuple[Step, DeviceRoundState]:
        """Restore the result of `export_state`; see `restore_checkpoint`.

        Raises:
            CheckpointError: if the checkpoint lacks a value, or belongs to another model.
        """
        applied, voted = (checkpoint.get_value(name, int) for name in ("applied", "voted"))
        weighted, is_in_step, has_gone_back = (
            checkpoint.get_value(name, bool) for name in ("weighted", "in_step", "repeated")
        )
        weight = checkpoint.get_value("weight", float)
        start, rests = self._replica.restore_checkpoint(checkpoint, at)
        self._location.selected = _get_selection(checkpoint)
        self._is_in_step = is_in_step
        self.has_gone_back = has_gone_back
        progress = DeviceRoundState(rests, applied, voted, weighted)
        if "answered" in checkpoint.values:
            progress.answered_steps = [*map(int, checkpoint.get_value("answered", str).split())]
            progress.first_step = checkpoint.get_value("first_step", int)
        return replace(start, weight=weight), progress

    def _add_selection(self, checkpoint: Checkpoint) -> Checkpoint:
        selected = self._location.selected
        return _add_values(checkpoint, selected=selected) if selected else checkpoint


def _get_selection(checkpoint: Checkpoint) -> str:
    return str(checkpoint.values.get("selected", ""))


def _add_values(checkpoint: Checkpoint, **values: str | float) -> Checkpoint:
    return replace(checkpoint, values={**checkpoint.values, **values})
