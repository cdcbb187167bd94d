"""Gives a board the rows that are on this machine: its files as they are, or converted."""

from __future__ import annotations

import math
import shutil
from pathlib import Path

import numpy as np

from hierfl.clients.micro.client_modules import import_client_module
from hierfl.config import Config
from hierfl.datastats.name_matching import ABSENT_COLUMN, match_column_names
from hierfl.errors import ConfigError, DataError, RefusedDataError
from hierfl.numerics.buffers import Array
from hierfl.tables.fault_codes import MISSING_CODES, find_doubtful_code
from hierfl.tables.total_rows import TotalRowFinder

CONVERTED_FILE = "hierfl-rows.csv"

_CLIENT_KEYS = {"target", "features", "missing", "optional", "real_values", "rules", "screening"}
"""The keys of `csv` that need no conversion."""


def list_csv_files(folder: Path) -> list[Path]:
    """Return the files in a folder that a board would read."""
    return [folder / file for file in import_client_module("hierfl_rows").list_csv_files(folder)]


def needs_conversion(config: Config, name: str) -> bool:
    """Return whether a board has files on this machine that its client cannot read as they are."""
    root = config.data_root(name) or Path()
    if _has_reader_keys(config):
        return root.is_dir() and any(root.iterdir())
    return not all(_is_plain(config, file) for file in list_csv_files(root))


def write_given_rows(config: Config, name: str, folder: Path) -> None:
    """Write a board's rows into a folder, in place of those that an earlier call has written.

    Raises:
        ConfigError: if that folder is `data.root`.
        DataError: if the reader refuses the files, or cannot read files for which it is needed.
    """
    root = config.data_root(name) or Path()
    files = list_csv_files(root)
    is_converted = needs_conversion(config, name)
    folder.mkdir(exist_ok=True)
    if not (files or is_converted):
        return
    if folder.samefile(root):
        raise ConfigError("--out", f"{folder} is data.root", "Give another folder.")
    if is_converted and (text := _convert_rows(config, name)):
        for file in files:
            (folder / file.name).unlink(missing_ok=True)
        (folder / CONVERTED_FILE).write_bytes(text.encode())
        return
    (folder / CONVERTED_FILE).unlink(missing_ok=True)
    for file in files:
        shutil.copyfile(file, folder / file.name)


def _convert_rows(config: Config, name: str) -> str | None:
    """Return the plain rows; None if the client, which skips more damage, should try the files."""
    from hierfl.clients.micro.row_conversion import convert_to_plain_rows

    try:
        return convert_to_plain_rows(config, name)
    except DataError as error:
        if _has_reader_keys(config) or isinstance(error, RefusedDataError):
            raise
        return None


def _has_reader_keys(config: Config) -> bool:
    csv = config.data.dataset.csv
    assert csv is not None
    fields = type(csv).model_fields
    return any(getattr(csv, key) != fields[key].default for key in fields.keys() - _CLIENT_KEYS)


def _is_plain(config: Config, file: Path) -> bool:
    """Return whether a file is UTF-8, and commas separate a reading for each feature in it."""
    csv = config.data.dataset.csv
    assert csv is not None
    client = import_client_module("hierfl_rows")
    with file.open("rb") as lines:
        rows = (cells for cells in map(client.split_cells, lines) if cells is None or any(cells))
        names: list[str] | None = next(rows, [])
        if names is None:
            return False
        targets = match_column_names(csv.target or (), names)
        features = csv.features or [
            name for i, name in enumerate(names) if name and i not in targets
        ]
        required = [feature for feature in features if feature not in (csv.optional or ())]
        unseen = {*match_column_names(required, names)}
        numbers = []
        for cells in rows:
            numbers.append([math.nan] * len(names))
            if cells is None or ABSENT_COLUMN in unseen:
                return False
            if len(cells) == len(names):
                numbers[-1] = [*map(client.parse_number, cells)]
                unseen = {i for i in unseen if math.isnan(numbers[-1][i])}
    if not numbers:
        return True
    return not (unseen or (csv.is_screened and _has_totals_or_codes(np.array(numbers, float))))


def _has_totals_or_codes(rows: Array) -> bool:
    """Return whether rows [n, f] have numbers that the reader leaves out, or asks about."""
    finder = TotalRowFinder(rows.shape[1])
    has_total = finder.find_totals(rows, np.arange(len(rows))).any()
    has_doubts = finder.find_doubtful_cell() is not None or any(map(find_doubtful_code, rows.T))
    return bool(has_total or has_doubts or np.isin(rows, MISSING_CODES).any())
