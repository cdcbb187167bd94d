"""Hashes of the keys that must be equal at all nodes, so that errors can name those that differ."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from hierfl.config.dotted import dotted
from hierfl.config.formats import without_unused
from hierfl.config.schema import Config
from hierfl.config.tree import CLOUD

SECTIONS = {
    "seed", "task", "model", "data", "loss", "algorithm", "weights", "report_loss", "downlink",
    "uplink", "channel", "privacy", "overlap", "personal",
}  # fmt: skip
"""The sections that must be equal, except for `data.root`. The names of all nodes must be, too."""

LENGTH = 12
"""The length of a key's hash in hexadecimal digits."""

LONGEST_NATURE = 120
"""The longest name and description of a tensor in an error message."""

MOST_NAMED = 6
"""The largest number of keys in an error message."""


@dataclass(frozen=True)
class Digest:
    """The hashes of the keys that must be equal at all nodes.

    Attributes:
        keys: the SHA-256 of each value, truncated to `LENGTH` digits, by dotted key. `edges` are
            the names of the cloud's children in order, `edges.NAME` those of an edge or region.
    """

    keys: Mapping[str, str]

    @property
    def hex(self) -> str:
        """One SHA-256 of all keys, in hex."""
        return hashlib.sha256(self.to_text().encode()).hexdigest()

    def to_text(self) -> str:
        """Return the digest as JSON; equal digests have equal texts."""
        return json.dumps(dict(self.keys), sort_keys=True, separators=(",", ":"))

    @classmethod
    def from_text(cls, text: str) -> Digest | None:
        """Parse the result of `to_text`; return None if it is invalid."""
        try:
            keys = json.loads(text)
        except (ValueError, RecursionError):
            return None
        if not isinstance(keys, dict) or not all(type(value) is str for value in keys.values()):
            return None
        return cls(keys)

    def differing(self, other: Digest) -> tuple[str, ...]:
        """Return the keys whose values differ, or that only one of the digests has, sorted.

        >>> Digest({"seed": "6b", "edges": "9f"}).differing(Digest({"seed": "d4", "edges": "9f"}))
        ('seed',)
        """
        every = self.keys.keys() | other.keys.keys()
        return tuple(sorted(key for key in every if self.keys.get(key) != other.keys.get(key)))


def agreed(config: Config) -> dict[str, Any]:
    """Return the values that must be equal at all nodes, by dotted key, as plain data.

    Addresses, paths, certificates and timeouts can differ between nodes. Keys that the first
    release did not have are left out while they change nothing, so that releases agree.
    """
    plain = config.model_dump(mode="json", include=SECTIONS | {"app"})
    tree: dict[str, Any] = without_unused(config, plain)
    del tree["data"]["root"]
    if "encoder" in tree["data"]:  # it may be a folder; nodes compare its weights
        tree["data"]["encoder"] = True
    if config.app is None:
        del tree["app"]
    else:  # the path and the node configuration can differ
        del tree["app"]["path"], tree["app"]["node_config"]
    for parent, names in config.tree.children.items():
        tree[f"edges.{parent}" if parent != CLOUD else "edges"] = list(names)
    for *_, region in config.tree.inner:
        if region.edges:
            own = without_unused(region, region.model_dump(mode="json"), "edges.")
            tree[f"edges.{region.name}.reports"] = {key: own[key] for key in ("rounds", "uplink")}
    return dotted(tree, in_lists=False)


def digest(config: Config) -> Digest:
    """Return the digest of a resolved configuration."""
    return Digest({key: _fingerprint(value) for key, value in agreed(config).items()})


def explain(theirs: str, ours: str) -> str:
    """Return the keys that differ between two digests as text; "" if one of them is invalid."""
    one, other = Digest.from_text(theirs), Digest.from_text(ours)
    if one is None or other is None:
        return ""
    keys = one.differing(other)
    known = [key for key in keys if key in other.keys][:MOST_NAMED]
    more = len(keys) - len(known)
    return ", ".join([*known, *([f"{more} more"] if more else [])])


def contrast(theirs: str, ours: str, there: str) -> str:
    """Return the first difference between two models as text; "" if it is unknown.

    Args:
        theirs: the fingerprint of a child's model.
        ours: the fingerprint of this node's model.
        there: the child's name.

    >>> one = Digest({"0.bias": "float32 [2], trained"}).to_text()
    >>> contrast(one, Digest({"0.bias": "float32 [3], trained"}).to_text(), "pi-1")
    '0.bias is float32 [2], trained at pi-1 and float32 [3], trained here'
    """
    one, other = Digest.from_text(theirs), Digest.from_text(ours)
    if one is None or other is None or not (keys := one.differing(other)):
        return ""
    first, *more = sorted(keys, key=lambda key: (key.startswith("("), key))
    here = other.keys.get(first, "absent")[:LONGEST_NATURE]
    elsewhere = one.keys.get(first, "absent")[:LONGEST_NATURE]
    more = [key for key in more if not key.startswith("(")]
    rest = f"; {len(more)} more differ" if more else ""
    return f"{first[:LONGEST_NATURE]} is {elsewhere} at {there} and {here} here{rest}"


def _fingerprint(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:LENGTH]
