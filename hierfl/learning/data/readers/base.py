"""The base class of readers. A reader holds all that hierfl knows about one file format."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from glob import escape, has_magic
from pathlib import Path
from typing import Any, ClassVar, Literal

from hierfl.config.types import ConfigSection, NonEmptyText
from hierfl.datastats.facts import Facts
from hierfl.errors import DataError
from hierfl.learning.data.readers.column_roles import ColumnRoles
from hierfl.learning.data.readers.files import (
    describe_first_unreadable,
    describe_unused_files,
    drop_absent_folders,
    empty_file_error,
    find_matching_files,
    find_unused_files,
    report_unreadable_files,
)
from hierfl.learning.data.types import Data, TargetKind
from hierfl.log_names import get_original_path
from hierfl.quoting import escape_unprintable
from hierfl.units import format_count

log = logging.getLogger(__name__)

PredictionUnit = Literal["file", "path", "csv row", "image"]
"""What `hierfl predict` reads at a time; see `Reader.prediction_unit`."""


class FileSettings(ConfigSection):
    """The options that select a reader's files in `data.root`.

    Attributes:
        files: the glob pattern of the files; None: all files with the reader's suffixes, at any
            depth.
        test: the glob pattern of the files for evaluation, which are not used for training.
    """

    files: NonEmptyText | None = None
    test: NonEmptyText | None = None


@dataclass(frozen=True)
class ReadRequest:
    """The argument of `Reader.read`: which folder to read, and for what purpose.

    Attributes:
        root: the folder with the files.
        targets: the kind of targets that the task needs: "classes", "values", "none" or "auto".
        device: the name of the device whose own files these are; "" for all other files.
        window: the value of `data.window`, in rows.
        max_damaged_share: the share of files that may be skipped as unreadable, from 0 to 1.
        has_encoder: whether `data.encoder` is set, so that inputs may be texts.
        stride: the value of `data.stride`, in rows.
        horizon: the value of `data.horizon`, in rows.
    """

    root: Path
    targets: TargetKind
    device: str = ""
    window: int | None = None
    max_damaged_share: float = 1.0
    has_encoder: bool = False
    stride: int | None = None
    horizon: int | None = None


@dataclass(frozen=True)
class ModelInputFiles:
    """The files to which `hierfl evaluate` or `hierfl predict` applies a trained model.

    Attributes:
        root: the folder with the files.
        file_name: the name of the only file to read in `root`; None: the whole folder is read.
        facts: the facts about the data on which the model was trained.
        wants_targets: whether targets are to be read if the files have them.
        is_model_folder: whether the model was loaded from a model folder, not from a run folder.
    """

    root: Path
    file_name: str | None
    facts: Facts
    wants_targets: bool
    is_model_folder: bool


@dataclass(frozen=True)
class FoundFiles:
    """The files of one format that `hierfl init` found, and how they are arranged.

    Attributes:
        root: the folder that was searched.
        files: all files of the format, sorted.
        train: the name of the file or folder in `root` with the training set; "": there is none.
        test: the name of the file or folder in `root` with the test set; None: there is none.
        has_subfolders: whether there are further folders below a device's folder, or below the
            folder of the training or test set.
        devices: the subfolders of `root` that are taken for devices; (): all share the files.
        task: the task that the user has chosen; None: the reader proposes one.
        target: what the user wants to predict, such as a column; None: the reader proposes it.
        horizon: how far ahead `target` is to be forecast, in rows or as a duration such as "6h";
            None: the user has asked for no forecast.
    """

    root: Path
    files: Sequence[Path]
    train: str
    test: str | None
    has_subfolders: bool
    devices: Sequence[str] = ()
    task: str | None = None
    target: str | None = None
    horizon: str | None = None

    def make_patterns(self, recursive: bool, suffix: str = "") -> dict[str, str | None]:
        """Return glob patterns for the options `files` and `test`.

        Args:
            recursive: whether the patterns include subfolders.
            suffix: the suffix of the files; "": the suffix of the first file.
        """
        ending = ("**/*" if recursive else "*") + (suffix or self.files[0].suffix.lower())

        def make_pattern(name: str) -> str:
            return name if (self.root / name).is_file() else (Path(name) / ending).as_posix()

        return {"files": make_pattern(self.train), "test": self.test and make_pattern(self.test)}


@dataclass(frozen=True)
class ReaderProposal:
    """What a reader proposes to `hierfl init` after inspecting the files.

    Attributes:
        settings: values of the reader's options.
        columns: for tables, the possible role of each column; otherwise None.
        num_samples: about how many samples a pretrained encoder would get; 0: none is proposed.
        task: the built-in task that fits the files; None: the first of `Reader.tasks`.
        target: what is predicted, such as a column; None: nothing, or the reader has no choice.
        summary: what is learnt from what, such as "predict the folder's name from 40 clips";
            "": `init` words the summary from the task, the columns and the key `window` in `data`.
        question: what the files leave open, with the option that decides it; "": nothing.
        target_choices: the values of `--target` that answer the question, for a terminal's prompt.
        data: further keys of the section `data`, such as `window`.
        model: the value of the key `model`; None: the usual model for the task and the reader.
        notes: sentences that explain the choices, for comments in the topology.
        sections: keys of other sections of the topology, such as `{"loss": {"balance": True}}`.
        forecast_choices: the columns for which `init` offers `--forecast`.
    """

    settings: Mapping[str, Any]
    columns: ColumnRoles | None = None
    num_samples: int = 0
    task: str | None = None
    target: str | None = None
    summary: str = ""
    question: str = ""
    target_choices: Sequence[str] = ()
    data: Mapping[str, Any] = field(default_factory=dict)
    model: Any = None
    notes: Sequence[str] = ()
    sections: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    forecast_choices: Sequence[str] = ()


class Reader(ABC):
    """Reads one file format, for training, `hierfl evaluate`, `hierfl predict` and `hierfl init`.

    A subclass sets `suffixes` and implements `read`; everything else has a default. A topology
    selects it with `data.dataset: {format: "my_module:MyReader", options: {...}}`.

    Args:
        settings: the validated options, an instance of `Settings`.
    """

    Settings: ClassVar[type[ConfigSection]] = FileSettings
    """The pydantic model of the options. Subclass `Reader.Settings` to add options."""

    suffixes: ClassVar[Sequence[str]] = ()
    """The suffixes of the format's files, in lower case and with the dot."""

    prediction_unit: ClassVar[PredictionUnit] = "file"
    """What `hierfl predict` reads at a time.

    "file": `read` is called for each file, whose name is in the output; `--follow` waits for new
    files. "path": `read` is called once per argument, which may be a folder. "csv row" and "image":
    hierfl's own code streams the rows of CSV files, or decodes single images.
    """

    description: ClassVar[str] = "files"
    """A plural noun for the files in the output of `hierfl init`, such as "CSV files"."""

    tasks: ClassVar[Sequence[str]] = ("classification", "regression", "reconstruction")
    """The built-in tasks that `hierfl init` accepts for the format; the first is the default."""

    has_class_folders: ClassVar[bool] = False
    """Whether a file's folder names its class; `hierfl init` then takes no folder for a device."""

    is_detected_in_project_folder: ClassVar[bool] = False
    """Whether `hierfl init` takes the format's files for data among a project's other files."""

    default_model: ClassVar[str] = "mlp"
    """The built-in model that `hierfl init` proposes for supervised tasks."""

    default_transforms: ClassVar[Sequence[Mapping[str, Any]]] = ()
    """The `data.transforms` that `hierfl init` proposes if there is no encoder."""

    default_encoder: ClassVar[tuple[str, str] | None] = None
    """The `data.encoder` that `hierfl init` proposes for few samples, and the package it needs."""

    def __init__(self, settings: Any) -> None:
        self.settings = settings

    @abstractmethod
    def read(self, request: ReadRequest) -> Data:
        """Return the samples in the folder `request.root`; `find_files` lists the files to read.

        Files for `hierfl predict` may lack targets; return only the inputs then.

        Raises:
            DataError: if files are missing or invalid.
        """

    def find_damage(self, file: Path) -> str:
        """Return why a file must be skipped, or "" if the file is usable.

        By default, only empty files are skipped.
        """
        return empty_file_error(file)

    def find_files(self, root: Path) -> tuple[list[Path], list[Path]]:
        """Return the training files and the test files in a folder, sorted, without damaged ones.

        Raises:
            DataError: if a pattern matches no file, or only damaged files.
        """
        test = find_matching_files(root, self.settings.test) if self.settings.test else []
        train = self._match_files(root, excluded=test)
        return self._skip_damaged(train), self._skip_damaged(test)

    def load(self, request: ReadRequest) -> Data:
        """Return the result of `read`, with remarks if files are damaged or not used."""
        warning = self.report_damaged_files(request)
        data = self.read(request)
        if not isinstance(data, Data):
            raise DataError(f"read must return hierfl.Data, not {type(data).__name__}")
        warnings = [*filter(None, [warning, self._report_unused_files(request)])]
        return replace(data, remarks=(*data.remarks, *warnings)) if warnings else data

    def list_used_files(self, root: Path) -> list[Path] | None:
        """Return all files that `read` opens in a folder, so that unused files can be named.

        By default, these are the files of the options `files` and `test`. None means that the used
        files are not known, as for a reader without these options; no file is then named as unused.
        """
        if not {"files", "test"} <= self.Settings.model_fields.keys():
            return None
        test = find_matching_files(root, self.settings.test) if self.settings.test else []
        return [*self._match_files(root), *test]

    def report_damaged_files(self, request: ReadRequest) -> str:
        """Log the files that `find_damage` rejects, and return a summary; "" if there are none.

        Raises:
            DataError: if the share of damaged files exceeds `request.max_damaged_share`.
        """
        files = self._match_files(request.root)
        return report_unreadable_files(
            self._collect_damage(files), len(files), request.max_damaged_share
        )

    def adapt_settings(self, inputs: ModelInputFiles) -> tuple[dict[str, Any], bool]:
        """Adapt this reader to the files given to `hierfl evaluate` or `hierfl predict`.

        Returns:
            The reader options to replace, and whether targets are read from the files.
        """
        changes: dict[str, Any] = {"test": None}
        if inputs.file_name is not None and "files" in self.Settings.model_fields:
            changes["files"] = escape(inputs.file_name)
        elif isinstance(pattern := getattr(self.settings, "files", None), str):
            changes["files"] = drop_absent_folders(pattern, inputs.root)
        return changes, inputs.wants_targets

    @classmethod
    def uses_class_folders(cls, found: FoundFiles) -> bool:
        """Return whether the folders of these files name classes, and so are no devices."""
        return cls.has_class_folders

    @classmethod
    def recognize_file(cls, file: Path) -> bool:
        """Return whether `hierfl init` takes a file for this format; by default, by its suffix."""
        return file.suffix.lower() in cls.suffixes

    @classmethod
    def select_files(cls, files: Sequence[Path]) -> Sequence[Path]:
        """Return the files that `hierfl init` uses; by default, all files that were recognized."""
        return files

    @classmethod
    def propose_settings(cls, found: FoundFiles) -> ReaderProposal:
        """Return what `hierfl init` writes into a topology for some files, and what it prints.

        Raises:
            ConfigError: if `found.target` is nothing that these files have.
        """
        return ReaderProposal(found.make_patterns(recursive=found.has_subfolders))

    def _report_unused_files(self, request: ReadRequest) -> str:
        """Log the names of the files that are not read; return their count as a remark, or ""."""
        root = request.root
        used = self.list_used_files(root)
        if used is None:
            return ""
        pattern = getattr(self.settings, "files", None) or "*"
        if request.device or has_magic(pattern.replace("[[]", "")):
            unused = find_unused_files(root, used)
        elif getattr(self.settings, "rotated", False) is False:
            unused = []  # a single file, as `hierfl evaluate` names one, can lie in any folder
        else:
            versions = root.glob(f"{pattern}?*")
            unused = sorted(
                path for path in {*versions} - {*used} if get_original_path(path) in used
            )
        if not unused:
            return ""
        message = describe_unused_files(root, unused)
        is_rotated = not {*map(get_original_path, unused)}.isdisjoint(used)
        if is_rotated and getattr(self.settings, "rotated", True) is None:
            message += ". To read rotated logs, set data.dataset.csv.rotated: true"
        log.warning("%s", escape_unprintable(message))
        # The names stay on the device, as the names of damaged files do.
        return f"it does not use {format_count(len(unused), 'file')} in its folder; see its log"

    def _match_files(self, root: Path, excluded: Sequence[Path] = ()) -> list[Path]:
        if self.settings.files is not None:
            return find_matching_files(root, self.settings.files, excluded)
        all_files = find_matching_files(root, "**/*", excluded)
        files = [file for file in all_files if file.suffix.lower() in self.suffixes]
        if not files:
            raise DataError(f"{root}: there are no {' or '.join(self.suffixes)} files")
        return files

    def _collect_damage(self, files: Sequence[Path]) -> dict[str, str]:
        return {str(file): reason for file in files if (reason := self.find_damage(file))}

    def _skip_damaged(self, files: list[Path]) -> list[Path]:
        damage = self._collect_damage(files)
        if files and len(damage) == len(files):
            raise DataError(f"no file can be read. {describe_first_unreadable(damage)}")
        return [file for file in files if str(file) not in damage]
