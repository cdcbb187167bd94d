"""Records which nodes were absent from rounds, and describes that for the user.

A device is absent from a round if it was sampled and none of its ballots counted. An edge or a
region is absent, with all nodes below it, if its report did not count.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence

from hierfl.config import CLOUD, Config
from hierfl.config.nodes import ANY_DEVICE_COUNT
from hierfl.config.tree import Tree
from hierfl.errors import PayloadError
from hierfl.units import format_count, join_names

_HEX_PATTERN = re.compile(r"[0-9a-f]*")


def encode_absent_nodes(names: Sequence[str], absent: Collection[str]) -> str:
    """Return a hexadecimal number whose bit i tells whether `names[i]` is absent; "" for 0.

    >>> encode_absent_nodes(["a", "b", "c"], {"a", "c"}), encode_absent_nodes(["a"], ())
    ('5', '')
    """
    bitmap = sum(1 << position for position, name in enumerate(names) if name in absent)
    return f"{bitmap:x}" if bitmap else ""


def check_absent_nodes(bitmap: str) -> None:
    """Raise PayloadError if a text cannot be a result of `encode_absent_nodes`."""
    if not _HEX_PATTERN.fullmatch(bitmap):
        raise PayloadError("a malformed list of absent nodes")


def decode_absent_nodes(names: Sequence[str], bitmap: str) -> list[str]:
    """Return the names that `encode_absent_nodes` has marked."""
    bits = f"{int(bitmap or '0', 16):b}"[::-1]
    return [name for name, bit in zip(names, bits, strict=False) if bit == "1"]


def drop_unused_names(tree: Tree, missed_rounds: Mapping[str, int], rounds: int) -> dict[str, int]:
    """Return the missed rounds by node, without the spare names that no device has used."""
    return {
        name: missed
        for name, missed in missed_rounds.items()
        if missed < rounds or name not in tree.spare_names
    }


def count_participating_nodes(
    names: Collection[str], missed_rounds: Mapping[str, int], rounds: int
) -> int:
    """Return how many of some nodes have taken part in at least one of `rounds` rounds."""
    return sum(missed_rounds.get(name, 0) < max(1, rounds) for name in names)


def count_connected_devices(
    devices: Collection[str], joined: Collection[str], missed_rounds: Mapping[str, int], rounds: int
) -> int | None:
    """Return how many devices have used their links; None if all of these took part in a round.

    >>> count_connected_devices(["near", "far", "off"], {"near", "far"}, {"far": 5, "off": 5}, 5)
    2
    """
    heard = {name for name in devices if count_participating_nodes([name], missed_rounds, rounds)}
    unheard = {name for name in devices if name in joined} - heard
    return len(heard | unheard) if unheard else None


def describe_missed_rounds(tree: Tree, missed_rounds: Mapping[str, int], rounds: int) -> str:
    """Return a sentence on the nodes that were absent, the longest absent first; "" for none.

    A node that has missed as many rounds as its parent is counted with the parent. With failover,
    a device can also miss fewer rounds than its edge.
    """

    def find_absent(parent: str) -> Iterator[str]:
        for child in tree.children.get(parent, ()):
            if missed_rounds.get(child, 0) not in (0, missed_rounds.get(parent, 0)):
                yield child
            yield from find_absent(child)

    def describe_node(name: str) -> str:
        missed = missed_rounds[name]
        below = [node for node in tree.names_below(name) if node not in tree.children]
        devices = sum(missed_rounds.get(device, 0) >= missed for device in below)
        company = f" with its {format_count(devices, 'device')}" if devices else ""
        return f"{name}{company} in {missed} of {format_count(rounds, 'round')}"

    absent = sorted(find_absent(CLOUD), key=lambda name: -missed_rounds[name])
    return f"absent: {join_names([*map(describe_node, absent)], 5)}" if absent else ""


def describe_unstarted_nodes(config: Config) -> str:
    """Return a note on the nodes that are not started because of `least`; "" if there are none.

    The spare names of `devices: any` are left out: nobody expects them to be started.
    """
    tree = config.tree
    unstarted = tree.later.difference(*config.hosts.values())
    open_edges = [edge for edge, names in tree.clusters.items() if len(names) == ANY_DEVICE_COUNT]
    unnamed = {name for edge in open_edges for name in tree.clusters[edge]} & tree.spare_names
    names = [name for name in tree.names if name in unstarted and name not in unnamed]
    if not names:
        return ""
    return (
        f"not started, because of `least`: {join_names(names, 20)}. They may join later. To start "
        "all nodes and go on with fewer, replace `least` by min_devices or min_edges."
    )
