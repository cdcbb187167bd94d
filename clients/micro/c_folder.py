"""Writes the C library, its two programs and the header of settings into a board's folder."""

from __future__ import annotations

import re
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hierfl.clients.micro.c_memory import compute_library_sizes
from hierfl.clients.micro.file_check import summarize_board_files
from hierfl.config import Config
from hierfl.config.boards import list_target_columns
from hierfl.errors import DataError
from hierfl.process.replace_file import replace_file
from hierfl.quoting import format_c_string
from hierfl.tls.identity import NodeIdentity

LIBRARY_FOLDER = Path(__file__).with_name("c")
SETTINGS_HEADER = Path("src", "hierfl_settings.h")
SKETCH_FOLDER = Path("examples", "sensor_node")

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
/* The rows of the sketch. */
{rows}
/* The buffer and the files have room for so many {room}. */
#ifndef HIERFL_BUFFER_BYTES
#define HIERFL_BUFFER_BYTES (HIERFL_STRUCTURE_BYTES + {buffer})
#endif
{files}{certificates}
#endif
"""


def write_c_library(
    config: Config, folder: Path, settings: Mapping[str, Any], identity: NodeIdentity | None
) -> None:
    """Copy the library and its programs, and write the settings; an existing sketch stays.

    Args:
        config: the configuration.
        folder: the board's folder, which exists.
        settings: what the Python client has in settings.json.
        identity: the board's certificate and key; None without TLS.
    """
    for source in LIBRARY_FOLDER.rglob("*"):
        path = source.relative_to(LIBRARY_FOLDER)
        is_kept = path.parent == SKETCH_FOLDER and (folder / path).exists()
        if source.is_file() and not is_kept:
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, folder / path)
    header = _format_header(config, folder, settings, identity)
    replace_file(folder / SETTINGS_HEADER, header.encode(), mode=0o600)


def read_c_board_name(folder: Path) -> str | None:
    """Return the name of the board whose C library is in a folder; None if there is none."""
    with suppress(FileNotFoundError):
        header = (folder / SETTINGS_HEADER).read_text(encoding="utf-8", errors="replace")
        if found := re.search(r'^#define HIERFL_NAME "(.*)"$', header, re.MULTILINE):
            return found[1]
    return None


def _format_header(
    config: Config, folder: Path, settings: Mapping[str, Any], identity: NodeIdentity | None
) -> str:
    csv = config.data.dataset.csv
    assert csv is not None
    features, labels = _find_names(config, settings["name"], folder / "data")
    targets = () if config.task == "reconstruction" else list_target_columns(csv)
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
        rows=_define_macros(
            COLUMNS=[*(features or ["feature"]), *targets], LOG_ROWS=settings["log_rows"]
        ),
        room=room,
        buffer=sizes.buffer,
        files=_define_macros(
            MODEL_FILE_BYTES=sizes.model_file,
            ROUND_FILE_BYTES=sizes.round_file,
            SUMMARY_FILE_BYTES=sizes.summary_file,
            SAMPLE_BYTES=sizes.sample,
        ),
        certificates=certificates,
    )


def _find_names(config: Config, name: str, rows: Path) -> tuple[Sequence[str], Sequence[str]]:
    """Return the features and classes in a board's files, or else the features of the topology."""
    with suppress(DataError):  # `hierfl micro` warns of it, and the board may have other rows
        if summary := summarize_board_files(config, name, rows):
            return summary.facts.sources, summary.labels
    assert config.data.dataset.csv is not None
    return config.data.dataset.csv.features or (), ()


def _add_unknown_names(names: Sequence[str], count: int) -> list[str]:
    """Return at least `count` names; the added ones stand for those that only others know."""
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
