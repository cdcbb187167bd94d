"""Chooses how a new topology trains: the sections `algorithm`, `evaluate` and `loss`."""

from __future__ import annotations

from typing import Any

from hierfl.scaffold.detect import DetectedData


def choose_training_sections(data: DetectedData | str) -> dict[str, dict[str, Any]]:
    """Return the sections by name; keys that the reader has proposed replace the usual ones."""
    sections: dict[str, dict[str, Any]] = {
        "algorithm": {"name": "ef-lion", "lr": 0.004, "edge_steps": 10, "rounds": 20}
    }
    if isinstance(data, DetectedData):
        for name, keys in data.proposal.sections.items():
            sections[name] = {**sections.get(name, {}), **keys}
    return sections
