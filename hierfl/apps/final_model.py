"""Keeps the arrays with which a ServerApp's strategy ends, and writes them as safetensors."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from io import BytesIO
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord

from hierfl.checkpoint.safetensors_format import DTYPE_CODES, RawTensor, serialize_tensors
from hierfl.cloud.files import write_file
from hierfl.link.flower_compat import Parameters
from hierfl.quoting import escape_unprintable
from hierfl.units import format_count, join_names

NO_MODEL_LINE = "no model was kept, since no strategy of Flower has returned arrays"

ROUNDING_SHARE = 2e-6
"""The share by which means of equal float32 values can differ from these values."""


class FinalModel:
    """The last arrays that a strategy has returned, in either of Flower's interfaces.

    Only references to the arrays' immutable bytes are held. That copies nothing, and the app may go
    on to change or empty the record.
    """

    def __init__(self) -> None:
        self._arrays: dict[str, bytes] = {}
        self._origin = ""  # for the user, if the app may regard other arrays as its model
        self._results = 0
        self._initial: dict[str, bytes] = {}  # what the training of `_arrays` began with
        self._given: dict[str, bytes] = {}  # what the latest training began with
        self._has_aggregated = False  # since that training began

    @property
    def exists(self) -> bool:
        """Whether a strategy has returned any arrays."""
        return bool(self._arrays)

    def note_start(self, arguments: Iterable[object]) -> None:
        """Take the initial arrays from the arguments of the app's call of `start`."""
        self._given = next(filter(None, map(_collect_arrays, arguments)), {})
        self._has_aggregated = False

    def note_round(self, arguments: Iterable[object]) -> None:
        """Take the initial arrays from a call that configures a round, unless they are known."""
        if not self._given:
            self.note_start(arguments)

    def note_aggregate(self, model: object, strategy_name: str) -> None:
        """Take what a strategy has aggregated in a round, unless that has no arrays."""
        if arrays := _collect_arrays(model):
            self._arrays = arrays
            self._initial = self._given
            self._has_aggregated = True
            self._origin = f"what {strategy_name} has aggregated last"

    def note_result(self, result: object) -> None:
        """Take what the app's call of `start` has returned, unless that call has not trained.

        Such a call returns no arrays up to Flower 1.42, and its initial arrays from 1.43 on.
        """
        arrays = _collect_arrays(getattr(result, "arrays", result))
        if arrays and (self._has_aggregated or arrays != self._given):
            self._arrays = arrays
            self._initial = self._given
            self._results += 1
            self._origin = f"the last of {self._results} trainings" if self._results > 1 else ""

    def note_global_parameters(self, parameters: object) -> None:
        """Take the model that a server of the older interface hands to its strategy after a round.

        That interface returns no model, and a server may do more than adopt the aggregate.
        """
        arrays = _collect_arrays(parameters)
        if arrays and self.exists:  # otherwise nothing has been trained
            self._arrays = arrays
            self._origin = ""

    @property
    def is_unusable(self) -> bool:
        """Whether the model is not finite, or has an array in another shape than it began with."""
        return bool(self._count_bad_values()) or any(
            initial is not None and values.shape != initial.shape
            for _, values, initial in self._pair_arrays()
        )

    def list_warnings(self) -> list[str]:
        """Return the warning about a model that is not finite, or that training has not changed.

        An infinity that the initial model has too, as in a mask, is no fault. A single array that
        has not changed is no fault either, since hierfl cannot know whether the app has frozen it.
        """
        if counts := self._count_bad_values():
            values = format_count(sum(counts.values()), "value")
            arrays = "the array" if len(counts) == 1 else "the arrays"
            names = join_names([*map(repr, counts)])
            return [
                f"the saved model is not finite: {values} in {arrays} {names}. A node's training "
                "may have diverged: scale its data, or lower the rate"
            ]
        if self.exists and not self._has_changed():
            return ["the saved model is the initial one, as if no node had changed its weights"]
        return []

    def _pair_arrays(self) -> Iterator[tuple[str, np.ndarray, np.ndarray | None]]:
        """Yield the name of each array of floats, its values, and its initial values if any."""
        for name, data in self._arrays.items():
            values = _parse_array(data)
            if values is not None and values.dtype.kind in "fc":
                initial = _parse_array(self._initial.get(name, b""))
                is_numeric = initial is not None and initial.dtype.kind in "fciu"
                yield name, values, initial if is_numeric else None

    def _count_bad_values(self) -> dict[str, int]:
        """Return how many values of each array have become infinite or NaN."""
        counts = {}
        for name, values, initial in self._pair_arrays():
            is_bad = ~np.isfinite(values)
            if initial is not None and initial.shape == values.shape:
                is_bad &= values != initial
            if is_bad.any():
                counts[name] = int(is_bad.sum())
        return counts

    def _has_changed(self) -> bool:
        other_names = {*self._arrays, *self._initial}
        for name, values, initial in self._pair_arrays():
            if initial is None or initial.shape != values.shape:
                return True
            if not np.allclose(values, initial, rtol=ROUNDING_SHARE, atol=0, equal_nan=True):
                return True
            other_names.remove(name)
        return any(self._arrays.get(name) != self._initial.get(name) for name in other_names)

    def save(self, file: Path) -> str:
        """Write the arrays, if there are any; return a line that tells the user what was kept.

        Raises:
            HierflError: if the file cannot be written.
        """
        if not self.exists:
            return NO_MODEL_LINE
        tensors = {}
        raw_names = []
        for name, data in self._arrays.items():
            tensor = _parse_tensor(data)
            if tensor is None:
                tensor = RawTensor("uint8", (len(data),), np.frombuffer(data, np.uint8))
                raw_names.append(escape_unprintable(name))
            tensors[name] = tensor
        write_file(file, *serialize_tensors(tensors))
        remarks = [self._origin] if self._origin else []
        if raw_names:
            remarks.append(f"arrays kept as raw bytes: {join_names(raw_names)}")
        return f"model: {file} ({'; '.join(remarks)})" if remarks else f"model: {file}"


def _collect_arrays(model: object) -> dict[str, bytes]:
    """Return a model's serialized arrays by name, or by position if they have no names."""
    if isinstance(model, ArrayRecord):
        return {name: array.data for name, array in model.items()}
    if isinstance(model, Parameters):
        return {str(position): data for position, data in enumerate(model.tensors)}
    return {}


def _parse_array(data: bytes) -> np.ndarray | None:
    """Parse a .npy file; return None for other bytes."""
    try:
        return np.lib.format.read_array(BytesIO(data), allow_pickle=False)
    except ValueError:
        return None


def _parse_tensor(data: bytes) -> RawTensor | None:
    """Parse a .npy file; return None for other bytes, or a dtype that safetensors lacks."""
    values = _parse_array(data)
    if values is None or values.dtype.name not in DTYPE_CODES:
        return None
    flat = values.astype(values.dtype.newbyteorder("<"), copy=False).ravel()
    return RawTensor(values.dtype.name, values.shape, flat.view(np.uint8))
