"""A configuration as plain data, before it is validated."""

from __future__ import annotations

from typing import Any

RawConfig = dict[str, Any]
"""Mappings, lists and scalars, as YAML or JSON gives them."""


def get_dotted_value(tree: Any, key: str) -> Any:
    """Return the value of a dotted key in plain data; None if it is absent.

    >>> get_dotted_value({"data": {"window": 8}}, "data.window")
    8
    """
    for step in key.split("."):
        tree = tree.get(step) if isinstance(tree, dict) else None
    return tree
