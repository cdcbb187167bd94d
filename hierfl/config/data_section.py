"""The section `data`: the data set, its reader and its partition."""

from __future__ import annotations

import codecs
import logging
import re
from collections import Counter
from typing import Annotated, Any, Literal, override

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    JsonValue,
    model_serializer,
    model_validator,
)

from hierfl.config.quantities import parse_duration_s
from hierfl.config.types import (
    ConfigPath,
    ConfigSection,
    DurationText,
    Float,
    Int,
    NameWithOptions,
    NodeName,
    NodeNames,
    NonEmptyText,
)
from hierfl.config.validators import check_not_empty, make_validation_error

log = logging.getLogger(__name__)

CLASS_SOURCE_PATTERN = r"folder|name(:[1-9])?"
"""Matches the values of the key `class_from`."""

SOUND_FRAMES_PER_SECOND = 50
"""How often the features of a sound are computed."""


class Iid(ConfigSection):
    """Each device gets random samples of all classes."""

    kind: Literal["iid"] = "iid"


class Dirichlet(ConfigSection):
    """The samples of each class are divided in proportions drawn from Dirichlet(alpha).

    With `within: edge`, each edge first gets an iid share of the samples, which is then divided
    among its devices.
    """

    kind: Literal["dirichlet"] = "dirichlet"
    alpha: Annotated[Float, Field(gt=0)] = 0.3
    within: Literal["federation", "edge"] = "federation"


class Shards(ConfigSection):
    """Each edge has samples of `classes` classes; edges may have classes in common."""

    kind: Literal["shards"] = "shards"
    classes: Annotated[Int, Field(ge=1)] = 2


class Disjoint(ConfigSection):
    """Each edge has classes that no other edge has; their numbers differ by at most one."""

    kind: Literal["disjoint"] = "disjoint"


SizeSpread = Annotated[Float, Field(ge=0, le=10)]


class DeviceClasses(ConfigSection):
    """Each device has `classes` classes, and each edge `edge_classes` or as many as possible.

    A class is divided equally among its devices or, with `sigma`, as in `unbalanced`.
    """

    kind: Literal["classes"]
    classes: Annotated[Int, Field(ge=1)] = 2
    edge_classes: Annotated[Int, Field(ge=1)] | None = None
    sigma: SizeSpread = 0.0


class Unbalanced(ConfigSection):
    """Like `iid`, with log-normal sizes: their logarithms have the standard deviation `sigma`."""

    kind: Literal["unbalanced"]
    sigma: SizeSpread = 1.0


class PartitionFunction(ConfigSection):
    """Your own `module:function` returns the positions of each device's samples."""

    kind: Literal["function"]
    function: NonEmptyText


class Own(ConfigSection):
    """Each device trains on its own data, which no other node needs."""

    kind: Literal["own"] = "own"


Partition = Annotated[
    Iid | Dirichlet | Shards | Disjoint | Own | DeviceClasses | Unbalanced | PartitionFunction,
    Field(discriminator="kind"),
]


def _check_distinct(names: tuple[str, ...]) -> tuple[str, ...]:
    if duplicates := [name for name, count in Counter(names).items() if count > 1]:
        raise make_validation_error(f"names {duplicates[0]} twice")
    return names


OptionalColumnNames = Annotated[
    tuple[NonEmptyText, ...],
    BeforeValidator(
        lambda value: (value,) if isinstance(value, str) else value,
        json_schema_input_type=NonEmptyText | tuple[NonEmptyText, ...],
    ),
    AfterValidator(_check_distinct),
]
ColumnNames = Annotated[OptionalColumnNames, AfterValidator(check_not_empty)]


def _validate_class_source(source: str) -> str:
    if not re.fullmatch(CLASS_SOURCE_PATTERN, source):
        raise make_validation_error("should be folder, name, or name:1 to name:9")
    return source


ClassSource = Annotated[str, AfterValidator(_validate_class_source)]


def _validate_delimiter(delimiter: str) -> str:
    if delimiter == r"\t":  # YAML keeps the backslash in single quotes
        log.warning(
            r"""delimiter: '\t' is read as a tab; in YAML, a tab is "\t" in double quotes"""
        )
    delimiter = {r"\t": "\t", "tab": "\t"}.get(delimiter, delimiter)
    if len(delimiter) != 1 or delimiter in '"\r\n' or delimiter.isalnum():
        raise make_validation_error(
            "should be one character, such as , or ; and no letter, digit or quote"
        )
    return delimiter


def _validate_encoding(name: str) -> str:
    try:
        codecs.lookup(name)
    except LookupError:
        raise make_validation_error(
            "should be an encoding that Python knows, such as cp1252 or shift_jis"
        ) from None
    return name


class LongTable(ConfigSection):
    """Turns files with a row for each reading into one table with a column for each sensor.

    Attributes:
        time: the column of the times, or the columns of their parts, such as `[date, hour]`.
        sensor: the column or columns that name the sensor.
        value: the column of the readings.
        step: the time between two rows of the result, such as 5min.
        hold: for how long later rows repeat a reading, such as 1h; null: until the next one.
    """

    time: ColumnNames
    sensor: ColumnNames
    value: NonEmptyText
    step: DurationText
    hold: DurationText | None = None

    @model_validator(mode="after")
    def _check_step_and_columns(self) -> LongTable:
        if not 1e-6 <= self.step_s <= 366 * 86400:
            raise make_validation_error("step: should be from 1us to a year")
        _check_distinct((*self.time, *self.sensor, self.value))
        return self

    @property
    def step_s(self) -> float:
        """The key `step` in seconds."""
        return parse_duration_s(self.step)

    @property
    def hold_s(self) -> float | None:
        """The key `hold` in seconds."""
        return None if self.hold is None else parse_duration_s(self.hold)


class Csv(ConfigSection):
    """Reads rows of tables: CSV files and JSON Lines, also in gzip, Parquet and Excel's `.xlsx`.

    The separator, the decimal sign and the encoding are detected. Set `delimiter`, `decimal` or
    `encoding` only if a file can be read in two ways.

    Attributes:
        delimiter: the separator that detection prefers if several fit a file equally well.
        decimal: the decimal sign.
        encoding: the encoding of text files that are not Unicode, such as cp1252; null: it is
            detected.
        names: the names of the columns in their order, for files whose first line has none.
        columns: renames the columns of single devices: `{pi-3: {temp_C: temperature}}`.
        files: the pattern of the files.
        target: the column or columns to predict.
        features: the input columns; null: all except the targets, sorted by name.
        test: the pattern of the test files.
        missing: how a missing feature is filled in: with its last value (`previous`), by
            interpolation (`linear`), with the `mean`, or with the last value if there is one and
            else the mean. `drop` leaves out the row; null: a missing value is an error.
        padding: with `first`, windows at the start of a series and after a gap are filled up by
            repeating their earliest row, so that every row gets a prediction. It needs
            `data.horizon`.
        max_gap: how many consecutive lost or empty rows a window may span; after a longer gap, a
            new window begins; null: every lost row begins a new window, and any number of empty
            cells is filled in.
        transitions: whether windows that span a change of class are learnt and scored.
        optional: features that a file may lack, with `missing: mean` or `previous-or-mean`.
        missing_values: further cell values that count as missing, such as `[-127, M]`.
        real_values: columns in which each number is a reading in the right unit, even if it looks
            like a total, a fault code such as -999, or another unit.
        missing_words: with `missing: drop`, whether to `keep` or `drop` a row whose only missing
            features are words; null: `drop`.
        na: whether `NA` in a column of words or classes is a `missing` value or a `word`; null: a
            word if the column has codes such as `EU`, else missing.
        brackets: how to read a column whose numbers are all in brackets: as `negative` numbers or,
            if they are integers, as `codes`; null: it is an error, since they could be standard
            errors.
        categories: columns whose numbers are categories, such as postcodes. They are read as words.
            The words of these columns, which can include the target, may be sent to all nodes even
            if they look like names.
        series: the columns that name the series of a row, such as its station. By default they are
            not features. With `[]`, all rows of a file are one series, whatever their times.
        dates: how 01/02/2024 is read: `day-first`, `month-first` or `year-first`; null: the order
            is detected from all dates in the column.
        cycles: with `window`, adds the time within the `day`, `week` or `year` as inputs.
        clock: whether `cycles` follow the `local` time as it is written, or `utc`; null: `utc`.
        rotated: whether `files` and `test` also match rotated logs, such as `air.csv.2.gz`.
        sheet: the sheet of workbooks; null: the first visible one with cells.
        long: turns files with a row for each reading into a table with a column for each sensor.
            Other keys then use the sensors' names as columns.
        class_from: replaces `target` if each file is a recording of one class. The class is the
            name of the file's `folder`, the file's `name`, or a part of it, such as `name:2`.
        anomaly_label: the column that marks anomalies, which files may lack. It is not an input,
            marked rows are left out of training, and `hierfl evaluate` compares the alarms with it.
        normal_labels: the values of `anomaly_label` in normal rows; null: 0, false, no, none,
            normal, ok, good, healthy and benign, in upper or lower case.
        filling: with `two-sided`, `missing: previous` and windows also use later rows, and
            `predict` fills in nothing; null: `causal`, which uses only earlier rows.
        rules: `basic` knows fewer ways to write a time, keeps durations in the file's unit, and
            reads hidden sheets. It also keeps the rows during an outage, and rows whose target only
            repeats a reading; null: `full`.
        screening: with `none`, totals, fault codes, other units and names of people are learnt like
            other cells, and `encoding` applies to UTF-8 files too, which a stored run may need;
            null: `full`.
    """

    files: NonEmptyText = "*.csv"
    target: ColumnNames | None = None
    features: ColumnNames | None = None
    test: NonEmptyText | None = None
    delimiter: Annotated[str, AfterValidator(_validate_delimiter)] = ","
    decimal: Literal[".", ","] | None = None
    encoding: Annotated[str, AfterValidator(_validate_encoding)] | None = None
    names: Annotated[tuple[str, ...], AfterValidator(check_not_empty)] | None = None
    columns: dict[NodeName, dict[NonEmptyText, NonEmptyText]] | None = None
    missing: Literal["drop", "previous", "linear", "mean", "previous-or-mean"] | None = None
    padding: Literal["first"] | None = None
    max_gap: Annotated[int, Field(strict=True, ge=1, le=100_000)] | None = None
    transitions: bool | None = None
    optional: ColumnNames | None = None
    missing_values: (
        Annotated[tuple[NonEmptyText | Float, ...], AfterValidator(check_not_empty)] | None
    ) = None
    real_values: ColumnNames | None = None
    missing_words: Literal["keep", "drop"] | None = None
    na: Literal["missing", "word"] | None = None
    brackets: Literal["negative", "codes"] | None = None
    categories: ColumnNames | None = None
    series: OptionalColumnNames | None = None
    dates: Literal["day-first", "month-first", "year-first"] | None = None
    rotated: bool | None = None
    sheet: NonEmptyText | None = None
    long: LongTable | None = None
    class_from: ClassSource | None = None
    cycles: (
        Annotated[tuple[Literal["day", "week", "year"], ...], AfterValidator(_check_distinct)]
        | None
    ) = None
    clock: Literal["local", "utc"] | None = None
    anomaly_label: NonEmptyText | None = None
    normal_labels: (
        Annotated[tuple[NonEmptyText | Float | bool, ...], AfterValidator(check_not_empty)] | None
    ) = None
    filling: Literal["causal", "two-sided"] | None = None
    rules: Literal["basic", "full"] | None = None
    screening: Literal["none", "full"] | None = None

    @model_validator(mode="after")
    def _check_anomaly_label(self) -> Csv:
        used = map(str.casefold, (*(self.features or ()), *(self.target or ())))
        if self.anomaly_label is not None and self.anomaly_label.casefold() in used:
            raise make_validation_error("anomaly_label: should be neither a feature nor a target")
        return self

    @model_validator(mode="after")
    def _check_optional_columns(self) -> Csv:
        if self.optional and not self.fills_with_mean:
            raise make_validation_error("optional: needs missing: mean or previous-or-mean")
        if needed := {*(self.optional or ())} & {*(self.target or ()), *(self.series or ())}:
            raise make_validation_error(f"optional: should have only features, not {min(needed)}")
        return self

    @property
    def has_basic_rules(self) -> bool:
        """Whether the key `rules` is `basic`."""
        return self.rules == "basic"

    @property
    def is_screened(self) -> bool:
        """Whether totals, fault codes, other units and names of people are looked for."""
        return self.screening != "none"

    @property
    def fills_from_series(self) -> bool:
        """Whether a missing feature is filled in from other rows of its series."""
        return self.missing in ("previous", "linear", "previous-or-mean")

    @property
    def fills_with_mean(self) -> bool:
        """Whether samples can have NaN, for which the model gets the mean."""
        return self.missing in ("mean", "previous-or-mean")

    def of_device(self, name: str) -> Csv:
        """Return the keys with only the `columns` of one device."""
        return self.model_copy(update={"columns": {name: (self.columns or {}).get(name, {})}})


class Npz(ConfigSection):
    """Reads .npz files.

    Attributes:
        files: the pattern of the files.
        inputs: the name of an array with one row per sample.
        target: the name of the array with the targets.
        test: the pattern of the test files.
    """

    files: NonEmptyText = "*.npz"
    inputs: NonEmptyText = "x"
    target: NonEmptyText | None = "y"
    test: NonEmptyText | None = None


class Images(ConfigSection):
    """Reads image files.

    Attributes:
        folder: the folder with a subfolder for each class, which is named after the class.
        test: such a folder with the test images.
    """

    folder: NonEmptyText = "."
    test: NonEmptyText | None = None


class TextFiles(ConfigSection):
    """Reads text files as sequences of bytes, which are the tokens.

    With `encoder`, each line is a sample, and the name of the file's folder its class.

    Attributes:
        files: the pattern of the files.
        length: the bytes of a sequence.
        test: the pattern of the test files.
    """

    files: NonEmptyText = "**/*.txt"
    length: Annotated[Int, Field(ge=2, le=65536)] = 65
    test: NonEmptyText | None = None


class Sound(ConfigSection):
    """Reads WAV, FLAC and OGG files as log-mel features.

    Attributes:
        files: the pattern of the files; null: all sound files, at any depth.
        test: the pattern of the test files.
        class_from: a clip's class is the name of its `folder`, its own `name`, or a part of that,
            such as `name:2`; null: there are no classes.
        seconds: the length of a sample, rounded to 0.02. Shorter clips are padded, and longer
            ones are divided.
        levels: `relative` removes the microphone's gain and its emphasis of low or high tones from
            each sample; null: `absolute`, as recorded.
        bands: the number of bands of frequency.
        max_frequency: the upper end of the highest band, in Hz; at most half the sample rate.
        cache: whether the features are kept on disk for later runs.
        padding: what fills up a short clip: its own `background`, or `zeros`, from which a model
            can learn the clip's length; null: `background`.
    """

    files: NonEmptyText | None = None
    test: NonEmptyText | None = None
    class_from: ClassSource | None = "folder"
    seconds: Annotated[Float, Field(ge=0.04, le=60)] = 1.0
    levels: Literal["absolute", "relative"] | None = None
    bands: Annotated[Int, Field(ge=1, le=256)] = 40
    max_frequency: Annotated[Int, Field(ge=50, le=192_000)] = 8000
    cache: bool = True
    padding: Literal["background", "zeros"] | None = None


class Dataset(ConfigSection):
    """The name of a built-in data set, `module:function`, or a reader with its keys.

    Attributes:
        name: a built-in data set or `module:function`. `dataset: digits` is short for
            `dataset: {name: digits}`.
        format: the reader of another file format, such as the `module:Class` of your own.
        options: the options of the reader that `format` names, or arguments of `module:function`.
    """

    name: NonEmptyText | None = None
    csv: Csv | None = None
    npz: Npz | None = None
    images: Images | None = None
    text: TextFiles | None = None
    sound: Sound | None = None
    format: NonEmptyText | None = None
    options: dict[str, JsonValue] | None = None

    @model_validator(mode="before")
    @classmethod
    def _expand_shorthand(cls, value: Any) -> Any:
        if isinstance(value, str):
            return {"name": value}
        if not isinstance(value, dict):
            return value
        keys: dict[str, Any] = {
            key: {} if options is None else options for key, options in value.items()
        }
        # A format with a key of its own has one stored form, so that both spellings are equal.
        if keys.get("format") in cls._list_format_keys() and keys.keys() <= {"format", "options"}:
            return {keys["format"]: keys.get("options", {})}
        if "format" in keys:
            keys.setdefault("options", {})  # as in the stored form, so that the digests are equal
        return keys

    @classmethod
    def _list_format_keys(cls) -> list[str]:
        return [key for key in cls.model_fields if key not in ("name", "format", "options")]

    @model_validator(mode="after")
    def _check_single_source(self) -> Dataset:
        if len([key for key, value in self if key != "options" and value is not None]) != 1:
            readers = ", ".join(self._list_format_keys())
            raise make_validation_error(f"should be a name, or one of {readers} with its keys")
        if self.options is not None and self.format is None and ":" not in (self.name or ""):
            raise make_validation_error("options: needs the key format, which names their reader")
        return self

    @model_serializer
    def _serialize_shorthand(self) -> Any:
        if self.name is not None:
            return {"name": self.name, "options": self.options} if self.options else self.name
        key, settings = self.reader
        if isinstance(settings, ConfigSection):
            return {key: settings.model_dump(mode="json")}
        return {"format": key, "options": settings}

    @property
    def reader(self) -> tuple[str, ConfigSection | dict[str, Any]]:
        """The name of the reader and its settings, if `name` is not set.

        The settings of `format` are a plain mapping: only nodes with data import its reader.
        """
        if self.format is not None:
            return self.format, self.options or {}
        return next((key, value) for key, value in self if key != "name" and value is not None)

    def with_reader_settings(self, settings: ConfigSection) -> Dataset:
        """Return a copy that selects the same reader with other settings."""
        if self.format is not None:
            return self.model_copy(update={"options": settings.model_dump(by_alias=True)})
        return self.model_copy(update={self.reader[0]: settings})

    @override
    def __str__(self) -> str:
        """Return the name of the data set or of the reader."""
        return self.name or self.reader[0]


MAX_DEVICE_EXAMPLES = 1 << 31
"""The most samples that a device may report: the sum over all devices and steps of a round stays
below 2^63."""

_ExampleCount = Annotated[Int, Field(ge=1, le=MAX_DEVICE_EXAMPLES)]
ExampleLimit = Annotated[
    _ExampleCount,
    BeforeValidator(
        lambda value: MAX_DEVICE_EXAMPLES if value == "unlimited" else value,
        json_schema_input_type=_ExampleCount | Literal["unlimited"],
    ),
]
"""`unlimited` is stored as the most that a device can report."""


class Data(ConfigSection):
    """The data set and its partition.

    Attributes:
        root: the folder of a node's data, in which `{name}`, `{edge}` and `{role}` are replaced.
        partition: how a data set that all nodes have is divided among the devices.
        validation: the share of the training samples that is held out, and used for evaluation
            instead of the test set: at the cloud or, with `partition: {kind: own}`, on each device.
        split: which samples `validation` holds out: whole series, recordings or blocks of time
            (`groups`), or the newest series or rows (`latest`), for logs that lose their oldest
            rows. `stable` holds out single samples, and `shuffled` a random share that changes with
            the data; both flatter a model of time series; null: `groups`.
        standardize: whose mean and deviation standardize the inputs; null: `federation` for
            readers and images of bytes, also your loader's; its other inputs are unchanged. A
            regression's targets are standardized too, unless this is `none` or your own loss takes
            them raw.
        transforms: torchvision's transforms for all samples.
        augment: further transforms, for training samples only.
        max_examples: caps the number of samples by which a device is weighted in a mean;
            `unlimited` weights as FedAvg does; null: `unlimited`, but where strangers can join
            (`devices: any`, or `least` at an edge), a device or an edge weighs at most 3 times the
            median of its parent's children.
        homes: the original devices of each edge. `hierfl assign` writes it, so that devices keep
            their samples when it moves them.
        max_damaged_share: the share of files that may be damaged or empty. They are left out with a
            warning. A larger share is an error, unless it is a single file.
        encoder: a pretrained network, which turns each picture or text into a vector before the
            training: a name on Hugging Face's hub such as `timm/resnet18.a1_in1k`, a folder with a
            model from there, or `module:function`. The model learns from these vectors.
        window: the number of consecutive rows of a series that make one input.
        stride: the number of rows from the start of one window to the start of the next. With
            classes, a window then has the class of its own rows; null: a window begins at each row.
        horizon: the number of rows from a window's last row to its target; null: 1, or 0 for
            classes with `stride` or `class_from`.
        constant: with `exact`, a feature that varies only by rounding errors is scaled like any
            other; null: it counts as constant.
        glitches: with `kept`, a few values that are far from all others in their column are learnt
            as they are; null: they are `replaced` by the column's median.
        class_order: `loader` keeps the class numbers of your loader. `sorted` sorts its `labels`,
            leaves out those without samples, and matches data sets with different `classes` by
            number; null: `loader`.
        token_targets: whether the targets and masks of your loader are `used` or `ignored` by
            `task: next-token`; null: `used`.
    """

    dataset: Dataset = Dataset(name="fashion-mnist")
    root: ConfigPath | None = None
    partition: Partition = Iid()
    validation: Annotated[Float, Field(ge=0, lt=1)] = 0.0
    standardize: Literal["federation", "device", "none"] | None = None
    transforms: tuple[NameWithOptions, ...] = ()
    augment: tuple[NameWithOptions, ...] = ()
    max_examples: ExampleLimit | None = None
    homes: dict[NodeName, NodeNames] | None = None
    max_damaged_share: Annotated[Float, Field(ge=0, le=1)] = 0.1
    encoder: NonEmptyText | None = None
    window: Annotated[Int, Field(ge=1, le=65536)] | None = None
    split: Literal["groups", "latest", "stable", "shuffled"] | None = None
    stride: Annotated[Int, Field(ge=1, le=2**31)] | None = None
    horizon: Annotated[Int, Field(ge=0, le=2**24)] | None = None
    constant: Literal["exact"] | None = None
    glitches: Literal["replaced", "kept"] | None = None
    class_order: Literal["loader", "sorted"] | None = None
    token_targets: Literal["used", "ignored"] | None = None

    @model_validator(mode="after")
    def _check_forecast(self) -> Data:
        csv = self.dataset.csv or Csv()
        if self.horizon is not None and self.window is None:
            raise make_validation_error("horizon: needs the key window")
        if csv.padding and self.horizon is None:
            raise make_validation_error("dataset.csv.padding: needs the keys window and horizon")
        if csv.cycles and self.window is None:
            raise make_validation_error(
                "dataset.csv.cycles: needs the key window; for single rows, it is 1 with horizon: 0"
            )
        return self

    @model_validator(mode="after")
    def _check_consistency(self) -> Data:
        csv = self.dataset.csv or Csv()
        both = {*(csv.target or ())} & {*(csv.features or ())}
        # Only in a forecast is a feature earlier than the target.
        if both and (self.window is None or self.horizon == 0):
            raise make_validation_error(
                f"dataset.csv: {min(both)} is a target and a feature: a model would be given its "
                "answer"
            )
        return self

    @model_validator(mode="after")
    def _check_recordings(self) -> Data:
        csv = self.dataset.csv or Csv()
        if self.stride is not None and self.window is None:
            raise make_validation_error("stride: needs the key window")
        if csv.class_from is not None and self.window is None:
            raise make_validation_error(
                "dataset.csv.class_from: needs the key window, which is 1 for single rows"
            )
        return self

    @property
    def has_recordings(self) -> bool:
        """Whether a window of CSV rows has the class of its own rows, and not of the next one."""
        return self.stride is not None or (self.dataset.csv or Csv()).class_from is not None

    def get_horizon(self, has_classes: bool) -> int:
        """Return how many rows after an input's last row its target is; 0 unless it is forecast."""
        if self.window is None or (self.dataset.csv or Csv()).target is None:
            return 0
        if self.horizon is not None:
            return self.horizon
        return 0 if has_classes and self.has_recordings else 1

    @property
    def fills_with_mean(self) -> bool:
        """Whether inputs can be NaN, for which the model gets the mean."""
        return self.dataset.csv is not None and self.dataset.csv.fills_with_mean

    @property
    def is_own(self) -> bool:
        """Whether each device has its own data."""
        return self.partition.kind == "own"
