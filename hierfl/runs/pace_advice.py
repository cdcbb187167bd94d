"""Formats a summary's advice on slow devices, with the lines to paste into the topology."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import yaml

from hierfl.config.yaml_dialect import TopologyDumper
from hierfl.file_names import RunFiles
from hierfl.units import join_names

MAX_PRINTED_KEYS = 40
"""A longer mapping would fill the screen."""

NO_REMEDY = (
    "hierfl sees no setting that would save that time and keep all data's weight in this run; "
    'the manual\'s "Slow devices" compares the settings.'
)


def format_pace_advice(summary: Mapping[str, Any]) -> list[str]:
    """Return what the terminal, the page and the report say of slow devices; [] if there are none.

    The lines to paste begin with spaces. Damaged advice is left out.

    Args:
        summary: the content of summary.json.
    """
    with suppress(KeyError, TypeError, ValueError):
        if isinstance(late := summary.get("late_advice"), Mapping):
            return [_describe_wait(late), *_format_late_advice(late)]
        if isinstance(batch := summary.get("batch_advice"), Mapping):
            return [_describe_wait(batch), *_format_batch_advice(batch)]
        if isinstance(slow := summary.get("slow_devices"), Mapping):
            return [_describe_wait(slow), NO_REMEDY]
    return []


def _describe_wait(advice: Mapping[str, Any]) -> str:
    up_to = "up to " if len(advice["awaited"]) > 1 else ""
    return (
        f"The other devices waited for {join_names(advice['awaited'])}, whose gradients took "
        f"{up_to}{advice['time_ratio']:g} times as long."
    )


def _format_late_advice(advice: Mapping[str, Any]) -> Iterator[str]:
    yield f"To save about {advice['saved_share']:.0%} of the time, add these keys to the topology:"
    yield _format_key(advice, "quorum")
    slowest = advice["awaited"][0] if len(advice["awaited"]) == 1 else "The slowest device"
    yield (
        f"{slowest} then votes in about {advice['counted_share']:.0%} of the steps, which can cost "
        "accuracy, most if only it has some classes."
    )


def _format_batch_advice(advice: Mapping[str, Any]) -> Iterator[str]:
    yield f"To save about {advice['saved_share']:.0%} of the time, set this under `algorithm`:"
    yield _format_key(advice, "batch_size")
    if "speeds" in advice:
        yield "Also replace `speeds`, so that its times follow the batch as with the demo's CNN:"
        yield _format_key(advice, "speeds")


def _format_key(advice: Mapping[str, Any], key: str) -> str:
    if len(advice[key]) > MAX_PRINTED_KEYS:
        return f"  the value of batch_advice.{key} in {RunFiles.SUMMARY}"
    text: str = yaml.dump(
        advice[key], Dumper=TopologyDumper, default_flow_style=True, sort_keys=False, width=math.inf
    )
    return f"  {key}: {text.strip()}"
