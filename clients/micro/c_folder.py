"""Writes a board's folder for C: an Arduino sketch, with the library and its settings in `src`."""

from __future__ import annotations

import re
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from zlib import crc32

from hierfl.clients.micro.c_memory import compute_library_sizes
from hierfl.clients.micro.c_rows import format_rows_header
from hierfl.clients.micro.file_check import summarize_board_files
from hierfl.config import Config
from hierfl.config.boards import list_target_columns
from hierfl.errors import DataError
from hierfl.process.replace_file import replace_file
from hierfl.quoting import format_c_string
from hierfl.tls.identity import NodeIdentity

LIBRARY_FOLDER = Path(__file__).with_name("c")
SETTINGS_HEADER = Path("src", "hierfl_settings.h")
ROWS_HEADER = Path("src", "hierfl_rows.h")
SKETCH_SOURCES = LIBRARY_FOLDER / "sketch"

MIN_LABEL_BYTES = 31
"""The room for a class in a recorded row, with its final 0, unless a known class needs more."""

MIN_CLASSES = 16
"""The least number of classes that the buffer has room for: other devices may have more."""

UNKNOWN_FEATURES = 64
"""The number of features that the buffer has room for if neither files nor topology name them."""

UNKNOWN_NAME_BYTES = 12

_HEADER = """\
/* The settings of one board. `hierfl micro` overwrites this file.
 * Keep it private, and all that is built from it: it has the board's key and Wi-Fi password. */
#ifndef HIERFL_SETTINGS_H
#define HIERFL_SETTINGS_H

#include "hierfl.h"

{identity}
/* The initializer of a `hierfl_settings`. */
#define HIERFL_SETTINGS(columns, column_count, log_capacity) \\
    {{HIERFL_NAME, HIERFL_FEDERATION, HIERFL_TOKEN, HIERFL_TIMEOUT_S, HIERFL_IS_SERIAL, \\
     columns, column_count, log_capacity}}

/* The gateway. Its certificate must be for the name HIERFL_EDGE. */
{gateway}
/* The rows of the sketch: the features, and then the targets. */
{rows}
/* The buffer and the files have room for so many {room}. */
#ifndef HIERFL_BUFFER_BYTES
#define HIERFL_BUFFER_BYTES (HIERFL_STRUCTURE_BYTES + {buffer})
#endif
{files}{certificates}
#endif
"""


@dataclass(frozen=True)
class SketchContent:
    """What a sketch's owner needs to know.

    Attributes:
        file: the sketch's main file.
        columns: the values that `read_sensors` gives; empty if the features are unknown.
        labels: the classes of the given rows.
        rows: the number of the given rows.
    """

    file: Path
    columns: Sequence[str]
    labels: Sequence[str]
    rows: int


def write_c_library(
    config: Config, folder: Path, settings: Mapping[str, Any], identity: NodeIdentity | None
) -> SketchContent:
    """Copy the library and its programs, and write settings and rows; an existing sketch stays.

    Args:
        config: the configuration.
        folder: the board's folder, which has its rows in `data`.
        settings: what the Python client has in settings.json.
        identity: the board's certificate and key; None without TLS.
    """
    sketch = _copy_sources(folder)
    csv = config.data.dataset.csv
    assert csv is not None
    summary = None
    with suppress(DataError):  # `hierfl micro` warns of it, and the board may have other rows
        summary = summarize_board_files(config, settings["name"], folder / "data")
    features = summary.facts.sources if summary else csv.features or ()
    labels = summary.labels if summary else ()
    columns = _list_columns(config, features)
    has_classes = config.task == "classification"
    rows, count = format_rows_header(folder / "data" if summary else None, columns, has_classes)
    replace_file(folder / ROWS_HEADER, rows.encode(), mode=0o600)
    header = _format_header(config, settings, identity, features, labels, count)
    replace_file(folder / SETTINGS_HEADER, header.encode(), mode=0o600)
    return SketchContent(
        sketch, features if has_classes or not features else columns, labels, count
    )


def _copy_sources(folder: Path) -> Path:
    """Return the sketch's main file, which Arduino wants to have the name of its folder."""
    sketch = folder / f"{folder.resolve().name}.ino"
    if not sketch.exists():  # in a renamed folder, a second sketch would not compile
        sketch = min(folder.glob("*.ino"), default=sketch)
    for source in filter(Path.is_file, LIBRARY_FOLDER.rglob("*")):
        copy = folder / source.relative_to(LIBRARY_FOLDER)
        if source.parent == SKETCH_SOURCES:
            copy = sketch if source.suffix == ".ino" else folder / source.name
            if copy.exists():
                continue
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, copy)
    return sketch


def read_c_board_name(folder: Path) -> str | None:
    """Return the name of the board whose C library is in a folder; None if there is none."""
    with suppress(FileNotFoundError):
        header = (folder / SETTINGS_HEADER).read_text(encoding="utf-8", errors="replace")
        if found := re.search(r'^#define HIERFL_NAME "(.*)"$', header, re.MULTILINE):
            return found[1]
    return None


def _format_header(
    config: Config,
    settings: Mapping[str, Any],
    identity: NodeIdentity | None,
    features: Sequence[str],
    labels: Sequence[str],
    given_rows: int,
) -> str:
    rows_per_sample = min(config.data.stride or 1, config.data.window or 1)
    sized_features = features or _add_unknown_names((), UNKNOWN_FEATURES)
    room = f"features: {len(sized_features)}"
    if config.task == "classification":
        labels = _add_unknown_names(labels, MIN_CLASSES)
        room += f", classes: {len(labels)}"
    sizes = compute_library_sizes(config, sized_features, labels)
    wifi_name, wifi_password = settings["wifi"] or ("", "")
    certificates = ""
    if identity is not None:
        certificates = "\n" + _define_macros(
            CA=identity.ca.decode(),
            CERTIFICATE=identity.certificate.decode(),
            KEY=identity.key.decode(),
        )
    return _HEADER.format(
        identity=_define_macros(
            NAME=settings["name"],
            FEDERATION=settings["federation"],
            TOKEN=settings["token"],
            TIMEOUT_S=settings["timeout_s"],
            IS_SERIAL=settings["serial"],
            REPEATS=settings["repeats"],
        ),
        gateway=_define_macros(
            HOST=settings["host"],
            PORT=settings["port"],
            USES_TLS=settings["tls"],
            EDGE=settings["edge"],
            WIFI_NAME=wifi_name,
            WIFI_PASSWORD=wifi_password,
        ),
        rows=_define_row_macros(config, settings, features, labels),
        room=room,
        buffer=sizes.buffer,
        files=_define_macros(
            MODEL_FILE_BYTES=sizes.model_file,
            ROUND_FILE_BYTES=sizes.round_file,
            SUMMARY_FILE_BYTES=sizes.summary_file,
            SAMPLE_BYTES=sizes.sample,
            SAMPLES_FILE_BYTES=sizes.sample
            * (given_rows + settings["log_rows"])
            // rows_per_sample,
        ),
        certificates=certificates,
    )


def _list_columns(config: Config, features: Sequence[str]) -> list[str]:
    assert config.data.dataset.csv is not None
    targets = list_target_columns(config.data.dataset.csv)
    return [*(features or ["feature"]), *(() if config.task == "reconstruction" else targets)]


def _define_row_macros(
    config: Config, settings: Mapping[str, Any], features: Sequence[str], labels: Sequence[str]
) -> str:
    columns = _list_columns(config, features)
    label_bytes = max(
        (max(MIN_LABEL_BYTES, len(label.encode()) + 1) for label in labels), default=1
    )
    period_us = round(1e6 * (settings["period_s"] or 0))
    layout = _define_macros(COLUMNS=columns, LOG_ROWS=settings["log_rows"], LABEL_BYTES=label_bytes)
    return layout + _define_macros(
        COLUMN_COUNT=len(columns),
        FEATURE_COUNT=len(features) or 1,
        HAS_CLASSES=config.task == "classification",
        WINDOW=config.data.window or 1,
        PERIOD_US=period_us,
        # Recorded rows of another layout, or windows of another rate, must not be learnt.
        LOG_FORMAT=crc32(f"{layout}{config.data.window and period_us}".encode()),
    )


def _add_unknown_names(names: Sequence[str], count: int) -> list[str]:
    """Return at least `count` names; added names stand for names that only other devices know."""
    return [*names, *(f"{i:0{UNKNOWN_NAME_BYTES}}" for i in range(len(names), count))]


def _define_macros(**values: str | int | list[str]) -> str:
    """Return a line of C for each value; a list, or a text with line breaks, gets several."""
    lines = []
    for name, value in values.items():
        if isinstance(value, list):
            text = ", \\\n    ".join(map(format_c_string, value))
        elif isinstance(value, str):
            text = " \\\n    ".join(map(format_c_string, value.splitlines(keepends=True) or [""]))
        else:
            text = str(int(value))
        lines.append(f"#define HIERFL_{name} {text}\n")
    return "".join(lines)
