"""With which bytes a stored run's payload is compared."""

from __future__ import annotations

import pytest

from hierfl.link.vote_counts import VoteCounts
from hierfl.runs.savings import choose_payload_baseline

FLOAT32 = {"device_up": 900}
PLAIN = {"device_up": 50}
VOTES = {"optimizer_votes": VoteCounts(1, 8).to_json()}


@pytest.mark.parametrize("record", [{"round": 2}, {"rounds": 2, "model_sha256": ""}])
@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"plain_bytes": PLAIN, **VOTES}, PLAIN),
        ({}, FLOAT32),
        ({"plain_bytes": 0.5}, FLOAT32),
        (VOTES, {}),
        ({"steps": 6}, {}),
    ],
)
def test_added_messages_never_count_as_an_apps_saving(record, keys, expected):
    record = {**record, "steps": 2, "float32": FLOAT32, **keys}
    assert choose_payload_baseline(record, is_app=True).bytes == expected
    assert choose_payload_baseline(record, is_app=False).bytes == FLOAT32
