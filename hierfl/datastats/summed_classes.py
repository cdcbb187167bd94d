"""Writes a device's classes as texts, of which an edge with `secure-sum` gets only the union.

There is a text for each class, and one for the form of the classes: how the device's loader numbers
them, and what kind of names they have. Only classes of the same form can be merged without a check,
so each text begins with a hash of the form.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from dataclasses import replace

from hierfl.datastats.facts import Facts, merge_facts
from hierfl.errors import PayloadError


def strip_classes(facts: Facts) -> Facts:
    """Return a data summary that says nothing about classes."""
    return replace(facts, labels=(), counts=(), numbering=None, local_counts=None)


def list_class_texts(facts: Facts) -> list[str]:
    """Return the texts that stand for a device's classes."""
    if not facts.labels:
        return []
    form = {
        "named": bool(facts.class_names),
        "digits": all(name.lstrip("-").isdecimal() for name in facts.class_names),
        "counted": bool(facts.counts),
        "numbering": facts.numbering,
    }
    form_text = json.dumps(form, separators=(",", ":"), default=vars)
    key = hashlib.sha256(form_text.encode()).hexdigest()[:12]
    return [f"{key}={form_text}", *(f"{key}:{json.dumps(label)}" for label in facts.labels)]


def add_classes(facts: Facts, texts: Iterable[str]) -> Facts:
    """Return a cluster's summary with the classes in the union of its `list_class_texts`.

    If the devices count their classes, each count is 1.

    Raises:
        FactsConflict: if the classes of some devices cannot be matched with those of the others.
        PayloadError: if the texts are malformed.
    """
    merged = Facts(0)
    for group in _read_groups(texts):
        merged = merge_facts({"other devices": merged, "some devices": group})
    return replace(facts, labels=merged.labels, counts=merged.counts, numbering=merged.numbering)


def _read_groups(texts: Iterable[str]) -> list[Facts]:
    """Return a summary of the classes for each of their forms."""
    forms = {}
    labels_by_form: dict[str, list[int | str]] = {}
    try:
        for text in sorted(texts):
            key, _, value = text.partition(":")
            if "=" in key:
                key, _, value = text.partition("=")
                forms[key] = json.loads(value)
            else:
                labels_by_form.setdefault(key, []).append(json.loads(value))
        trees = [
            {
                "examples": 0,
                "labels": sorted(labels),
                "counts": [1] * len(labels) * bool(forms[key]["counted"]),
                "numbering": forms[key]["numbering"],
            }
            for key, labels in labels_by_form.items()
        ]
    except (ValueError, TypeError, KeyError, RecursionError):
        raise PayloadError("names of classes that are malformed") from None
    return [Facts.from_bytes(json.dumps(tree).encode()) for tree in trees]
