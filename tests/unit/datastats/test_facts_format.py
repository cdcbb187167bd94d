"""A summary's numbering can travel without its profile, and keeps its released place in JSON."""

import json

import pytest

from hierfl.datastats.class_numbering import ClassNumbering
from hierfl.datastats.facts import Facts
from hierfl.datastats.profile import DataProfile

PROFILE = DataProfile(time_steps=((60.0, 1),))
NUMBERING = ClassNumbering(("b", "a"), True)


@pytest.mark.parametrize(
    ("options", "keys", "expected"),
    [
        ({}, [], (None, None)),
        ({"with_numbering": True}, ["numbering"], (None, NUMBERING)),
        ({"with_profile": True}, ["ranges", "time_steps", "numbering"], (PROFILE, NUMBERING)),
    ],
)
def test_the_chosen_parts_are_written_where_releases_read_them(options, keys, expected):
    data = Facts(9, labels=(0, 1), profile=PROFILE, numbering=NUMBERING).to_bytes(**options)
    tree = json.loads(data)
    assert "numbering" not in tree
    assert [*tree.get("profile", {})] == keys
    parsed = Facts.from_bytes(data)
    assert (parsed.profile, parsed.numbering) == expected
