"""The checkpoints of a node on disk, in a folder STATE/RUN for each run.

Each checkpoint is a file NAME.ROUND.state with a checksum, written atomically and synced to the
disk. The last two are kept, so that a node can go back by one round if its parent or a child has
to, and the one of the best model. The cloud also keeps those whose models it has not evaluated yet.

An unfinished run can be resumed later, even if the node took part in other runs since. The
checkpoints of a finished run are removed when the node joins another run.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, TypeVar

from hierfl.checkpoint.state import Checkpoint, JsonValue, read_checkpoint, serialize_checkpoint
from hierfl.errors import CheckpointError, HierflError, IncompatibleReleaseError, PayloadError
from hierfl.file_names import NodeFiles
from hierfl.process.replace_file import replace_file
from hierfl.process.retry import retry_temporary_errors

log = logging.getLogger(__name__)

RECENT_CHECKPOINTS_KEPT = 2

_RUN_ID_PATTERN = re.compile(r"[A-Za-z0-9_-]{1,64}")

T = TypeVar("T")


class RunCheckpoints:
    """The checkpoints of one node in one run.

    Args:
        folder: the run's checkpoint folder, created with the first checkpoint.
        name: the node's name.
        run: the run's identifier; None: do not check it.
        config: see `Checkpoint`.

    Attributes:
        pinned_rounds: the rounds whose checkpoints are never pruned; the best model's round is
            first.
    """

    def __init__(
        self,
        folder: Path,
        name: str,
        run: str | None = None,
        config: Mapping[str, JsonValue] | None = None,
    ) -> None:
        self._folder = folder
        self._name = name
        self._run = run
        self._config = config or {}
        self.pinned_rounds: Sequence[int] = ()
        # Cached, since listing is slow if many devices share the folder.
        self._written_rounds: list[int] | None = None
        self._has_failed = False

    def write(self, checkpoint: Checkpoint, needed: int | None = None) -> None:
        """Write a checkpoint, and remove those that are not needed any more.

        Args:
            checkpoint: the checkpoint.
            needed: see `prune`; by default the last two are kept.

        Raises:
            CheckpointError: if this fails; earlier checkpoints are unchanged.
        """
        parts = serialize_checkpoint(replace(checkpoint, config=self._config, node=self._name))
        path = self.get_path(checkpoint.round)
        try:
            if self._has_failed:  # a disk that stays full must not hold up every round
                self._write(parts, path)
            else:
                retry_temporary_errors(lambda: self._write(parts, path), f"write {path}")
            self._has_failed = False
        except OSError as error:
            self._has_failed = True
            raise CheckpointError(
                f"cannot write {path}: {error.strerror}",
                "Free disk space or repair the folder, and start again: the last valid checkpoint "
                "is kept.",
            ) from error
        before = self.list_rounds() if self._written_rounds is None else self._written_rounds
        # Later checkpoints are stale if the node has gone back. Old files are removed only now, so
        # that a crash always leaves a valid checkpoint.
        self._remove(self.get_path(round_) for round_ in before if round_ > checkpoint.round)
        self._written_rounds = [round_ for round_ in before if round_ < checkpoint.round]
        self._written_rounds.append(checkpoint.round)
        self.prune(checkpoint.round if needed is None else needed)

    def prune(self, needed: int) -> None:
        """Remove the checkpoints before round `needed`, except the last two and pinned rounds.

        Raises:
            CheckpointError: if this fails.
        """
        rounds = self.list_rounds() if self._written_rounds is None else self._written_rounds
        first = min([needed, *(round_ + 1 - RECENT_CHECKPOINTS_KEPT for round_ in rounds[-1:])])
        left = [round_ for round_ in rounds if round_ >= first or round_ in self.pinned_rounds]
        self._remove(self.get_path(round_) for round_ in rounds if round_ not in left)
        self._written_rounds = left

    def _write(self, parts: Sequence[bytes | memoryview], path: Path) -> None:
        make_private_folder(self._folder)
        _move_aside_if_folder(path)
        _move_aside_if_folder(self._partial_path)
        replace_file(path, *parts, temporary=self._partial_path, mode=0o600)

    def read(self, round_: int) -> Checkpoint | None:
        """Return the checkpoint of a round, or None if there is no valid one.

        A damaged checkpoint is logged, and its file is kept.
        """
        return self.restore(round_, _return_unchanged)

    def read_last(self) -> Checkpoint | None:
        """Return the last valid checkpoint, or None."""
        return self.restore_last(_return_unchanged)

    def read_best_or_last(self, arrays: Container[str] | None = None) -> Checkpoint | None:
        """Return the best model's checkpoint (first valid of `pinned_rounds`), or else the last."""
        rounds = [*self.pinned_rounds, *reversed(self.list_rounds())]
        found = (self.restore(round_, _return_unchanged, arrays) for round_ in rounds)
        return next(filter(None, found), None)

    def restore_last(self, unpack: Callable[[Checkpoint], T]) -> T | None:
        """Apply `unpack` to the newest usable checkpoint and return the result; None if none is."""
        found = (self.restore(round_, unpack) for round_ in reversed(self.list_rounds()))
        return next((result for result in found if result is not None), None)

    def restore(
        self, round_: int, unpack: Callable[[Checkpoint], T], arrays: Container[str] | None = None
    ) -> T | None:
        """Apply `unpack` to a round's checkpoint and return the result; None if it is unusable.

        Args:
            round_: the round.
            unpack: called with the checkpoint. If it raises HierflError, it must not have changed
                anything.
            arrays: the names of the arrays to load; None: all.

        Raises:
            IncompatibleReleaseError: if only another release can read the checkpoint.
        """
        try:
            return unpack(self._load(round_, arrays))
        except FileNotFoundError:
            return None
        except IncompatibleReleaseError:
            # Not damage: treating it so would discard a run that another release can resume.
            raise
        except (OSError, HierflError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            log.error("cannot use %s: %s", self.get_path(round_), reason)
            return None

    def list_valid_rounds(self) -> list[int]:
        """Return the rounds with a valid checkpoint; errors are not logged."""
        found = []
        for round_ in self.list_rounds():
            with suppress(OSError, CheckpointError):
                found.append(self._load(round_).round)
        return found

    def _load(self, round_: int, arrays: Container[str] | None = None) -> Checkpoint:
        with _open_regular_file(self.get_path(round_)) as file:
            checkpoint = read_checkpoint(file, arrays)
        if checkpoint.node != self._name:
            raise CheckpointError(f"the checkpoint belongs to {checkpoint.node}")
        if checkpoint.round != round_:
            raise CheckpointError(f"the checkpoint belongs to round {checkpoint.round}")
        if self._run not in (None, checkpoint.run):
            raise CheckpointError("the checkpoint belongs to another run")
        return checkpoint

    def list_rounds(self) -> list[int]:
        """Return the rounds with a checkpoint, valid or not, in order."""
        pattern = NodeFiles(self._folder, self._name).checkpoint_pattern
        try:
            names = [entry.name for entry in self._folder.iterdir()]
        except OSError:
            return []
        return sorted(int(match[1]) for name in names if (match := pattern.fullmatch(name)))

    def read_modified_time(self) -> float:
        """Return the time of the last checkpoint in seconds since 1970; 0 if there is none."""
        times = [0.0]
        for path in map(self.get_path, self.list_rounds()):
            with suppress(OSError):
                times.append(path.stat().st_mtime)
        return max(times)

    def mark_finished(self) -> None:
        """Keep only the last checkpoint, and mark the run as finished; see `remove_finished`."""
        with suppress(OSError, CheckpointError):  # then more files are kept than needed
            if self.list_rounds():
                self._finished_path.touch(mode=0o600)
            self.keep_last()

    def keep_last(self) -> None:
        """Remove all checkpoints but the last, with which a finished run can be continued.

        Raises:
            CheckpointError: if this fails.
        """
        self._remove(map(self.get_path, self.list_rounds()[:-1]))

    def unmark_finished(self) -> None:
        """Remove the mark of `mark_finished`, because the run continues."""
        with suppress(OSError):
            self._finished_path.unlink(missing_ok=True)

    @property
    def is_finished(self) -> bool:
        """Whether the run is marked as finished."""
        return self._finished_path.exists()

    def remove_finished(self) -> None:
        """Remove all checkpoints if the run is finished.

        Raises:
            CheckpointError: if this fails.
        """
        if self.is_finished:
            own = [self.notes_path, self._partial_path, self._finished_path]
            own += self._folder.glob(f"{self.notes_path.name}.*")
            self._remove([*map(self.get_path, self.list_rounds()), *own])
            with suppress(OSError):  # not empty: other nodes use it too
                self._folder.rmdir()

    def mark_damaged(self) -> None:
        """Rename all checkpoints to NAME.ROUND.damaged, so that they are kept but not used.

        Raises:
            CheckpointError: if this fails.
        """
        for path in map(self.get_path, self.list_rounds()):
            try:
                path.rename(path.with_suffix(".damaged"))
            except OSError as error:
                raise CheckpointError(f"cannot rename {path}: {error.strerror}") from error

    def _remove(self, paths: Iterable[Path]) -> None:
        for path in paths:
            try:
                _move_aside_if_folder(path)
                path.unlink(missing_ok=True)
            except OSError as error:
                raise CheckpointError(f"cannot remove {path}: {error.strerror}") from error

    @property
    def notes_path(self) -> Path:
        """The path of the node's cache file, which is kept as long as the run's checkpoints."""
        return NodeFiles(self._folder, self._name).notes

    def write_notes(self, checkpoint: Checkpoint) -> None:
        """Write a cache of recomputable results to `notes_path`; unsynced, and may fail."""
        parts = serialize_checkpoint(replace(checkpoint, node=self._name))
        with suppress(OSError):
            replace_file(
                self.notes_path, *parts, temporary=self._partial_path, durable=False, mode=0o600
            )

    def read_notes(self) -> Checkpoint | None:
        """Return the cache that `write_notes` wrote last; None if it is missing or damaged."""
        with (
            suppress(OSError, CheckpointError, IncompatibleReleaseError),
            _open_regular_file(self.notes_path) as file,
        ):
            return read_checkpoint(file)
        return None

    @property
    def _finished_path(self) -> Path:
        return NodeFiles(self._folder, self._name).finished

    @property
    def _partial_path(self) -> Path:
        """The file to which a checkpoint is written before it is renamed."""
        return NodeFiles(self._folder, self._name).partial_checkpoint

    def get_path(self, round_: int) -> Path:
        """Return the file of a round's checkpoint."""
        return NodeFiles(self._folder, self._name).locate_checkpoint(round_)


class CheckpointStore:
    """The checkpoints of one node in all its runs.

    Args:
        folder: the state folder, which other nodes may use too.
        name: the node's name.
        config: see `Checkpoint`.
    """

    def __init__(
        self, folder: Path, name: str, config: Mapping[str, JsonValue] | None = None
    ) -> None:
        self._folder = folder
        self._name = name
        self._config = config

    def make_sibling_store(self, part: str) -> CheckpointStore:
        """Return a store for another part of the node's state."""
        return CheckpointStore(self._folder, f"{self._name}.{part}", self._config)

    def open_run(self, run: str) -> RunCheckpoints:
        """Return the node's checkpoints of a run.

        Raises:
            PayloadError: if `run` is not a valid identifier.
        """
        # The id comes from a peer and becomes a folder name, so it must not contain a path.
        if not _RUN_ID_PATTERN.fullmatch(run):
            raise PayloadError(f"{run!r:.80} as a run's identifier")
        return RunCheckpoints(self._folder / run, self._name, run, self._config)

    def list_runs(self) -> list[str]:
        """Return the runs with checkpoints, valid or not, newest first."""
        found = [run for run in self._list_run_folders() if self.open_run(run).list_rounds()]
        return sorted(found, key=lambda run: (-self.open_run(run).read_modified_time(), run))

    def find_current_run(self) -> str | None:
        """Return the newest run with a valid checkpoint, or None."""
        return next(
            (run for run in self.list_runs() if self.open_run(run).list_valid_rounds()), None
        )

    def is_last_run_finished(self) -> bool:
        """Return whether the node's newest run is finished, and had this configuration."""
        run = self.find_current_run()
        if run is None or not self.open_run(run).is_finished:
            return False
        last = self.open_run(run).read_last()
        return last is not None and last.config == self._config

    def join_run(self, run: str) -> RunCheckpoints:
        """Return the node's checkpoints of a run that it joins.

        The node's checkpoints of other, finished runs are removed.

        Raises:
            PayloadError: if `run` is not a valid identifier.
        """
        checkpoints = self.open_run(run)
        checkpoints.unmark_finished()
        for other in self._list_run_folders():
            if other != run:
                with suppress(CheckpointError):  # old files do no harm
                    self.open_run(other).remove_finished()
        return checkpoints

    def _list_run_folders(self) -> list[str]:
        try:
            return sorted(
                entry.name
                for entry in self._folder.iterdir()
                if _RUN_ID_PATTERN.fullmatch(entry.name)
            )
        except OSError:
            return []


def make_private_folder(folder: Path) -> None:
    """Create a folder that only its owner can read, if it does not exist.

    Raises:
        OSError: if this fails.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    if not folder.is_dir():
        raise NotADirectoryError(20, "Not a directory", str(folder))


def _return_unchanged(checkpoint: Checkpoint) -> Checkpoint:
    return checkpoint


def _move_aside_if_folder(path: Path) -> None:
    """If `path`, which should be a file, is a folder, rename it to NAME.damaged.

    Raises:
        OSError: if this fails.
    """
    if path.is_dir():
        path.rename(path.with_suffix(".damaged"))


def _open_regular_file(path: Path) -> BinaryIO:
    """Open a regular file; for a pipe, raise an error instead of blocking."""
    if not path.is_file() and path.exists():
        raise CheckpointError("it is not a regular file")
    return path.open("rb")
