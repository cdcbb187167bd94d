"""Sample sets: tensors, tables, texts or time windows in memory, or a lazily read Dataset."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from itertools import chain, pairwise
from os import PathLike
from typing import Any, NoReturn, override

import numpy as np
import numpy.typing as npt
import torch
from torch.utils import _pytree as pytree
from torch.utils.data import Dataset, IterableDataset, TensorDataset, default_collate

from hierfl.datastats.facts import EncoderInfo
from hierfl.datastats.recording import Recording
from hierfl.errors import DataError
from hierfl.learning.data.image_tensors import convert_pil_images
from hierfl.learning.runtime.frozen_dicts import list_leaves, thaw_dicts
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import guard_user_code
from hierfl.protocol.group_kinds import GroupKind

Batch = Any
"""A tree (tuples, lists, dicts) of tensors whose first dimension is the sample."""

CHUNK_SAMPLES = 256
"""The number of samples that are read at a time in a pass over all samples."""

TEXT_ENCODER_HINT = "To learn from texts, set data.encoder: sentence-transformers/all-MiniLM-L6-v2."


class SampleSet(ABC):
    """An indexed collection of samples, from which batches are made."""

    runs_user_code = False
    """Whether making a batch runs the user's code, which can use random numbers."""

    varies_in_shape = False
    """Whether the inputs' shape depends on the batch, as with a `collate_fn` that pads."""

    is_free_form = False
    """Whether a batch is whatever a `collate_fn` returns, which only the user's loss can read."""

    batch_size: int | None = None
    """The batch size with which the user's DataLoader evaluates these samples; None: any."""

    drops_last = False
    """Whether the user's DataLoader has `drop_last`; the model may fail on a shorter batch."""

    count_whole: Callable[[int], int] | None = None
    """`WholeBatchCollator.count_whole`, if a short batch may have repeated samples."""

    encoding: EncoderInfo | None = None
    """How `data.encoder` embedded the inputs; in a table, embeddings follow the other columns."""

    remarks: tuple[str, ...] = ()
    """Warnings about how the samples were made, such as from truncated texts."""

    group_kind: GroupKind | None = None
    """In which groups `data.validation` has held out these samples; None for other samples."""

    @abstractmethod
    def __len__(self) -> int:
        """Return the number of samples."""

    @abstractmethod
    def get_batch(self, where: torch.Tensor | slice) -> Batch:
        """Return some samples as a tree of tensors [k, ...].

        Args:
            where: the indices of the samples, int64 [k] or a slice.
        """

    @abstractmethod
    def take_subset(self, indices: torch.Tensor) -> SampleSet:
        """Return the samples at `indices`, int64 [k]; the rest can then be freed from memory."""

    def find_made_up(self, where: torch.Tensor | slice) -> torch.Tensor | None:
        """Return which inputs of `get_batch` are filled in or padded, bool and of their shape.

        None means that no input is made up. Only samples for a reconstruction keep track of made-up
        inputs.
        """
        return None

    def describe_sample(self, index: int) -> str:
        """Return the name of a sample in error messages."""
        return f"sample {index}"

    def iter_batches(self, size: int = CHUNK_SAMPLES) -> Iterator[Batch]:
        """Yield all samples in order, in batches of at most `size` samples."""
        for start in range(0, len(self), size):
            yield self.get_batch(slice(start, min(start + size, len(self))))

    def drop_short_batch(self, may_repeat: bool = False) -> SampleSet:
        """Return the samples that an evaluation takes, each of which counts once.

        With `drops_last`, these lack a short last batch, unless it is the only one. They also lack
        the samples of that batch for which a `collate_fn` has no place.

        Args:
            may_repeat: whether too few samples for any batch are returned, and so repeated.

        Raises:
            DataError: if there are too few samples for any batch.
        """
        size = self.batch_size
        if not size or not (dropped := len(self) % size):
            return self
        if not self.drops_last or len(self) < size:
            if self.count_whole is None:
                return self
            dropped -= self.count_whole(dropped)
        if dropped == len(self):
            if may_repeat:
                return self
            raise DataError(
                f"collate_fn fails on the {len(self)} samples for evaluation: it needs {size}",
                "Raise data.validation, lower the batch size, or let collate_fn take any number.",
            )
        kept = self.take_subset(torch.arange(len(self) - dropped))
        kept.group_kind = self.group_kind
        return kept


class TensorSamples(SampleSet):
    """Samples in memory: a tree of tensors [n, ...].

    Floats are converted to float32. Integers remain integers: bytes take a quarter of the memory of
    floats, and tokens are not numeric values.

    Raises:
        DataError: if there is no tensor, or if the tensors have different numbers of samples.
    """

    unrepaired: TensorSamples | None = None
    """The same samples with their glitches; None if no value has been replaced."""

    def __init__(self, tree: Batch) -> None:
        leaves, self._spec = pytree.tree_flatten(
            convert_mappings_to_dicts(tree), is_leaf=_is_number_list
        )
        self.tensors = [as_tensor(leaf) for leaf in leaves]
        sizes = {len(tensor) if tensor.ndim else None for tensor in self.tensors}
        if len(sizes) != 1 or None in sizes:
            shapes = " and ".join(
                dict.fromkeys(str(tuple(tensor.shape)) for tensor in self.tensors)
            )
            raise DataError(
                f"there must be as many inputs as targets; their shapes: {shapes or 'none'}",
                "Make one array of a list of samples: np.stack(images).",
            )

    @override
    def __len__(self) -> int:
        """Return the number of samples."""
        return len(self.tensors[0])

    @override
    def get_batch(self, where: torch.Tensor | slice) -> Batch:
        return pytree.tree_unflatten(
            [_select_rows(tensor, where) for tensor in self.tensors], self._spec
        )

    @override
    def take_subset(self, indices: torch.Tensor) -> TensorSamples:
        """Return a copy of a subset, so that the memory of the other samples can be freed."""
        subset = TensorSamples(self.get_batch(indices))
        subset.unrepaired = self.unrepaired and self.unrepaired.take_subset(indices)
        return subset


def copy_batch(batch: Batch) -> Batch:
    """Return a batch of new, contiguous tensors, as a DataLoader gives them to a user's code.

    A slice of samples in memory is a view: `view` can fail on it, and `x /= 255` changes the data.
    """
    return pytree.tree_map_only(
        torch.Tensor, lambda tensor: tensor.clone(memory_format=torch.contiguous_format), batch
    )


def _select_rows(tensor: torch.Tensor, where: torch.Tensor | slice) -> torch.Tensor:
    # index_select copies whole rows, and takes a tenth of the time.
    return tensor[where] if isinstance(where, slice) else tensor.index_select(0, where)


class TableSamples(TensorSamples):
    """Table rows in memory, with each categorical column stored as category indices.

    Categorical columns are one-hot encoded only when a batch is made, which saves memory.

    Args:
        inputs: float32 [n, f], or float64 if float32 is too coarse for the values, such as seconds
            since 1970. Batches keep this dtype, so that they are standardized before being rounded.
        targets: [n, ...], or None.
        category_counts: the number of categories of each column; None for a numeric column.

    Attributes:
        is_made_up: which cells are filled in, bool [n, f]; None unless the reader sets it.
    """

    is_made_up: torch.Tensor | None = None

    def __init__(
        self,
        inputs: torch.Tensor,
        targets: torch.Tensor | None,
        category_counts: Sequence[int | None],
    ) -> None:
        super().__init__(inputs if targets is None else (inputs, targets))
        # The base class has converted float64 to float32; keep the original precision.
        self.tensors[0] = inputs
        self.category_counts = category_counts

    @override
    def get_batch(self, where: torch.Tensor | slice) -> Batch:
        from hierfl.tables.columns import one_hot_encode

        inputs, *targets = (tensor[where] for tensor in self.tensors)
        inputs = torch.from_numpy(one_hot_encode(inputs.numpy(), self.category_counts))
        return (inputs, *targets) if targets else inputs

    @override
    def take_subset(self, indices: torch.Tensor) -> TableSamples:
        inputs, *targets = (tensor[indices] for tensor in self.tensors)
        subset = TableSamples(inputs, targets[0] if targets else None, self.category_counts)
        subset.is_made_up = None if self.is_made_up is None else self.is_made_up[indices]
        subset.unrepaired = self.unrepaired and self.unrepaired.take_subset(indices)
        return subset

    @override
    def find_made_up(self, where: torch.Tensor | slice) -> torch.Tensor | None:
        if self.is_made_up is None:
            return None
        widths = torch.tensor([1 if count is None else count for count in self.category_counts])
        return self.is_made_up[where].repeat_interleave(widths, 1)


class TextSamples(SampleSet):
    """Samples with texts, which `data.encoder` must turn into vectors before there is a batch.

    Args:
        columns: one sequence of n texts per text column; a single sequence if there is no table.
        targets: [n, ...], or None.
        names: for a table, the names of the text columns.
        other_columns: the table's remaining columns, without targets; None if there are none.

    Raises:
        DataError: if a text is not a string, or if the numbers of texts and targets differ.
    """

    def __init__(
        self,
        columns: Sequence[Sequence[str]],
        targets: torch.Tensor | None = None,
        names: tuple[str, ...] = (),
        other_columns: TableSamples | None = None,
    ) -> None:
        self.columns = columns
        self.targets = targets
        self.names = names
        self.other_columns = other_columns
        if targets is not None and targets.shape[:1] != (len(self),):
            raise DataError(f"there are {len(self)} texts, but targets {tuple(targets.shape)}")
        for place, text in chain(*map(enumerate, columns)):
            if not isinstance(text, str):
                raise DataError(
                    f"{self.describe_sample(place)} is not a text, unlike the first: {text!r:.80}"
                )

    @override
    def __len__(self) -> int:
        """Return the number of samples."""
        return len(self.columns[0])

    @override
    def get_batch(self, where: torch.Tensor | slice) -> NoReturn:
        first = self.columns[0][0]
        raise DataError(f"a sample has a str, {first!r:.80}, not a number", TEXT_ENCODER_HINT)

    @override
    def take_subset(self, indices: torch.Tensor) -> NoReturn:
        self.get_batch(indices)


class WindowSamples(SampleSet):
    """Sliding windows over time series: `length` rows, [length, f], and a later row's target.

    Without targets, a sample is only the window, and the last window includes the last row. The
    rows are stored once, however much the windows overlap.

    Args:
        rows: the rows of all series, concatenated.
        lengths: for each series, the row counts of its gap-free segments. No window spans a gap.
        length: the number of rows in a window.
        ends: the index of the row after each window, int64 [n]; None: all possible windows.
        recordings: the recordings that the rows consist of, in order; by default, the series.
        stride: the number of rows between the beginnings of two windows, unless `ends` is given.
        forecasts: how many rows after a window's last row its target is; 0 is that row itself.
        is_padded: whether windows also end in a segment's first rows. Such a window is filled up
            with copies of the segment's first row.

    Attributes:
        rows: the rows of all series.
        horizon: how many rows after a window's last row its target is; 0 without targets.
        times: the time of each row in seconds since 1970 or NaN; None unless the reader sets it.

    Raises:
        DataError: if no segment is long enough for a window.
    """

    def __init__(
        self,
        rows: TableSamples,
        lengths: Sequence[Sequence[int]],
        length: int,
        ends: torch.Tensor | None = None,
        recordings: Sequence[Recording] = (),
        stride: int = 1,
        forecasts: int = 1,
        is_padded: bool = False,
    ) -> None:
        self.recordings = recordings or [Recording("", sum(parts)) for parts in lengths]
        self.rows = rows
        self.times: npt.NDArray[np.float64] | None = None
        self._lengths = lengths
        self.length = length
        self.has_targets = len(rows.tensors) > 1
        self.horizon = int(forecasts) if self.has_targets else 0
        self.is_padded = is_padded
        counts = np.array([0, *chain(*lengths)])
        begins = np.cumsum(counts)
        self._begins = torch.from_numpy(begins)
        if ends is None:
            parts = [
                np.arange(begin + (1 if is_padded else length), end + 1 - self.horizon, stride)
                for begin, end in pairwise(begins.tolist())
            ]
            ends = torch.from_numpy(np.concatenate([np.zeros(0, np.int64), *parts]))
            if not len(ends) and not forecasts:
                raise DataError(
                    f"no recording has {length} rows, the length of data.window, of one class and "
                    f"without a gap; the longest has {counts.max()}",
                    "Use a shorter window.",
                )
            if not len(ends) and self.horizon > 1:
                raise DataError(
                    f"no series has {length + self.horizon} rows, data.window plus data.horizon, "
                    f"without a gap; the longest has {counts.max()}",
                    "Use a shorter window or horizon.",
                )
            if not len(ends):
                raise DataError(
                    f"no series has more than {length} rows, the length of data.window, without a "
                    "gap",
                    "Use a shorter window, or data.dataset.csv.series: [] if rows after a gap in "
                    "time follow those before it.\nFiles are one series if a column of times goes "
                    "on from one to the next; join others into one file.",
                )
        self.ends = ends

    @override
    def __len__(self) -> int:
        """Return the number of windows."""
        return len(self.ends)

    @override
    def get_batch(self, where: torch.Tensor | slice) -> Batch:
        ends = self.ends[where]
        rows = self.rows.get_batch(self._list_rows(ends).flatten())
        inputs = rows[0] if self.has_targets else rows
        inputs = inputs.reshape(len(ends), self.length, -1)
        return (inputs, self._select_targets(ends)) if self.has_targets else inputs

    @override
    def find_made_up(self, where: torch.Tensor | slice) -> torch.Tensor | None:
        rows = self._list_rows(self.ends[where])
        cells = self.rows.find_made_up(rows.flatten())
        return None if cells is None else cells.reshape(*rows.shape, -1)

    def _list_rows(self, ends: torch.Tensor) -> torch.Tensor:
        """Return the indices of the rows of the windows that end before `ends`, [k, length]."""
        rows = ends[:, None] + torch.arange(-self.length, 0)
        if not self.is_padded:
            return rows
        segments = torch.searchsorted(self._begins, ends.contiguous()) - 1
        return rows.maximum(self._begins[segments, None])

    @override
    def take_subset(self, indices: torch.Tensor) -> WindowSamples:
        ends = self.ends[indices]
        subset = WindowSamples(
            self.rows,
            self._lengths,
            self.length,
            ends,
            self.recordings,
            forecasts=self.horizon,
            is_padded=self.is_padded,
        )
        subset.times = self.times
        return subset

    def with_classes(self, classes: torch.Tensor) -> WindowSamples:
        """Return the same windows with classes as targets, given each row's class, int64 [m]."""
        rows = TableSamples(self.rows.tensors[0], classes, self.rows.category_counts)
        return WindowSamples(
            rows,
            self._lengths,
            self.length,
            self.ends,
            self.recordings,
            forecasts=0,
            is_padded=self.is_padded,
        )

    def get_targets(self) -> torch.Tensor | None:
        """Return the target of each window, [n, ...]; None if there are none."""
        return self._select_targets(self.ends) if self.has_targets else None

    def _select_targets(self, ends: torch.Tensor) -> torch.Tensor:
        return self.rows.tensors[1][ends + (self.horizon - 1)]

    def find_series(self) -> npt.NDArray[np.int64]:
        """Return the number of each window's series, [n]."""
        return np.asarray(np.searchsorted(self.find_series_ends(), self.ends.numpy() - 1, "right"))

    def find_series_ends(self) -> npt.NDArray[np.int64]:
        """Return the index of the row after each series."""
        return np.cumsum([sum(parts) for parts in self._lengths])

    def find_recordings(self) -> npt.NDArray[np.int64]:
        """Return the position of each window's recording in `recordings`, [n]."""
        borders = np.cumsum([recording.rows for recording in self.recordings])
        return np.asarray(np.searchsorted(borders, self.ends.numpy() - 1, "right"))

    def order_latest_first(self) -> npt.NDArray[np.int64]:
        """Return the positions of all windows, from the end of each series to its beginning."""
        series = self.find_series()
        counts = np.bincount(series)
        place = np.arange(len(series)) - (np.cumsum(counts) - counts)[series]
        # Sorting by relative position interleaves the series in proportion to their lengths.
        return np.argsort(-(place + 0.5) / counts[series], kind="stable")

    @override
    def describe_sample(self, index: int) -> str:
        return f"the window before row {int(self.ends[index]) + 1}"


def convert_mappings_to_dicts(tree: Batch) -> Batch:
    """Return a tree with every mapping, such as a tokenizer's result, converted to a dict."""
    return pytree.tree_map(
        lambda leaf: convert_mappings_to_dicts(dict(leaf)) if isinstance(leaf, Mapping) else leaf,
        tree,
    )


def is_text_list(part: Batch) -> bool:
    """Return whether a part of a batch has a text for each sample, such as the name of its file."""
    return (
        isinstance(part, list | tuple)
        and bool(part)
        and all(isinstance(text, str | PathLike) for text in part)
    )


def drop_texts(batch: Batch) -> Batch:
    """Return a batch without the texts that follow its inputs and targets."""
    if not isinstance(batch, tuple | list) or len(batch) <= 2:
        return batch
    return [*batch[:2], *(part for part in batch[2:] if not is_text_list(part))]


def list_tensors(batch: Batch) -> list[torch.Tensor]:
    """Return the tensors of a batch, without its texts."""
    return [leaf for leaf in list_leaves(batch) if isinstance(leaf, torch.Tensor)]


def make_text_error(text: object, is_input: bool) -> DataError:
    """Return the error for a sample whose input or target is a text."""
    hint = "Classes must be integers; Data(labels=[...]) defines their names."
    if is_input:
        hint += f"\n{TEXT_ENCODER_HINT}"
    return DataError(f"a sample has a {type(text).__name__}, {text!r:.80}, not a number", hint)


def _check_texts(batch: Batch) -> None:
    """Raise DataError if a batch has nothing but texts as its inputs."""
    inputs = batch[0] if isinstance(batch, tuple | list) and batch else batch
    if isinstance(batch, Mapping):
        inputs = [batch[key] for key in batch if key not in ("label", "labels")]
    leaves = pytree.tree_leaves(inputs)
    if leaves and not any(map(torch.is_tensor, leaves)):
        raise make_text_error(leaves[0], isinstance(leaves[0], str))


def _is_number_list(tree: Batch) -> bool:
    """Return whether a part of a tree is a list of numbers, or of lists of numbers."""
    return (
        isinstance(tree, list)
        and bool(tree)
        and isinstance(tree[0], list | int | float | np.generic)
    )


class DatasetSamples(SampleSet):
    """Samples of a map-style Dataset; each is read when a batch needs it.

    Args:
        dataset: a torch Dataset with `__len__`, `__getitem__` and optionally `__getitems__`.
        indices: the indices of the samples, int64 [n]; None: all.
        collate: the user's function that makes a batch of a list of samples; None: PyTorch's.
    """

    runs_user_code = True

    def __init__(
        self,
        dataset: Dataset[Any],
        indices: torch.Tensor | None = None,
        collate: Callable[[list[Any]], Batch] | None = None,
    ) -> None:
        assert isinstance(dataset, Sized)
        self.dataset = dataset
        self.collate = collate
        self.name = type(dataset).__name__
        if indices is None:
            with guard_user_code(f"{self.name}.__len__"):
                try:
                    indices = torch.arange(len(dataset))
                except (ValueError, TypeError) as error:  # negative or not an integer
                    raise DataError(f"{self.name}: {error}") from error
        self.indices = indices

    @override
    def __len__(self) -> int:
        """Return the number of samples."""
        return len(self.indices)

    @override
    def get_batch(self, where: torch.Tensor | slice) -> Batch:
        items = read_items(self.dataset, self.indices[where].tolist())
        if self.collate is None:
            return pytree.tree_map_only(torch.Tensor, to_storage_dtype, _collate_samples(items))
        with guard_user_code("collate_fn"):
            batch = self.collate(items)
            if self.is_free_form:
                return batch
            batch = convert_mappings_to_dicts(batch)
        batch = pytree.tree_map(
            lambda leaf: leaf if isinstance(leaf, str | PathLike) else as_tensor(leaf),
            batch,
            is_leaf=_is_number_list,
        )
        _check_texts(batch)
        first = next(iter(list_tensors(batch)), torch.zeros(0))
        if first.shape[:1] != (len(items),):
            raise DataError(
                f"collate_fn makes the shape {tuple(first.shape)} of {len(items)} samples",
                "The first dimension must be the sample, as with batch_first=True, unless your\n"
                "task has its own loss and metrics.",
            )
        return batch

    @override
    def take_subset(self, indices: torch.Tensor) -> DatasetSamples:
        """Return a subset of the same Dataset."""
        subset = DatasetSamples(self.dataset, self.indices[indices], self.collate)
        subset.is_free_form = self.is_free_form
        subset.count_whole = self.count_whole
        subset.varies_in_shape = self.varies_in_shape
        return subset

    @override
    def describe_sample(self, index: int) -> str:
        return f"sample {int(self.indices[index])}"


def read_items(dataset: Any, indices: list[int]) -> list[Any]:
    """Return some samples of a map-style Dataset; raise UserCodeError if it fails."""
    name = type(dataset).__name__
    items: list[Any] = []
    if hasattr(dataset, "__getitems__"):
        with guard_user_code(f"{name}.__getitems__"):
            batch: list[Any] = dataset.__getitems__(indices)
        return batch
    try:
        for index in indices:
            items.append(dataset[index])
    except BaseException:  # a guard for each sample would slow down every step
        with guard_user_code(f"sample {index} of {name}"):
            raise
    return items


def get_stored_targets(samples: SampleSet) -> torch.Tensor | None:
    """Return the `targets` attribute of a torchvision or hierfl Dataset, [n], or None.

    This avoids loading every sample. The result is None if the attribute may differ from the
    targets that the samples have: with a `target_transform`, or if a user's subclass defines
    `__getitem__`.
    """
    if not isinstance(samples, DatasetSamples) or samples.collate is not None:
        return None
    if getattr(samples.dataset, "target_transform", None):
        return None
    reader = getattr(type(samples.dataset).__getitem__, "__module__", None) or ""
    if reader.partition(".")[0] not in ("torchvision", "hierfl"):
        return None
    targets = getattr(samples.dataset, "targets", None)
    if not isinstance(targets, torch.Tensor | np.ndarray | list):
        return None
    try:
        stored = torch.as_tensor(targets)
    except (TypeError, ValueError, RuntimeError):
        return None
    if stored.ndim != 1 or len(stored) != len(samples.dataset):
        return None
    return stored[samples.indices]


def _collate_samples(items: list[Any]) -> Batch:
    """Return samples as one batch.

    Raises:
        DataError: if the samples cannot be combined.
    """
    try:
        batch = convert_mappings_to_dicts(default_collate(items))
        _check_texts(batch)
        return batch
    except RuntimeError as error:
        parts = zip(*map(list_leaves, items), strict=False)
        shape_sets = ({tuple(np.shape(leaf)) for leaf in part} for part in parts)
        shapes = next((sorted(shapes) for shapes in shape_sets if len(shapes) > 1), [])
        if not shapes:
            raise DataError(f"samples cannot be combined to a batch: {error}") from error
        hint = "In __getitem__, pad or cut sequences to one length."
        if len(shapes[0]) > 2:
            hint = "Resize images with data.transforms: [{Resize: {size: [64, 64]}}]."
            if len({shape[1:] for shape in shapes}) == 1:
                hint = 'Some images are gray or have transparency: use image.convert("RGB").'
        raise DataError(
            f"samples of one batch have different shapes: {', '.join(map(str, shapes))}", hint
        ) from error
    except TypeError as error:
        items = thaw_dicts(items)
        if any(hasattr(leaf, "getbands") for leaf in pytree.tree_leaves(items[0])):  # PIL's images
            return _collate_samples([convert_pil_images(sample) for sample in items])
        if any(isinstance(leaf, PathLike) for leaf in pytree.tree_leaves(items[0])):
            return _collate_samples(pytree.tree_map_only(PathLike, str, items))
        raise DataError(f"samples are not tensors: {str(error).partition(chr(10))[0]}") from error


def replace_sample_parts(sample: Batch, parts: Sequence[Any]) -> Batch:
    """Return `parts` as a tuple, of the same type as `sample` if that is a NamedTuple."""
    return type(sample)(*parts) if hasattr(sample, "_fields") else tuple(parts)


def count_sample_bytes(samples: SampleSet) -> int:
    """Return the bytes that in-memory tensor samples occupy; 0 for other kinds of samples."""
    samples = getattr(samples, "samples", samples)  # unwraps `PreparedSamples`
    if isinstance(samples, TensorSamples):
        return sum(tensor.nbytes for tensor in samples.tensors)
    return 0


def as_samples(data: object) -> SampleSet:
    """Convert a user's data to samples.

    Args:
        data: a map-style Dataset (an object with a length and items), or a tree of tensors or
            arrays [n, ...], or tables of pandas. Inputs can be lists of texts or of PIL's images.

    Raises:
        DataError: if `data` has none of these forms.
    """
    if isinstance(data, SampleSet):
        return data
    if isinstance(data, TensorDataset):
        return TensorSamples(data.tensors)
    if isinstance(data, IterableDataset):
        kind = type(data).__name__
        raise DataError(
            f"{kind} is an IterableDataset, but samples must have indices",
            "Use a map-style Dataset, with __len__ and __getitem__.",
        )
    inputs, *targets = data if isinstance(data, tuple) and 0 < len(data) <= 2 else (data,)
    if isinstance(first := _get_first_item(inputs), str):
        return TextSamples([[*inputs]], as_tensor(targets[0]) if targets else None)
    if targets and hasattr(first, "getbands") and len(inputs) == len(targets[0]):  # PIL's images
        return DatasetSamples([*zip(inputs, as_tensor(targets[0]), strict=True)])  # type: ignore[arg-type]
    is_tensor_tree = isinstance(data, torch.Tensor | np.ndarray | tuple | Mapping)
    are_rows = isinstance(data, list) and bool(data) and _is_number_list(data[0])
    if is_tensor_tree or are_rows or _is_tensor_pair(data) or _is_dataframe(data):
        return TensorSamples(data)
    if isinstance(data, Sized) and hasattr(data, "__getitem__") and not isinstance(data, str):
        return DatasetSamples(data)  # type: ignore[arg-type]
    raise DataError(
        f"a {type(data).__name__} is not a data set",
        "Use tensors, or a map-style Dataset with __len__ and __getitem__.",
    )


def _get_first_item(data: Any) -> Any:
    """Return the first item of a list, tuple, 1-D array or table column; otherwise None."""
    is_column = not isinstance(data, torch.Tensor) and len(getattr(data, "shape", ())) == 1
    return next(iter(data), None) if is_column or isinstance(data, list | tuple) else None


def detect_text_samples(samples: SampleSet) -> SampleSet:
    """Return a Dataset's samples as `TextSamples` if its items are texts or (text, target)."""
    if not isinstance(samples, DatasetSamples) or not len(samples) or samples.collate:
        return samples
    dataset = samples.dataset
    indices = samples.indices.tolist()
    with guard_user_code(samples.name), seeded_rng(0, user_code=True):
        if isinstance(first := dataset[indices[0]], str):
            return TextSamples([[dataset[i] for i in indices]])
        if not isinstance(_get_first_item(first), str) or len(first) != 2:
            return samples
        texts, targets = zip(*(dataset[i] for i in indices), strict=True)
    return TextSamples([texts], to_storage_dtype(_collate_samples([*targets])))


def _is_tensor_pair(data: object) -> bool:
    """Return whether the data are a list of whole tensors, not of samples."""
    return (
        isinstance(data, list)
        and 0 < len(data) <= 2
        and all(isinstance(part, torch.Tensor | np.ndarray) or _is_dataframe(part) for part in data)
    )


def _is_dataframe(data: object) -> bool:
    """Return whether the data are a pandas or polars DataFrame or Series.

    A DataFrame or Series cannot serve as a Dataset: indexing selects columns or row labels, not
    positions.
    """
    return hasattr(data, "to_numpy")


def as_tensor(data: Any) -> torch.Tensor:
    """Return data as a tensor with the dtype in which samples are stored.

    Raises:
        DataError: if the data cannot be converted.
    """
    if isinstance(data, np.ma.MaskedArray):  # from netCDF, for example; torch ignores the mask
        is_complete = not np.ma.is_masked(data)
        data = np.ma.getdata(data) if is_complete else np.ma.filled(data.astype(float), np.nan)
    try:
        values = np.array(data.to_numpy()) if _is_dataframe(data) else data
        if isinstance(values, np.ndarray) and values.dtype == object:  # columns of several types
            values = np.array(values.tolist())
        tensor = torch.as_tensor(values)
        if tensor.layout != torch.strided or tensor.is_meta:
            kind = "has no values (meta)" if tensor.is_meta else f"is {tensor.layout}"
            raise DataError(
                f"a tensor of shape {tuple(tensor.shape)} {kind}", "Use a dense tensor."
            )
        return to_storage_dtype(tensor.cpu())
    except (TypeError, ValueError, RuntimeError) as error:
        reason = str(error).partition("\n")[0].partition(". The only")[0]
        raise DataError(
            f"a {type(data).__name__} cannot be converted to a tensor: {reason}",
            "Pad or cut sequences to one length."
            if "expected sequence" in reason
            else "Its values must be numbers. Names of classes belong into Data(labels=[...]).",
        ) from None


def to_storage_dtype(tensor: torch.Tensor) -> torch.Tensor:
    """Return floats as float32 and integers except bytes as int64, without gradients."""
    tensor = tensor.detach()
    if tensor.is_floating_point():
        return tensor.to(torch.float32)
    if tensor.is_complex():
        return tensor.to(torch.complex64)
    return tensor if tensor.dtype in (torch.uint8, torch.bool) else tensor.to(torch.int64)
