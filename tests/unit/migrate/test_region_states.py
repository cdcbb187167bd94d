"""A parent of `ef-lion` without a drift correction between regions gets one that begins at zero."""

import numpy as np
import pytest

from hierfl.migrate.region_states import migrate_region_states

STORED = {"state.common": np.ones(2, np.float32), "state.mean": np.array([0.5, -2])}


def test_the_cloud_gets_its_mean_as_the_level():
    migrated = migrate_region_states(STORED, {}, 3)
    assert migrated.keys() == {*STORED, "state.level"}
    assert migrated["state.level"].tolist() == [0.5, -2]
    assert migrated["state.level"].dtype == np.float32


def test_a_region_gets_separate_arrays_of_zeros():
    migrated = migrate_region_states(STORED, {"region": {}}, 3)
    migrated["state.sum"] += 1
    for name in ("own", "error", "above", "offset"):
        assert migrated[f"state.{name}"].tolist() == [0, 0]


@pytest.mark.parametrize(
    ("arrays", "stored_format"),
    [(STORED, 4), (STORED | {"state.level": np.zeros(2)}, 3), ({"state.common": np.zeros(2)}, 3)],
)
def test_other_states_are_unchanged(arrays, stored_format):
    migrated = migrate_region_states(arrays, {"region": {}}, stored_format)
    assert migrated.keys() == arrays.keys()
    assert all(migrated[name] is arrays[name] for name in arrays)
