"""The record of where devices were: a line per round, written by the parent of their edges.

`hierfl replay` moves the devices as this record says.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from hierfl.checkpoint.store import make_private_folder
from hierfl.errors import PayloadError
from hierfl.file_names import NodeFiles
from hierfl.protocol.placement import DevicePlacement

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
    placement = json.loads(record.placement.to_text())
    values = {"round": round_, "placement": placement, "missing": [*record.missing]}
    line = json.dumps(values, separators=(",", ":")) + "\n"
    try:
        make_private_folder(path.parent)
        with path.open("a+b") as file:
            if file.tell():
                file.seek(-1, 2)
                if file.read(1) != b"\n":  # the last process was killed within a line
                    file.write(b"\n")
            file.write(line.encode())
    except OSError as error:
        log.error("round %d is missing in %s: %s", round_, path, error.strerror)


def read_placements(path: Path) -> dict[int, PlacementRecord]:
    """Return the placements of a record by round, each from its last line.

    Damaged lines are left out.

    Raises:
        OSError: if the file cannot be read.
    """
    placements = {}
    for text in path.read_bytes().splitlines():
        try:
            line = json.loads(text)
            placement = DevicePlacement.from_text(json.dumps(line["placement"]))
            placements[int(line["round"])] = PlacementRecord(placement, [*line["missing"]])
        except (ValueError, KeyError, TypeError, RecursionError, PayloadError):
            log.warning("a damaged line in %s is left out: %.80r", path.name, text)
    return placements
