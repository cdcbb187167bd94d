"""The record of where devices were: a line per round, written by the parent of their edges.

`hierfl replay` moves the devices as this record says.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from hierfl.checkpoint.store import make_private_folder
from hierfl.file_names import NodeFiles
from hierfl.protocol.placement import DevicePlacement
from hierfl.records.json_files import JsonRow, append_record_line, iterate_record_lines
from hierfl.typed_json import validate_json_value

log = logging.getLogger(__name__)


class PlacementRecord(NamedTuple):
    """What a parent has recorded of the start of a round.

    Attributes:
        placement: the round's placement.
        missing: the children that had not acknowledged the base when the round began.
    """

    placement: DevicePlacement
    missing: Sequence[str]


def get_placement_record_path(folder: Path, parent: str) -> Path:
    """Return the record of the cloud or a region, in the folder of a run's checkpoints."""
    return NodeFiles(folder, parent).placement_record


def append_placement(path: Path, round_: int, record: PlacementRecord) -> None:
    """Append a round's placement to a record; if that fails, log an error."""
    line = {"round": round_, "placement": record.placement.to_json(), "missing": [*record.missing]}
    try:
        make_private_folder(path.parent)
        append_record_line(path, line)
    except OSError as error:
        log.error("round %d is missing in %s: %s", round_, path, error.strerror)


def read_placements(path: Path) -> dict[int, PlacementRecord]:
    """Return the placements of a record by round, each from its last line.

    Damaged lines are left out.

    Raises:
        OSError: if the file cannot be read.
    """
    return dict(iterate_record_lines(path, _parse_line))


def _parse_line(line: JsonRow) -> tuple[int, PlacementRecord]:
    placement = validate_json_value(DevicePlacement, line["placement"])
    return int(line["round"]), PlacementRecord(placement, [*line["missing"]])
