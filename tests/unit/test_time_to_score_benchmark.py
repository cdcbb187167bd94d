"""The parts of `benchmarks.time_to_score` that decide its figures."""

import math
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from benchmarks._wires import SharedChannel
from benchmarks.time_to_score import search
from benchmarks.time_to_score.clock import simulate_exchange, simulate_ideal_round
from benchmarks.time_to_score.conditions import Cell, Link, compute_gradient_s
from benchmarks.time_to_score.curves import Curve
from benchmarks.time_to_score.real_runs import is_on_time
from benchmarks.time_to_score.recipes import FLOWER, Recipe, make_config
from benchmarks.time_to_score.report import format_times
from benchmarks.time_to_score.search import Settings, descend, make_recipe
from benchmarks.time_to_score.training import train_with_flower, train_with_hierfl
from hierfl.learning.training.node_data import load_node_data

EQUAL = Cell("dir", "equal")
MIXED = Cell("dir", "mixed")


def test_an_idle_channel_lets_no_burst_pass():
    channel = SharedChannel(8000)  # a byte in each millisecond
    ip_bytes = 100 + 66
    assert channel.transmit(100, now=0) == pytest.approx(ip_bytes / 1000)
    assert channel.transmit(100, now=0) == pytest.approx(2 * ip_bytes / 1000)
    assert channel.transmit(100, now=60) == pytest.approx(60 + ip_bytes / 1000)


def test_a_small_echo_is_never_earlier_than_the_link_allows():
    # In a new process, since `select` fails on the high descriptors of a long test session.
    code = "from benchmarks.time_to_score.links import Link, measure_echo\n"
    code += "print(measure_echo(Link(8e4, 0.02), 100, repeats=1))"
    root = Path(__file__).parents[2]
    seconds = subprocess.check_output([sys.executable, "-c", code], cwd=root, timeout=120)
    # Load can only delay the echo, so this bound holds on every machine.
    assert float(seconds) > 0.02 + 2 * 100 * 8 / 8e4


def test_large_messages_share_the_channel_until_their_end():
    cost = simulate_exchange(Link(8e6, 0.0), 10**6, [100.0] * 4, 10**6)
    assert cost.seconds == pytest.approx(100 + cost.ip_bytes * 4 / 1e6, abs=0.3)
    assert 2e6 < cost.ip_bytes < 2.2e6


def test_small_answers_travel_while_other_devices_compute():
    cost = simulate_exchange(Link(8e6, 0.01), 10_000, [0.1] * 4, 10_000)
    message_s = cost.ip_bytes / 2 / 1e6
    assert cost.seconds == pytest.approx(4 * message_s + 0.1 + message_s + 0.01)


def test_a_vote_waits_for_the_slowest_device():
    seconds = simulate_ideal_round(Recipe("ef-lion"), MIXED._replace(link="cable")).seconds
    assert seconds == pytest.approx(15 * 0.16, rel=0.02)


@pytest.mark.parametrize("balance", ["batches", "steps", "both"])
def test_unequal_devices_are_ready_together(balance):
    recipe = make_recipe(Settings(FLOWER, 0.004, 60, 16, 48, "adam", 0.5, balance), MIXED)
    gradient_s = map(compute_gradient_s, MIXED.usual_gradient_s, recipe.batches)
    work_s = np.multiply([*gradient_s], recipe.local_steps)
    assert work_s.max() < 1.05 * work_s.min()


def test_a_curve_gives_its_first_crossing_and_its_latest_model():
    curve = Curve([1, 2, 3, 4], [10, 20, 30, 40], [0.5, 0.85, 0.84, 0.9], is_real=True)
    assert curve.find_cost(0.85) == (2, 20)
    assert curve.find_cost(0.95) == (math.inf, math.inf)
    assert [curve.find_accuracy(seconds) for seconds in (2, 3.9, 99)] == [0.85, 0.84, 0.9]
    assert math.isnan(curve.find_accuracy(0.5))


def test_a_seed_that_misses_the_target_is_not_left_out():
    reached = Curve([10], [1], [0.9], is_real=True)
    assert format_times([reached, reached._replace(seconds=[20])]) == "15.0 (10.0 to 20.0)"
    assert (
        format_times([reached, reached._replace(accuracy=[0.7])]) == "10.0, missed (70.0% in 10 s)"
    )


def test_late_devices_or_links_invalidate_a_run():
    on_time = {"device_lateness": 0.01, "link_lateness_s": 0.0002}
    assert is_on_time(on_time)
    assert not is_on_time(on_time | {"device_lateness": 0.1})
    assert not is_on_time(on_time | {"link_lateness_s": 0.005})


def test_the_search_walks_to_a_distant_optimum_and_says_if_it_was_cut_short():
    first = search.FIRST_SETTINGS[FLOWER]
    optimum = first._replace(lr=first.lr * 8, local_steps=first.local_steps // 4, seconds=32)

    def rank(settings, best_s):
        keys = ("lr", "seconds", "batch", "local_steps", "momentum")
        distance = sum(abs(getattr(settings, key) / getattr(optimum, key) - 1) for key in keys)
        return distance + (settings.optimizer != "adam"), 0.0

    whole = descend(first, EQUAL, rank, max_trials=100)
    assert (whole.best, whole.untried) == (optimum, [])
    short = descend(first, EQUAL, rank, max_trials=3)
    assert len(short.ranks) == 3
    assert short.untried


def test_a_schedule_that_is_too_short_costs_the_search_no_trial():
    def rank(settings, best_s):
        return (settings.seconds, 0.0) if settings.seconds >= 45 else (math.inf, 0.1)

    result = descend(search.FIRST_SETTINGS[FLOWER]._replace(seconds=23), EQUAL, rank, max_trials=3)
    assert (result.best.seconds, len(result.ranks)) == (45, 5)


def test_a_stopped_search_repeats_no_trial(tmp_path, monkeypatch):
    trained = []

    def measure_trial(recipe, split, last_round):
        if len(trained) == 2:
            trained.append(None)
            raise KeyboardInterrupt
        trained.append(recipe)
        return {"round": last_round, "best": 0.9}

    monkeypatch.setattr(search, "measure_trial", measure_trial)
    with pytest.raises(KeyboardInterrupt):
        search.tune("ef-lion", EQUAL, tmp_path)
    result = search.tune("ef-lion", EQUAL, tmp_path)
    assert len(trained) == len(set(trained)) == len(result.ranks) + 1


@pytest.mark.medium
@pytest.mark.parametrize(("optimizer", "lr"), [("adam", 0.004), ("sgd", 0.2)])
def test_both_kinds_of_fedavg_learn_the_same(optimizer, lr):
    recipe = Recipe(
        "hier-fedavg", lr, 3, 1, local_steps=(2,) * 8, optimizer=optimizer, momentum=0.5
    )
    config = make_config(recipe, "dir", 1, ["runtime=memory", "data.dataset=digits", "model=mlp"])
    data = load_node_data(config)
    ours, flowers = {}, {}
    train_with_hierfl(config, data, lambda round_, weights: ours.update({round_: weights.copy()}))
    train_with_flower(
        recipe, config, data, lambda round_, weights: flowers.update({round_: weights})
    )
    assert np.linalg.norm(ours[3] - flowers[3]) < 0.01 * np.linalg.norm(ours[3] - ours[0])
