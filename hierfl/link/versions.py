"""Nodes work together only if they use the same version of the protocol.

Each first message between two nodes has the sender's version: a `Hello`, an `Entry` and its
`Place`, or an invitation on Flower's engine. `describe_version_mismatch` compares it with this
node's version, and words the refusal, which says on which machine hierfl must be upgraded.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from hierfl.version import __version__

PROTOCOL_VERSION = 9
"""Raise it with each change of the messages that a node without the change would misread."""

_RELEASE_PATTERN = r"[0-9A-Za-z.+!-]{1,32}"

_REFUSAL_PATTERN = re.compile(
    r" uses version \d+ of the protocol(?: \(hierfl \S+\))?, "
    rf"this node version (\d{{1,9}})(?: \(hierfl ({_RELEASE_PATTERN})\))?: "
)
"""The words of `format_version_refusal`. They are the same in all versions of the protocol."""


class NodeVersion(NamedTuple):
    """What a node says about its installation.

    Attributes:
        protocol: the node's version of the protocol; 0 if the node does not name one.
        release: the node's release of hierfl, for people; "" if the node does not name one.
    """

    protocol: int
    release: str = ""


OWN_VERSION = NodeVersion(PROTOCOL_VERSION, __version__)


def describe_version_mismatch(peer: str, version: NodeVersion, own_name: str) -> str:
    """Return why this node cannot work with a peer, and whom to upgrade; "" if it can.

    >>> describe_version_mismatch("east", NodeVersion(999, "9.0"), "pi-1").rpartition(": ")[2]
    'upgrade hierfl on the machine of pi-1 to 9.0'
    """
    if version.protocol == PROTOCOL_VERSION:
        return ""
    uses = "uses another version of the protocol"
    if version.protocol:
        uses = f"uses version {version.protocol} of the protocol"
    release = ""
    if re.fullmatch(_RELEASE_PATTERN, version.release):  # a stranger may have sent any text
        release = version.release
        uses += f" (hierfl {release})"
    if version.protocol < PROTOCOL_VERSION:
        remedy = f"upgrade hierfl on the machine of {peer} to {__version__}"
    elif release:
        remedy = f"upgrade hierfl on the machine of {own_name} to {release}"
    else:
        remedy = f"upgrade hierfl on the machine of {own_name}"
    return f"{peer} {uses}, {own_name} version {PROTOCOL_VERSION} (hierfl {__version__}): {remedy}"


def format_version_refusal(child: str, version: NodeVersion) -> str:
    """Return the reason with which a parent refuses a child's version; "" if it is the same."""
    return describe_version_mismatch(child, version, "this node")


def parse_version_refusal(reason: str) -> NodeVersion | None:
    """Return the parent's version in a reason of `format_version_refusal`; None for others."""
    match = _REFUSAL_PATTERN.search(reason)
    if match is None or int(match[1]) == PROTOCOL_VERSION:
        return None
    return NodeVersion(int(match[1]), match[2] or "")
