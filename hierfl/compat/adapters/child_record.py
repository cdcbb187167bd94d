"""The attributes and arguments of `ChildRecord` that are now the state of its `member`."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from hierfl.link.roster import ChildRecord
from hierfl.membership.states import MemberPresence, MemberStanding

_POSITIONS = """name node_id process host calls kept_until refused enrolment outbox streamed
revision lost_at _messages is_awaited has_left missed place voter lacks_base asked answers answer_s
violations exclusion reason overdue replied_at is_guest is_member absence connected_at
connected_devices"""


def _make_alias(name: str) -> property:
    return property(
        lambda child: getattr(child.member, name),
        lambda child, value: setattr(child.member, name, value),
    )


def _make_flag(standing: MemberStanding) -> property:
    def write(child: Any, value: bool) -> None:
        if value or child.member.standing is standing:
            child.member.standing = standing if value else MemberStanding.OPTIONAL

    return property(lambda child: child.member.standing is standing, write)


def _make_time(presence: MemberPresence, default: float | None) -> property:
    def write(child: Any, value: float | None) -> None:
        if value != default:
            child.member.presence = presence
            child.member.since = value

    return property(
        lambda child: child.member.since if child.member.presence is presence else default, write
    )


_FORMER_FIELDS = {
    "lost_at": _make_time(MemberPresence.LOST, None),
    "connected_at": _make_time(MemberPresence.CONNECTED, -math.inf),
    "is_awaited": _make_flag(MemberStanding.AWAITED),
    "has_left": _make_flag(MemberStanding.RELEASED),
    "missed": _make_alias("missed"),
    "is_guest": _make_alias("is_guest"),
    "is_member": _make_alias("in_round"),
    "absence": _make_alias("absence"),
    "connected_devices": _make_alias("devices"),
}


def keep_former_fields(record: type[ChildRecord]) -> None:
    """Give `ChildRecord` the fields of 0.3.0, as properties and in their places as arguments."""
    initialize: Callable[..., None] = record.__init__

    def take_former_arguments(self: ChildRecord, *placed: Any, **named: Any) -> None:
        named.update(zip(_POSITIONS.split(), placed, strict=False))
        former = {name: named.pop(name) for name in _FORMER_FIELDS if name in named}
        initialize(self, **named)
        for name, value in former.items():
            setattr(self, name, value)

    for name, member in {**_FORMER_FIELDS, "__init__": take_former_arguments}.items():
        setattr(record, name, member)


keep_former_fields(ChildRecord)
