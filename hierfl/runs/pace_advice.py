"""Formats a summary's advice on batch sizes, with the lines to paste into the topology."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

import yaml

from hierfl.config.yaml_dialect import TopologyDumper
from hierfl.file_names import RunFiles
from hierfl.units import join_names

MAX_PRINTED_KEYS = 40
"""A longer mapping would fill the screen."""


def format_batch_advice(advice: Mapping[str, Any] | None) -> Iterator[str]:
    """Yield the lines for `Summary.batch_advice`; none without advice."""
    if not advice:
        return
    up_to = "up to " if len(advice["awaited"]) > 1 else ""
    yield (
        f"The other devices waited for {join_names(advice['awaited'])}, whose gradients took "
        f"{up_to}{advice['time_ratio']:g} times as long."
    )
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
