"""A serialized summary has its profile and its numbering, each under a key of its own."""

import json

import pytest

from hierfl.datastats.class_numbering import ClassNumbering
from hierfl.datastats.facts import Facts
from hierfl.datastats.profile import DataProfile


@pytest.mark.parametrize("profile", [None, DataProfile(time_steps=((60.0, 1),))])
@pytest.mark.parametrize("numbering", [None, ClassNumbering(("b", "a"), True)])
def test_the_profile_and_the_numbering_are_read_back(profile, numbering):
    data = Facts(9, labels=(0, 1), profile=profile, numbering=numbering).to_bytes()
    assert ("numbering" in json.loads(data)) == (numbering is not None)
    for is_stored in (False, True):
        parsed = Facts.from_bytes(data, is_stored=is_stored)
        assert (parsed.profile, parsed.numbering) == (profile, numbering)
