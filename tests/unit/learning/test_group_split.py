"""Logs are held out in blocks of time, and machines as a whole."""

import numpy as np
import pytest
import yaml
from sklearn.neighbors import KNeighborsRegressor

from hierfl.config import read_config
from hierfl.learning.training.node_data import load_node_data
from tests.unit.learning.split_tables import (
    CODES,
    LOG,
    NOISE,
    SLOW,
    TIMES,
    configure,
    load,
    write_log,
)


def find_rows(node):
    """Return the (last) rows of the training samples and of the held-out samples."""
    inputs = (part.get_batch(slice(None))[0] for part in (node.train, node.test))
    codes = (part[:, 0] if part.ndim == 2 else part[:, -1, 0] for part in inputs)
    return [set(np.argsort(CODES)[part_codes.long()].tolist()) for part_codes in codes]


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["times", "no times", "shuffled", "alternating", "npz"])
def test_neighbours_do_not_give_away_an_unrelated_target(kind, tmp_path):
    rows = {"shuffled": CODES, "alternating": np.arange(4000).reshape(4, -1).T.ravel()}
    times = {"time": TIMES} if kind in ("times", "shuffled") else {}
    write_log(tmp_path / "log.csv", rows.get(kind, slice(None)), **times)
    np.savez(tmp_path / "log.npz", x=SLOW[:3].T, y=SLOW[3])

    def score(*keys):
        node = load(tmp_path, "data.dataset={npz: {}}" if kind == "npz" else LOG, *keys)
        x, y = map(np.asarray, node.train.get_batch(slice(None)))
        new_x, new_y = map(np.asarray, node.test.get_batch(slice(None)))
        return KNeighborsRegressor(2).fit(x[:, -3:], y).score(new_x[:, -3:], new_y)

    assert score() < 0 < score("data.split=stable")


@pytest.mark.medium
@pytest.mark.parametrize("window", ["null", 5])
def test_blocks_stay_when_a_log_grows_and_have_a_gap(window, tmp_path):
    earlier = (0, set())
    for files, count in enumerate((150, 400, 1100, 4000), 1):
        for number, part in enumerate(np.array_split(np.arange(count), files)):
            write_log(tmp_path / str(count) / f"{9 - number}.csv", part, NOISE, time=TIMES)
        node = load(tmp_path / str(count), LOG, f"data.window={window}")
        trained, held_out = find_rows(node)
        assert {row for row in held_out if row < earlier[0]} >= earlier[1]
        assert not {row for row in held_out if row < earlier[0] - 1} - earlier[1]
        assert not trained & {row + step for row in held_out for step in range(-2, 3)}
        assert 0.13 < len(held_out) / count < 0.27
        earlier = (count, held_out)
    assert sorted(np.bincount(node.held_out_groups)) == [39, 39, 77, 154, 308]


@pytest.mark.medium
@pytest.mark.parametrize(
    "key", ["data.split=latest", "data.dataset.csv.rotated=true", "repeat={every: 1h}"]
)
def test_a_rotating_log_is_never_tested_on_learnt_rows(key, tmp_path):
    learnt = set()
    for start, end in ((0, 600), (100, 650), (400, 660), (500, 1500)):
        write_log(tmp_path / "log.csv", slice(start, end), time=TIMES)
        trained, held_out = find_rows(load(tmp_path, LOG, key))
        learnt |= trained
        assert not learnt & held_out and len(held_out) == (end - start) // 5


@pytest.mark.some(1)
@pytest.mark.parametrize("window", ["null", 5])
@pytest.mark.parametrize("has_files", [False, True])
def test_whole_machines_are_held_out_and_stay_so(window, has_files, tmp_path):
    for count, expected in ((4, {1}), (12, {1, 6, 11})):
        parts = np.split(np.arange(100 * count), count if has_files else 1)
        for number, part in enumerate(parts):
            write_log(tmp_path / f"unit{number}.csv", part, unit=np.arange(4000) // 100)
        series = [] if has_files else ["data.dataset.csv.series=unit"]
        node = load(tmp_path, LOG, f"data.window={window}", *series)
        trained, held_out = ({row // 100 for row in side} for side in find_rows(node))
        assert held_out == expected == set(range(count)) - trained
        assert len(set(node.held_out_groups)) == len(expected)


def test_each_class_of_a_log_is_on_both_sides(tmp_path):
    for number, part in enumerate(np.split(np.arange(2000), 5)):
        write_log(tmp_path / f"{number}.csv", part, time=TIMES, y=np.arange(4000) // 400)
    node = load(tmp_path, LOG, "task=classification")
    assert [{row // 400 for row in side} for side in find_rows(node)] == [set(range(5))] * 2


def test_a_sorted_table_with_dates_of_birth_keeps_its_lots(tmp_path):
    classes = np.arange(4000) % 3
    values = NOISE + 5 * classes
    rows = np.lexsort((values[0, :600], classes[:600]))
    write_log(tmp_path / "people.csv", rows, values, y=classes, born=TIMES[CODES[::-1]])
    keys = (LOG, "task=classification")
    assert find_rows(load(tmp_path, *keys)) == find_rows(load(tmp_path, *keys, "data.split=stable"))


@pytest.mark.medium
def test_only_a_log_that_is_too_slow_for_its_length_gets_a_warning(tmp_path):
    for values, warns in ((SLOW, False), (SLOW.cumsum(1).cumsum(1), True)):
        write_log(tmp_path / "log.csv", slice(None), values, time=TIMES)
        assert ("optimistic" in str(load(tmp_path, LOG).remarks)) == warns


@pytest.mark.medium
def test_a_drifting_sensor_gets_a_warning_unless_the_latest_rows_are_held_out(tmp_path):
    drifting = NOISE[0] - np.linspace(0, 3, 4000)
    write_log(tmp_path / "log.csv", slice(None), NOISE, time=TIMES, a=drifting)
    assert "drifts" in str(load(tmp_path, LOG).remarks)
    assert not load(tmp_path, LOG, "data.split=latest").remarks


@pytest.mark.medium
def test_a_run_of_format_3_keeps_its_lots_also_at_the_nodes(tmp_path):
    write_log(tmp_path / "log.csv", slice(500), time=TIMES)
    new = configure(tmp_path, LOG)
    stored = read_config(yaml.safe_dump(yaml.safe_load(new.to_yaml()) | {"format": 3}))
    for config, kind in ((stored, "samples"), (new, "blocks")):
        assert load_node_data(read_config(config.to_node_yaml()), "east-0").test.group_kind == kind
