"""Renders a report's section on whose data a run with a quorum has learnt from."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from hierfl.file_names import RunFiles
from hierfl.records.metrics import DeviceShare
from hierfl.report.sections import render_filled_columns
from hierfl.runs.results import RunResult
from hierfl.units import format_count

MAX_DEVICE_ROWS = 50
"""The maximum number of a run's devices in the table; those with the least say come first."""


def render_shares_section(runs: Sequence[RunResult]) -> str:
    """Render the HTML table of each device's data and counted ballots; "" if no run has any."""
    if len(runs) == 1:
        return render_shares_table([("", runs[0].device_shares)])
    return render_shares_table([(f"{run.label}: ", run.device_shares) for run in runs])


def render_shares_table(runs: Sequence[tuple[str, Mapping[str, DeviceShare]]]) -> str:
    """Render the HTML table of shares; each run has a prefix for its devices, and their shares."""
    rows = []
    left_out = 0
    for prefix, by_device in runs:
        shares = sorted(by_device.items(), key=lambda entry: entry[1].heard_share)
        is_weighted = any(share.made_up_share for share in by_device.values())
        left_out += len(shares[MAX_DEVICE_ROWS:])
        for name, share in shares[:MAX_DEVICE_ROWS]:
            data = "" if share.data_share is None else f"{100 * share.data_share:.3g}%"
            # These two have the digits of the warning about devices with little say.
            counted = "" if share.counted_share is None else f"{share.counted_share:.0%}"
            heard = f"{share.heard_share:.0%}" if is_weighted and counted else ""
            rows.append([prefix + name, data, counted, heard, f"{share.ballots:,}"])
    headers = [
        "device",
        "share of the data",
        "steps with its ballot",
        "steps counted for",
        "ballots",
    ]
    more = f"<p>{RunFiles.SUMMARY} has {format_count(left_out, 'more device')}.</p>"
    return render_filled_columns(headers, rows) + (more if left_out else "")
