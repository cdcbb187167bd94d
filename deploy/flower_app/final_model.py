"""Keeps the arrays with which a ServerApp's strategy ends, and writes them as safetensors."""

from __future__ import annotations

from io import BytesIO
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord

from hierfl.checkpoint.safetensors_format import DTYPE_CODES, RawTensor, serialize_tensors
from hierfl.errors import RunFailed
from hierfl.link.flower_compat import Parameters
from hierfl.process.replace_file import replace_file
from hierfl.quoting import escape_unprintable
from hierfl.units import join_names

NO_MODEL_LINE = "no model was kept, since no strategy of Flower has returned arrays"


class FinalModel:
    """The last arrays that a strategy has returned, in either of Flower's interfaces.

    Only references to their immutable bytes are held. That copies nothing, and the app may go on to
    change or empty the record.
    """

    def __init__(self) -> None:
        self._arrays: dict[str, bytes] = {}
        self._origin = ""  # for the user, if the app may regard other arrays as its model
        self._results = 0

    @property
    def exists(self) -> bool:
        """Whether a strategy has returned any arrays."""
        return bool(self._arrays)

    def note_aggregate(self, model: object, strategy_name: str) -> None:
        """Take what a strategy has aggregated in a round, unless that has no arrays."""
        if arrays := _collect_arrays(model):
            self._arrays = arrays
            self._origin = f"what {strategy_name} has aggregated last"

    def note_result(self, result: object) -> None:
        """Take what the app's call of `start` has returned, unless that has no arrays."""
        if arrays := _collect_arrays(getattr(result, "arrays", result)):
            self._arrays = arrays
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

    def save(self, file: Path) -> str:
        """Write the arrays, if there are any; return a line that tells the user what was kept.

        Raises:
            RunFailed: if the file cannot be written.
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
        try:
            replace_file(file, *serialize_tensors(tensors))
        except OSError as error:
            hint = "Free disk space or repair the folder, then resume the run."
            raise RunFailed(f"cannot write {file}: {error.strerror}", hint) from None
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


def _parse_tensor(data: bytes) -> RawTensor | None:
    """Parse a .npy file; return None for other bytes, or a dtype that safetensors lacks."""
    try:
        values = np.lib.format.read_array(BytesIO(data), allow_pickle=False)
    except ValueError:
        return None
    if values.dtype.name not in DTYPE_CODES:
        return None
    flat = values.astype(values.dtype.newbyteorder("<"), copy=False).ravel()
    return RawTensor(values.dtype.name, values.shape, flat.view(np.uint8))
