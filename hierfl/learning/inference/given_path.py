"""Makes sure that the user's loader answers for the file or folder that a command was given.

Such a loader gets only a folder, `root`. It may ignore that folder, or read another file in it,
or take its test samples from elsewhere.
"""

from __future__ import annotations

import filecmp
import hashlib
import os
import shutil
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

import torch

from hierfl.config import CLOUD, Config
from hierfl.config.user_modules import has_own_loader
from hierfl.errors import ConfigError, DataError, HierflError
from hierfl.learning.data.fingerprints import hash_samples
from hierfl.learning.data.types import Data, Node
from hierfl.learning.inference.altered_copy import copy_half, link_file
from hierfl.learning.runtime.frozen_dicts import list_leaves
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import OptionalTrial
from hierfl.learning.training.node_data import find_local_devices, make_node
from hierfl.learning.training.tasks import Task
from hierfl.process.opened_files import is_imported_file, watch_opened_files

PYTHON_ADVICE = "In Python, hierfl.load_model(RUN).predict(inputs) takes any inputs."

MIN_RANKED_SAMPLES = 6
"""Fewer samples can have the same order by chance."""

MAX_RANKED_SAMPLES = 32


def isolate_file(file: Path, task: Task) -> Path:
    """Return a temporary folder that has only a file, for as long as the task that reads it."""
    scratch = mkdtemp(prefix="hierfl-")
    weakref.finalize(task, shutil.rmtree, scratch, ignore_errors=True)
    folder = Path(scratch, Path(os.path.abspath(file)).parent.name)  # never ".."
    folder.mkdir(exist_ok=True)
    link_file(file, folder / file.name)
    return folder


@contextmanager
def require_reading(config: Config, task: Task, name: str, path: Path) -> Iterator[set[Path]]:
    """Refuse the data that the block loads if they do not come from a path.

    Args:
        config: the configuration whose `data.root` stands for the path.
        task: the model's task.
        name: the node whose data the block loads.
        path: the file or folder that the user has given.

    Yields:
        The real paths of the files that the user's loader has opened so far.

    Raises:
        ConfigError: if the user's loader has not opened the path, and has data without it too.
    """
    if not has_own_loader(config, task):
        yield set()
        return
    try:
        with watch_opened_files() as opened:
            yield opened
    except HierflError as error:
        if path.is_file() and config.data.dataset.name is not None:
            note = f"Your loader got a folder with only {path.name}; for more, give their folder."
            error.hint = f"{error.hint or ''}\n{note}".strip()
        raise
    if any(file.is_relative_to(path.resolve()) and file.exists() for file in opened):
        return
    # A compiled library opens files unseen, and a Dataset may open them later.
    if _has_data_without_root(config, task, make_node(config, name)):
        raise ConfigError(
            str(path),
            f"the loader of {config.data_name} does not read this path, but finds its data itself",
            f"Let it read its files from `root` (in a task: `node.root`). {PYTHON_ADVICE}",
        )


@dataclass
class LoaderTrial:
    """Calls the user's loader with other data, to see on what its samples depend.

    Attributes:
        task: the model's task, whose `data.root` stands for the path.
        load: returns the sample sets that a task loads from its `data.root`.
        path: the file or folder that the user has given.
        data: the result of `load` for the path.
        opened: the real paths of the files that the loader has opened for this result.
    """

    task: Task
    load: Callable[[Task], Data]
    path: Path
    data: Data
    opened: set[Path]

    def require_dependence(self, run: Config) -> None:
        """Raise ConfigError if the samples that would get answers are the same for other data.

        These data are each half of the path's. If the loader fails on those, and also reads files
        elsewhere, they are the data of a device of `run`, the model's configuration.
        """
        is_foreign = False
        with OptionalTrial("other data"):
            # A file without known rows, such as a pickled test set, is whole in one of the halves.
            is_foreign = all(map(self._has_same_answers_for_half, (False, True)))
            if not is_foreign:
                return
        if not is_foreign and run.data.root is not None and self._reads_other_files():
            with OptionalTrial("a device's data"):
                root = make_node(run, find_local_devices(run)[0]).root
                is_foreign = not self._shares_file(root) and self._has_same_answers(root)
        if is_foreign:
            raise ConfigError(
                str(self.path),
                f"the loader of {run.data_name} takes the samples that would get answers from "
                "elsewhere: they stay the same if these data change",
                "Let it read its test samples from `root` (in a task: `node.root`), or return only "
                f"the samples of that folder if the node's role is cloud. {PYTHON_ADVICE}",
            )

    def require_whole_files(self) -> None:
        """Raise DataError if the loader divides a file into training and test samples."""
        train, test = self.data.train, self.data.test
        if train is None or test is None or not len(train):
            return
        is_divided = self.path.is_file() and len(train) != len(test)
        if self.path.is_dir() and (files := self._list_read_files()):
            with TemporaryDirectory(prefix="hierfl-") as scratch, OptionalTrial("a shorter file"):
                root = self._copy_half(Path(scratch), files[0])
                other = self.load(_move_root(self.task.config, self.task, root))
                # The test samples may have a fixed number, or be all the training samples again.
                is_changed = len(other.test) != len(test) or (
                    len(files) == 1
                    and _hash_answered_samples(other) != _hash_answered_samples(self.data)
                )
                is_divided = is_changed and len(train) not in (len(other.train), len(test))
        if is_divided:
            raise DataError(
                f"{self.path}: your loader divides it, so only {len(test):,} samples would get "
                "answers",
                "Let it return all samples as one set if the node's role is cloud. "
                + PYTHON_ADVICE,
            )

    def _list_read_files(self) -> list[Path]:
        """Return the path's files that the loader has opened, the largest first."""
        path = self.path.resolve()
        files = sorted(file for file in self.opened if file.is_relative_to(path) and file.is_file())
        return sorted(files, key=lambda file: -file.stat().st_size)

    def _copy_half(self, scratch: Path, shortened: Path | None, keeps_first: bool = False) -> Path:
        root = make_node(self.task.config, CLOUD).root.resolve()
        half = scratch / root.name  # a loader may use the name
        copy_half(root, half, self.opened, shortened, keeps_first)
        return half

    def _has_same_answers_for_half(self, keeps_first: bool) -> bool:
        with TemporaryDirectory(prefix="hierfl-") as scratch:
            root = self._copy_half(Path(scratch), None, keeps_first)
            intact = self._count_intact_files(root)
            # A loader that downloads what its folder lacks has got the given files back.
            return self._has_same_answers(root) and self._count_intact_files(root) <= intact

    def _count_intact_files(self, root: Path) -> int:
        """Return how many of the given folder's read files have their full size in a copy."""
        files = self._list_read_files() if self.path.is_dir() else []
        copies = ((file, root / file.relative_to(self.path.resolve())) for file in files)
        return sum(
            twin.is_file() and twin.stat().st_size == file.stat().st_size for file, twin in copies
        )

    def _reads_other_files(self) -> bool:
        others = (file for file in self.opened if not file.is_relative_to(self.path.resolve()))
        return any(file.is_file() and not is_imported_file(file) for file in others)

    def _shares_file(self, root: Path) -> bool:
        """Return whether a folder has one of the path's files, as a common test set would be."""
        given: defaultdict[int, list[Path]] = defaultdict(list)
        for file in filter(Path.is_file, make_node(self.task.config, CLOUD).root.rglob("*")):
            given[file.stat().st_size].append(file)
        return any(
            filecmp.cmp(file, other, shallow=False)
            for other in filter(Path.is_file, root.rglob("*"))
            for file in given[other.stat().st_size]
        )

    def _has_same_answers(self, root: Path) -> bool:
        with watch_opened_files() as opened:
            other = self.load(_move_root(self.task.config, self.task, root))
        known = _hash_answered_samples(self.data)
        if not known or known != _hash_answered_samples(other):
            return False
        # A loader that has kept its first result shows nothing about its samples.
        has_read = any(file.is_relative_to(root.resolve()) for file in opened)
        return has_read or len(other.train or ()) != len(self.data.train or ())


def _hash_answered_samples(data: Data) -> bytes:
    """Return a hash of the samples that get answers; b"" if they are too much alike to compare.

    A loader may scale its test samples by its training samples, so of floats only the order counts.
    """
    samples = data.train if data.test is None else data.test
    count = len(samples or ())
    exact = hash_samples(samples) if count else b""
    if count < MIN_RANKED_SAMPLES or not exact:
        return exact
    size = min(count, MAX_RANKED_SAMPLES)
    with seeded_rng(0, user_code=True):
        leaves = list_leaves(samples.get_batch(torch.arange(size) * count // size))
    hasher = hashlib.sha256(str(count).encode())
    for leaf in leaves:
        if not (torch.is_tensor(leaf) and leaf.shape[:1] == (size,)):
            return exact  # the batch of a `collate_fn`
        ranked = leaf.argsort(dim=0, stable=True) if leaf.is_floating_point() else leaf
        hasher.update(ranked.numpy().tobytes())
    return hasher.digest()


def _move_root(config: Config, task: Task, root: Path) -> Task:
    """Return a copy of a task whose `data.root` is another folder."""
    moved = copy(task)
    moved.config = config.model_copy(update={"data": config.data.model_copy(update={"root": root})})
    return moved


def _has_data_without_root(config: Config, task: Task, node: Node) -> bool:
    with TemporaryDirectory(prefix="hierfl-") as empty, OptionalTrial("the loader without files"):
        data = _move_root(config, task, Path(empty)).load(replace(node, root=Path(empty)))
        return any(map(has_first_sample, (data.train, data.test)))
    return False


def has_first_sample(samples: object) -> bool:
    """Return whether a loader's result has a first sample that can be read."""
    while isinstance(samples, tuple | dict) and samples:  # inputs and targets
        samples = next(iter(samples.values() if isinstance(samples, dict) else samples))
    return samples is not None and any(True for _ in samples)  # type: ignore[attr-defined]
