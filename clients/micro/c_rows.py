"""Turns the CSV files in a board's folder into a table in its sketch's flash."""

from __future__ import annotations

import io
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path

import numpy as np

from hierfl.clients.micro.client_modules import import_client_module
from hierfl.datastats.name_matching import ABSENT_COLUMN, match_column_names, normalize_nfc
from hierfl.quoting import format_c_string

_MAX_FLOAT32 = float(np.finfo(np.float32).max)

_HEADER = """\
/* The rows of the folder `data`, for the sketch. `hierfl micro` overwrites this file. */
#ifndef HIERFL_ROWS_H
#define HIERFL_ROWS_H

#include <math.h>
#include <string.h>

#include "hierfl_settings.h"

#ifdef __AVR__ /* it would copy constants into its RAM */
#include <avr/pgmspace.h>
#define HIERFL_IN_FLASH PROGMEM
#define HIERFL_COPY_FROM_FLASH memcpy_P
#else
#define HIERFL_IN_FLASH
#define HIERFL_COPY_FROM_FLASH memcpy
#endif

typedef struct {{
    float values[HIERFL_COLUMN_COUNT - HIERFL_HAS_CLASSES];
    uint16_t label; /* a position in HIERFL_GIVEN_CLASSES */
    bool begins_series;
}} hierfl_given_row;

static const char *const HIERFL_GIVEN_CLASSES[] = {{{labels}}};
static const uint32_t HIERFL_GIVEN_ROWS = {count};
static const hierfl_given_row HIERFL_GIVEN[] HIERFL_IN_FLASH = {{
{rows}    {{{{0}}, 0, 0}} /* no row: an array cannot be empty */
}};

#endif
"""


def format_rows_header(
    folder: Path | None, columns: Sequence[str], has_classes: bool
) -> tuple[str, int]:
    """Return hierfl_rows.h, and the number of its rows.

    Args:
        folder: has the CSV files; None: there are none that the board can use.
        columns: the features, and then the targets.
        has_classes: whether the last column is a class.
    """
    client = import_client_module("hierfl_rows")
    labels = {"": 0}
    lines = []
    begins_series = True
    with redirect_stdout(io.StringIO()):  # `check_board_files` reports the damage
        for number, _, cells in client.read_rows(str(folder), has_log=False) if folder else ():
            if number is None:
                width = len(cells)
                positions = match_column_names(columns, [*map(normalize_nfc, cells)])
            if number is None or len(cells or ()) != width:
                begins_series = True
                continue
            row = ["" if at == ABSENT_COLUMN else cells[at] for at in positions]
            label = labels.setdefault(row.pop(), len(labels)) if has_classes else 0
            values = ", ".join(_format_float(client.parse_number(cell)) for cell in row)
            lines.append(f"    {{{{{values}}}, {label}, {begins_series:d}}},\n")
            begins_series = False
    names = ", ".join(map(format_c_string, labels))
    return _HEADER.format(labels=names, count=len(lines), rows="".join(lines)), len(lines)


def _format_float(value: float) -> str:
    return f"{np.float32(value)!s}f" if abs(value) <= _MAX_FLOAT32 else "NAN"
