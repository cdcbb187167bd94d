"""A model's outline: the tensors, classes and columns that a checkpoint's flat vectors stand for.

A checkpoint's vectors would fit any network of the same size. So the cloud's checkpoints store the
outline as JSON, and a run is resumed only if its data and its network still have that outline. A
part that one of two outlines lacks is not compared.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hierfl.checkpoint.safetensors_format import read_json_header
from hierfl.datastats.facts import Facts
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.models.weights_file import get_tensor_state
from hierfl.units import join_names

ModelOutline = Mapping[str, Any]
"""By part, either a list of names whose order matters, or a mapping from names to values."""

MAX_SHOWN_NAMES = 3


def outline_data(facts: Facts) -> ModelOutline:
    """Return the parts of an outline that the data decide."""
    inputs = {
        "the shape of an input": facts.shape and list(facts.shape),
        "the hash of data.encoder": facts.encoding and facts.encoding.weights,
    }
    return {
        "columns": list(facts.columns),
        "classes": list(facts.class_names or range(facts.classes)),
        "inputs": {name: value for name, value in inputs.items() if value},
    }


def outline_network(model: FlatModel) -> ModelOutline:
    """Return the parts of an outline that the network decides."""
    shapes = {name: tensor.shape for name, tensor in get_tensor_state(model.module).items()}
    frozen = {
        name for name, parameter in model.module.named_parameters() if not parameter.requires_grad
    }
    return {
        **_outline_tensors(shapes),
        "trained parameters": list(model.layout.names),
        "buffers": list(model.buffer_layout.names),
        "frozen": {
            name: description for name, description in model.tensors().items() if name in frozen
        },
    }


def read_weights_outline(weights: Path) -> ModelOutline:
    """Return the names and shapes in a weights file; {} if it cannot be read."""
    with (
        suppress(OSError, ValueError, LookupError, TypeError, AttributeError),
        weights.open("rb") as file,
    ):
        header = read_json_header(file)
        tied = header.pop("__metadata__", {})
        header |= {name: header[first] for name, first in tied.items() if first in header}
        return _outline_tensors({name: entry["shape"] for name, entry in header.items()})
    return {}


def _outline_tensors(shapes: Mapping[str, Sequence[int]]) -> ModelOutline:
    return {
        "tensors": sorted(shapes),
        "shapes": {f"the shape of {name}": list(shape) for name, shape in shapes.items()},
    }


def describe_outline_difference(stored: ModelOutline, present: ModelOutline) -> str:
    """Describe the first part in which two outlines differ; "" if there is none.

    >>> describe_outline_difference({"columns": ["a", "b"]}, {"columns": ["a", "c"]})
    "the columns have gained 'c' and lost 'b'"
    """
    for part, now in present.items():
        before = stored.get(part)
        if not before or not now or before == now:
            continue
        if isinstance(now, list):
            return f"the {part} have {_describe_name_changes(before, now)}"
        for name, value in now.items():
            if before.get(name, value) != value:
                return f"{name} is {value}, was {before[name]}"
    return ""


def _describe_name_changes(before: Sequence[object], now: Sequence[object]) -> str:
    changes = [
        f"{verb} {join_names(sorted(map(repr, names)), MAX_SHOWN_NAMES)}"
        for verb, names in (("gained", {*now} - {*before}), ("lost", {*before} - {*now}))
        if names
    ]
    moves = (
        f"another order: {new!r} is where {old!r} was"
        for old, new in zip(before, now, strict=False)
        if old != new
    )
    return " and ".join(changes) or next(moves, "another length")
