"""Which model a node may take for the result of a run."""

from __future__ import annotations

import pytest

from hierfl.config import make_config
from hierfl.membership.ending import infer_best_round

REGION = {"name": "north", "rounds": 2, "edges": [{"name": "east", "devices": ["a"]}]}


@pytest.mark.parametrize(
    ("keys", "name", "announced", "missed_end", "expected"),
    [
        ({"evaluate": {"keep_best": True}}, "a", 3, False, 3),
        # After 5 rounds of the cloud, the final model is the base of round 6, or of round 11 below.
        ({}, "north", 0, True, 6),
        ({}, "east", 0, True, 11),
        ({}, "a", 0, True, 11),
        # The parent has named no round.
        ({}, "east", 0, False, 11),
        ({"evaluate": {"patience": 2}}, "north", 0, False, 0),
        ({"evaluate": {"patience": 2}}, "north", 0, True, 6),
        # Not even the final base need be the run's model.
        ({"evaluate": {"keep_best": True}}, "north", 0, True, 7),
        ({"repeat": {"every": "1h"}}, "a", 0, True, 12),
        ({"repeat": {"every": "1h", "accept_worse": True}}, "a", 0, True, 11),
    ],
)
def test_a_node_keeps_only_a_model_that_must_be_the_result(
    keys: dict, name: str, announced: int, missed_end: bool, expected: int
) -> None:
    config = make_config({"algorithm": {"rounds": 5}, "edges": [REGION], **keys})
    assert infer_best_round(config, name, announced, missed_end) == expected
