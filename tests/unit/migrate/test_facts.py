"""A summary whose numbering was stored inside its profile keeps both."""

import json

import pytest

from hierfl.datastats.class_numbering import ClassNumbering
from hierfl.datastats.facts import Facts
from hierfl.datastats.profile import DataProfile


@pytest.mark.parametrize(
    ("stored", "profile"),
    [({}, None), ({"time_steps": [[60.0, 1]]}, DataProfile(time_steps=((60.0, 1),)))],
)
def test_the_numbering_is_taken_out_of_the_profile(stored, profile):
    numbering = {"names": ["b", "a"], "is_inferred": True}
    tree = {"examples": 9, "labels": [0, 1], "profile": stored | {"numbering": numbering}}
    facts = Facts.from_bytes(json.dumps(tree).encode(), is_stored=True)
    assert (facts.profile, facts.numbering) == (profile, ClassNumbering(("b", "a"), True))
