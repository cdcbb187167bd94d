"""Tells the user what `hierfl init` has decided, and what is left to decide."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hierfl.errors import DataError
from hierfl.learning.data.readers.files import describe_unused_files, find_unused_files
from hierfl.learning.runtime.user_code import is_user_reference
from hierfl.process.held_warnings import print_held_warnings
from hierfl.quoting import (
    escape_unprintable,
)
from hierfl.scaffold.data_settings import (
    build_reader_settings,
    choose_encoder,
)
from hierfl.scaffold.detect import DetectedData
from hierfl.units import format_count, join_names


def print_decisions(data: DetectedData, task: str, errors: Sequence[DataError]) -> None:
    """Print what will be learnt, what is not used, and what the user must decide."""
    has_encoder = choose_encoder(data, []) is not None
    options = build_reader_settings(data, task, [], has_encoder)
    print(escape_unprintable(f"learns: {_describe_learning(data, task, options)}"))
    if data.proposal.forecast_choices:
        print("the rows have times: --forecast COLUMN predicts later values from earlier ones")
    if columns := _describe_excluded_columns(data, options):
        print(escape_unprintable(f"not inputs: {join_names(columns, 3)}"))
    if unused := _find_unused_files(data):
        print(escape_unprintable(describe_unused_files(data.root, unused)))
    print_held_warnings()
    if data.proposal.question:
        print(escape_unprintable(f"to decide: {data.proposal.question}"))
    for error in errors:
        lines = [*error.message.split("\n"), *(error.hint or "").splitlines()]
        print("to decide: " + "\n  ".join(map(escape_unprintable, lines)))
    if is_user_reference(data.format):
        module = data.format.partition(":")[0]
        print(f"unless {module} is installed, put that module beside topology.yaml")


def _find_unused_files(data: DetectedData) -> list[Path]:
    """Return the files in the data's folder that the new topology does not read."""
    if not data.files:
        return []
    used = {*data.files}
    if not data.devices and not is_user_reference(data.format):
        # The proposal can leave out files of the format too, such as tests without labels.
        reader = data.reader_class(data.reader_class.Settings(**data.reader_settings))
        used &= {*(reader.list_used_files(data.root) or used)}
    return find_unused_files(data.root, used)


def _describe_learning(data: DetectedData, task: str, options: dict[str, Any]) -> str:
    """Return what the topology learns from what, such as "predict `state` from 3 columns"."""
    if data.proposal.summary:
        return data.proposal.summary
    inputs = data.reader_class.description
    target = options.get("target") or data.proposal.target
    if data.columns is not None:
        usable = [name for name in data.columns.features if name != options.get("target")]
        features = options.get("features", usable)
        inputs = f"{format_count(len(features), 'column')} ({join_names(features, 6)})"
    if window := data.proposal.data.get("window"):
        inputs += f", in windows of {window} rows"
    if task == "reconstruction":
        description = f"reconstruct {inputs}, to find unusual samples"
        if data.columns is not None and not data.proposal.question:
            # With `--task reconstruction`, `--target` names the column that marks anomalies.
            description += "; --target COLUMN without --task predicts a column instead"
        return description
    if task == "next-token":
        return f"predict the next byte of {inputs}"
    if target is not None:
        return f"predict `{target}` from {inputs}"
    if data.reader_class.has_class_folders:
        return f"predict the name of the folder from {inputs}"
    return f"predict the targets in {inputs} from their inputs"


def _describe_excluded_columns(data: DetectedData, options: dict[str, Any]) -> list[str]:
    """Return each column that is neither an input nor the target, with the reason."""
    if data.columns is None:
        return []
    used = [*options.get("features", ()), options.get("target")]
    reasons = data.columns.excluded
    return [f"{name} ({reason})" for name, reason in reasons.items() if name not in used]
