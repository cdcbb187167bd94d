"""The types that a task, a data set and a model exchange: nodes, data, and shapes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from hierfl.config import Role
from hierfl.datastats.data_notes import DataNote
from hierfl.datastats.name_matching import normalize_nfc
from hierfl.findings import Finding
from hierfl.learning.data.preprocessing import InputStandardizer

if TYPE_CHECKING:  # the code for tables is imported only where tables are read
    from hierfl.tables.row_origins import RowOrigins


TargetKind = Literal["auto", "classes", "values", "none"]
"""The targets that a task needs. With "auto", floats are values and integers are classes."""

TRAIN_TEST_PAIR_HINT = (
    "Data(a, b), or (a, b), is taken for samples to train on and others for the evaluation.\n"
    "For inputs with their targets, use Data((inputs, targets))."
)


@dataclass(frozen=True)
class Node:
    """The node whose data are loaded.

    Attributes:
        name: the node's name.
        edge: the name of the node's edge; "" at the cloud.
        role: device or cloud; edges have no data.
        root: the folder `data.root`, or the current folder.
    """

    name: str
    edge: str
    role: Role
    root: Path


@dataclass(frozen=True)
class Data:
    """A node's training and test samples, with the names of their classes and columns.

    Attributes:
        train: the training samples: a map-style Dataset or a DataLoader, which is read sample by
            sample, a list of samples, or tensors [n, ...] (one, a tuple or a dict). None: the
            node only evaluates, as the cloud does with `Data(test=...)`.
        test: the samples for evaluation, in any form that `train` can have; None: there are none.
        labels: the names of this node's classes 0, 1, ... The model has these numbers if all nodes
            agree; otherwise classes are matched by name. None: the data set's `classes`, if any.
        columns: the names of the features.
        categories: the categories of each categorical column. In `columns`, such a column is
            replaced by one one-hot column per category, named `COLUMN=WORD`. Other nodes may have
            other categories.
        raw: whether `data.standardize` applies to the inputs. By default, inputs from your own code
            are passed to the model unchanged, except for images of bytes.
        standard: the constants for standardizing the inputs, if they are known.
        remarks: warnings about the data, such as damaged files. They are shown to the user who
            watches the run; with `privacy`, only their existence is shown.
        groups: a name or number for each training sample, such as its recording or patient.
            `data.validation` holds out whole groups. None: a sample is known by its inputs.
        origins: the file, series and time of each training row, from the reader `csv`.
        notes: what a built-in reader has left out or could not check.
        has_screened_out: whether the reader `csv` has left out a total or a fault code.
        has_glitches: whether hierfl has replaced values that are far from all others.
        allows_nan: whether an input can be NaN, as with `missing: mean` of the reader `csv`.
        keys: for samples that are mappings, the keys of the input and the target; None: they have
            usual names, such as `image` and `label`.
        test_batch_size: the batch size of evaluations, as a test DataLoader sets it; None: any.
        test_drop_last: whether evaluations leave out a last batch with fewer samples than
            `test_batch_size`.
    """

    train: Any = None
    test: Any = None
    _: KW_ONLY
    labels: Sequence[str] | None = None
    columns: Sequence[str] = ()
    categories: Mapping[str, Sequence[str]] = field(default_factory=dict)
    raw: bool = False
    standard: InputStandardizer | None = None
    remarks: Sequence[str | Finding] = ()
    groups: Sequence[object] | None = None
    origins: RowOrigins | None = None
    notes: Sequence[DataNote] = ()
    has_screened_out: bool = False
    has_glitches: bool = False
    allows_nan: bool = False
    keys: Sequence[str] | None = None
    test_batch_size: int | None = None
    test_drop_last: bool = False

    def __post_init__(self) -> None:
        """Normalize class and column names to Unicode NFC, so that they match between nodes."""
        for key in ("labels", "columns"):
            names = getattr(self, key)
            if isinstance(names, list | tuple):
                normalized = [
                    normalize_nfc(name) if isinstance(name, str) else name for name in names
                ]
                object.__setattr__(self, key, type(names)(normalized))


@dataclass(frozen=True)
class ForecastLayout:
    """Where the past of a forecast's targets is in a window, and how it is scaled.

    Attributes:
        targets: the column of each target.
        readings: the columns with measured numbers, unlike the columns made from words or times.
        horizon: how many rows ahead the targets are.
        factors: for each target, standardized input * factor + offset is the standardized target.
        offsets: for each target, the offset that is added to standardized input * factor.
        zeros: the standardized value of 0 for each target.
    """

    targets: tuple[int, ...]
    readings: tuple[int, ...]
    horizon: int
    factors: tuple[float, ...]
    offsets: tuple[float, ...]
    zeros: tuple[float, ...] = ()


@dataclass(frozen=True)
class ModelShapes:
    """The input and output shapes of a model.

    Attributes:
        shape: the shape of one input; None if it is not a single tensor.
        classes: the number of output values, or of values per position of the input.
        outputs: the shape of the output for one input; None: any shape.
        forecast: where the targets' past is among the inputs; None: the inputs do not have it.
    """

    shape: tuple[int, ...] | None
    classes: int
    outputs: tuple[int, ...] | None
    forecast: ForecastLayout | None = None
