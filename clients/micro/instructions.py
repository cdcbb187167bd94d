"""Words what the owner of a new board's folder must do next, and what will not work."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from hierfl.clients.micro.board_folder import DEFAULT_PERIOD_S
from hierfl.clients.micro.c_folder import SketchContent
from hierfl.clients.micro.given_rows import list_csv_files
from hierfl.config import Config
from hierfl.config.boards import CLASS_COLUMN, list_gateways
from hierfl.quoting import format_shell_command, quote_shell_path
from hierfl.units import format_bytes, format_count, format_latency, join_names

LARGE_ROWS_BYTES = 500_000
"""Beside the Wi-Fi's code, the usual layouts of a Pico W and an ESP32 have little more room."""

_SKETCH_NAME_PATTERN = re.compile(r"\w[\w.-]{0,62}", re.ASCII)


def describe_period(config: Config, period_s: float | None) -> str:
    """Return a line about how often the program reads its sensors."""
    if period_s is None and config.data.window:
        return (
            "warning: windows need the rate of the data, and no column of times tells it: the "
            "program reads no sensor until you add --period, such as --period 20ms for 50 Hz"
        )
    period = format_latency(period_s or DEFAULT_PERIOD_S)
    return f"it reads its sensors every {period}; --period changes that"


def describe_python_folder(config: Config, folder: Path) -> Iterator[str]:
    """Yield lines about a folder with the Python client."""
    if files := list_csv_files(folder / "data"):
        yield _describe_size("its rows", sum(file.stat().st_size for file in files))
    else:
        yield "its data are not on this machine: let main.py record rows, or add data/*.csv"
    if config.data.dataset.csv and config.data.dataset.csv.class_from:
        yield f"a recorded row has its class in the column `{CLASS_COLUMN}`"
    if b".period_s" not in (folder / "main.py").read_bytes():
        yield "warning: your main.py keeps its own period unless it uses client.period_s"
    yield "for MicroPython: " + format_shell_command("mpremote", "cp", "-r", f"{folder}/.", ":")
    yield "for CPython: copy the folder, and run `python3 main.py` in it"


def describe_sketch(config: Config, name: str, sketch: SketchContent) -> Iterator[str]:
    """Yield lines about a board's sketch."""
    if sketch.rows:
        size = 4 * (len(sketch.columns) + 1) * sketch.rows
        yield _describe_size(f"the sketch's {format_count(sketch.rows, 'row')}", size)
    else:
        yield "it has no rows on this machine: let the sketch record some"
    yield f"for Arduino: open {quote_shell_path(sketch.file)}, and fill in read_sensors"
    if sketch.columns:
        classes = f"; classes: {join_names(sketch.labels)}" if sketch.labels else ""
        yield f"  values: {join_names(sketch.columns)}{classes}"
    yield "  on a Pico, choose a layout with a file system (FS) in Tools > Flash Size"
    yield "for this machine, in the folder: cmake -B build && cmake --build build && build/board"
    yield from (f"warning: {line}" for line in _collect_sketch_warnings(config, name, sketch))


def _describe_size(rows: str, size: int) -> str:
    """Return a line about the flash that the given rows need.

    >>> _describe_size("its rows", 1_700_000)
    'warning: 1.70 MB of flash for its rows may not fit a microcontroller: give it fewer files'
    """
    line = f"{format_bytes(size)} of flash for {rows}"
    if size > LARGE_ROWS_BYTES:
        return f"warning: {line} may not fit a microcontroller: give it fewer files"
    return f"it needs {line}"


def _collect_sketch_warnings(config: Config, name: str, sketch: SketchContent) -> Iterator[str]:
    folder = sketch.file.parent
    if not sketch.columns:
        yield "the sketch needs the names of its values: set data.dataset.csv.features"
    is_serial = any(name in gateway.serial for gateway in list_gateways(config.tree).values())
    if config.security.certs is not None and not is_serial:
        yield (
            "security.certs needs TLS, which the sketch has only for an ESP32: for a Pico W, use "
            "--language python, or USB with gateway.serial"
        )
    stem = sketch.file.stem
    if stem != folder.resolve().name or not _SKETCH_NAME_PATTERN.fullmatch(stem):
        yield "Arduino needs the same name for sketch and folder, of letters, digits and _.-"
