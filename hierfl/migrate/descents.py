"""Migrates the descent of a repeated run, which is in descent.json and in model.json.

Releases up to 0.10.0 stored no descent. That needs no step, since a descent may be unknown.
"""

from __future__ import annotations


def migrate_descent(descent: object) -> object:
    """Return a parsed descent with today's keys; a damaged one comes back unchanged."""
    if not isinstance(descent, dict) or "is_upgraded" not in descent:
        return descent
    migrated = dict(descent)
    migrated["has_unknown_start"] = migrated.pop("is_upgraded")  # its name up to 0.12.0
    return migrated
