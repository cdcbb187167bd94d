"""The sentence on absent nodes hides no node that has missed rounds."""

import pytest

from hierfl.config import make_config
from hierfl.runs.participation import describe_missed_rounds


@pytest.mark.parametrize(
    ("missed", "expected"),
    [
        (0, "east in 14 of 16 rounds"),
        (9, "east in 14 of 16 rounds, pi in 9 of 16 rounds"),
        (14, "east with its 1 device in 14 of 16 rounds"),
    ],
)
def test_a_device_that_has_left_its_lost_edge_has_its_own_count(missed, expected):
    tree = make_config({"edges": [{"name": "east", "devices": ["pi"]}]}).tree
    assert describe_missed_rounds(tree, {"east": 14, "pi": missed}, 16) == f"absent: {expected}"
