"""Keeps a device's `context.state` on its disk, and undoes the messages that are repeated.

After a restart, a parent may send a message again that the device has already answered. The app
would then change its state twice for one round. So the device saves a version of the state after
each message that changes the state, with that message's position in the run. Before each message,
the device goes back to the last version on which the message builds; see `MessageStamp.follows`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

from flwr.app import Context, Message, RecordDict

from hierfl.apps.serialized_state import SerializedState
from hierfl.apps.state_records import (
    MessageStamp,
    RunPosition,
    StateChange,
    StateReport,
    TierPosition,
    attach_state_report,
)
from hierfl.checkpoint.state import Checkpoint, JsonValue
from hierfl.checkpoint.store import CheckpointStore
from hierfl.errors import CheckpointError

log = logging.getLogger(__name__)

STATE_PART = "context"
"""The part of a device's checkpoints that has its `context.state`."""

CLOSED_BATCHES_KEPT = 2
"""The cloud may not have saved its last closed batch, and then needs the state before that one."""

MAX_BATCHES_KEPT = 8
"""Limits the disk if a ServerApp never pulls the replies to a batch, which then stays open."""


@dataclass
class _StateVersion:
    """A version of `context.state`, as it was after a message that has changed the state.

    Attributes:
        number: how many messages have changed the state; the `round` of its checkpoint.
        position: the message's position in the run.
        unsaved: the state, if its checkpoint could not be written.
        objects: the records that have held this version in this process, as long as anything refers
            to these records.
    """

    number: int
    position: RunPosition
    unsaved: SerializedState | None = None
    objects: Mapping[str, Any] = field(default_factory=dict)


class DeviceStateKeeper:
    """Gives each message of a run the `context.state` that it would have had without any restart.

    A changed state is synced to the disk before the reply leaves: once the cloud has saved the
    reply, nobody can repeat the message. If the disk fails, the versions stay in memory.

    Args:
        store: the device's checkpoints.
        name: the device's name.
        run: the run's identifier.

    Raises:
        PayloadError: if `run` is not a valid identifier.
        IncompatibleReleaseError: if a later release has written the checkpoints.
    """

    def __init__(self, store: CheckpointStore, name: str, run: str) -> None:
        self._name = name
        self._run = run
        # A part of its own, which a topology's device in the same folder does not take for a model.
        self._checkpoints = checkpoints = store.make_sibling_store(STATE_PART).join_run(run)
        found = (
            checkpoints.restore(number, _read_version, ()) for number in checkpoints.list_rounds()
        )
        self._versions = [*filter(None, found)]
        self._current = SerializedState()
        self._is_loaded = not self._versions  # whether `_current` is the last of the versions
        self._problem = ""  # why the state is not on the disk
        attempts = [version.position[0].attempt for version in self._versions]
        self._former_attempts = {*attempts}.difference(attempts[-1:])

    def is_superseded(self, stamp: MessageStamp) -> bool:
        """Return whether a message is from a process of the cloud that another has replaced."""
        return bool(stamp.position) and stamp.position[0].attempt in self._former_attempts

    def answer_message(
        self,
        app: Callable[[Message, Context], Message],
        message: Message,
        context: Context,
        stamp: MessageStamp,
    ) -> Message:
        """Call the app with the state that a stamp asks for; save and report the new state."""
        self._former_attempts.update(stamp.replayed)
        self._restore_state(context, stamp)
        before = self._last_number
        reply = app(message, context)
        try:
            self._save_state(SerializedState.from_records(context.state), stamp)
        except TypeError as error:
            self._note_problem(str(error))
        else:
            self._note_objects(context)
        is_reported = self._versions or self._problem or stamp.has_states
        if stamp.position and is_reported and isinstance(reply, Message):
            change = StateChange(self._name, before, self._last_number)
            unsaved = {self._name: self._problem} if self._problem else {}
            attach_state_report(reply, StateReport((change,), unsaved))
        return reply

    def finish_run(self) -> None:
        """Keep only the last state, until the device joins another run.

        The run is not marked as finished if the disk lacks that state.
        """
        if self._problem and self._versions and self._versions[-1].unsaved:
            self._write_last_version(self._current)
        if not self._problem:
            self._checkpoints.mark_finished()

    @property
    def _last_number(self) -> int:
        return self._versions[-1].number if self._versions else 0

    def _restore_state(self, context: Context, stamp: MessageStamp) -> None:
        versions = self._versions
        while stamp.position and versions and not stamp.follows(versions[-1].position):
            versions.pop()
            self._is_loaded = False
        if self._is_loaded:
            return
        self._current = self._load_last_version()
        self._is_loaded = True
        objects = versions[-1].objects if versions else {}
        replace_state(context, self._current.to_records(context.state), objects)
        self._note_objects(context)
        # This attempt may change nothing, and a restart must not bring the former one back.
        with suppress(CheckpointError):  # the next write reports a failed disk
            self._checkpoints.remove_after(self._last_number)

    def _note_objects(self, context: Context) -> None:
        if self._versions:
            self._versions[-1].objects = WeakValueDictionary(dict(context.state))

    def _load_last_version(self) -> SerializedState:
        """Return the last state that can be read, and forget the versions after it."""
        while self._versions:
            last = self._versions[-1]
            state = last.unsaved or self._checkpoints.restore(
                last.number, SerializedState.from_checkpoint
            )
            if state is not None:
                return state
            self._versions.pop()
        return SerializedState()

    def _save_state(self, state: SerializedState, stamp: MessageStamp) -> None:
        if state == self._current and not self._problem:
            return
        if state != self._current or not self._versions:
            self._versions.append(_StateVersion(self._last_number + 1, stamp.position))
            self._versions = _select_needed_versions(self._versions, stamp)
            self._current = state
        self._write_last_version(state)

    def _write_last_version(self, state: SerializedState) -> None:
        version = self._versions[-1]
        values: dict[str, JsonValue] = {"position": [[*tier] for tier in version.position]}
        self._checkpoints.pinned_rounds = [kept.number for kept in self._versions]
        try:
            self._checkpoints.write(
                Checkpoint(self._run, version.number, state.to_arrays(), values)
            )
        except CheckpointError as error:
            version.unsaved = state
            self._note_problem(f"{error.message}; free disk space or repair the folder")
        else:
            self._problem = ""

    def _note_problem(self, problem: str) -> None:
        if not self._problem:
            log.warning("%s does not save its context.state: %s", self._name, problem)
        self._problem = problem


def replace_state(context: Context, records: RecordDict, objects: Mapping[str, Any]) -> None:
    """Reset `context.state` to an earlier state, in place.

    A client that the app caches may refer to the state object or to its records.

    Args:
        context: the app's context.
        records: a copy of the earlier state.
        objects: the records that have held the earlier state. The present records may be other
            objects, which the app also uses under another name.
    """
    context.state.clear()
    for name, record in records.items():
        context.state[name] = record
        kept: Any = objects.get(name)
        if kept is not record and type(kept) is type(record):
            # `update` would refuse a list to which the app has appended a value of another type.
            vars(kept).update(vars(record))
            context.state[name] = kept


def _read_version(checkpoint: Checkpoint) -> _StateVersion:
    position = tuple(TierPosition(*tier) for tier in checkpoint.get_value("position", list))
    return _StateVersion(checkpoint.round, position)


def _select_needed_versions(
    versions: list[_StateVersion], stamp: MessageStamp
) -> list[_StateVersion]:
    """Return the versions to which a restart of the device or of any parent can go back."""
    last_by_batch = {version.position[0].batch: version.number for version in versions}
    open_count = sum(batch >= stamp.first_open for batch in last_by_batch)
    kept_count = min(open_count + CLOSED_BATCHES_KEPT, MAX_BATCHES_KEPT)
    needed = [*last_by_batch.values()][-kept_count:]
    for depth in range(1, len(stamp.position) + 1):
        # The node at this depth would begin again with the message that it is answering.
        earlier = [
            version.number
            for version in versions
            if version.position[:depth] != stamp.position[:depth]
        ]
        needed += earlier[-1:]
    return [version for version in versions if version.number in needed]
