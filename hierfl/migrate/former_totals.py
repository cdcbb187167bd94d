"""Notices a row of totals that 0.13 has left out of a run, and that today's reader keeps.

0.13 took a row for a total if it had a label such as Total and one rough sum. An unfinished run
keeps its scaling and its glitches, so it would now learn such a row as it is.
"""

from __future__ import annotations

from collections.abc import Mapping

from hierfl.errors import RefusedDataError

MAX_SPREAD_GROWTH = 100
"""The factor by which a device's sum of squared deviations may exceed that of the whole run.

With unchanged rows, the factor is at most 1. The margin is for tables that have grown.
"""


def check_no_former_total(
    device: str, own_spreads: Mapping[str, float], run_spreads: Mapping[str, float]
) -> None:
    """Raise a RefusedDataError if a device has numbers that a run of 0.13 cannot have seen.

    Args:
        device: the device's name.
        own_spreads: by column, the sum of squared deviations of the device's rows.
        run_spreads: by column, that sum of all devices' rows when the run began.
    """
    for column, spread in own_spreads.items():
        if spread > MAX_SPREAD_GROWTH * run_spreads.get(column, 0) > 0:
            raise RefusedDataError(
                f"{device}: {column} has a number far outside the rows that this run began with; "
                "hierfl 0.13 left out a row with a label such as Total even if its sums were rough",
                "Remove such a row from the device's tables, and resume again. If the number is a "
                "reading, start a new run in another folder.",
            )
