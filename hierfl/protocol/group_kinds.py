"""The kinds of groups that `data.validation` holds out, which devices report with their metrics."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

GroupKind = Literal["samples", "groups", "series", "recordings", "blocks", "latest"]

GROUP_KIND_PHRASES = {
    "samples": "single samples, chosen at random",
    "groups": "whole groups",
    "series": "whole series",
    "recordings": "whole recordings",
    "blocks": "blocks of consecutive rows",
    "latest": "the latest rows",
}


def describe_split(counts: Mapping[str, int]) -> str:
    """Return what was held out, given the number of samples of each kind of group; "" if none."""
    phrases = {kind: text for kind, text in GROUP_KIND_PHRASES.items() if kind in counts}
    if len(phrases) == 1:
        return "".join(phrases.values())
    return "; ".join(f"{text} ({counts[kind]} samples)" for kind, text in phrases.items())
