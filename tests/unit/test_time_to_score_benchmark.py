"""The parts of `benchmarks.time_to_score` that decide its figures."""

import math
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import numpy as np
import pytest

from benchmarks.time_to_score import search, tuning
from benchmarks.time_to_score.channel import SharedChannel, draw_delay_s
from benchmarks.time_to_score.clock import OtherWork, simulate_exchange
from benchmarks.time_to_score.conditions import LINKS, Cell, Link
from benchmarks.time_to_score.curves import Curve, format_times
from benchmarks.time_to_score.real_runs import is_on_time
from benchmarks.time_to_score.recipes import FLOWER, Recipe, make_config
from benchmarks.time_to_score.search import Settings, descend, make_recipe
from benchmarks.time_to_score.slow_nodes import SlowMachine, Work, WorkMeter, draw_variation
from benchmarks.time_to_score.training import train_with_flower, train_with_hierfl
from hierfl.learning.training.node_data import load_node_data

EQUAL = Cell("equal", "noisy")
MIXED = Cell("mixed", "noisy")


def run_with_links(code):
    """Return what code prints in a new process: `select` fails on a long session's descriptors."""
    code = "from benchmarks.time_to_score.links import *\n" + code
    root = Path(__file__).parents[2]
    return subprocess.check_output([sys.executable, "-c", code], cwd=root, timeout=120, text=True)


def draw_round_trips_ms(link):
    draws = np.random.default_rng(0)
    ways = [draw_delay_s(link, draws, is_upward) for is_upward in (False, True) * 50_000]
    return 1000 * np.reshape(ways, (-1, 2)).sum(axis=1)


def test_an_idle_channel_lets_no_burst_pass():
    channel = SharedChannel(8000)  # a byte in each millisecond
    ip_bytes = 100 + 66
    assert channel.transmit(100, now=0) == pytest.approx(ip_bytes / 1000)
    assert channel.transmit(100, now=0) == pytest.approx(2 * ip_bytes / 1000)
    assert channel.transmit(100, now=60) == pytest.approx(60 + ip_bytes / 1000)


def test_a_small_echo_is_never_earlier_than_the_link_allows():
    seconds = run_with_links("print(*measure_echoes(Link(8e4, 0.02), 100, repeats=1))")
    # Load can only delay the echo, so this bound holds on every machine.
    assert float(seconds) > 0.02 + 2 * 100 * 8 / 8e4


def test_the_noisy_link_exceeds_its_median_as_the_published_pings_do():
    quantiles = np.quantile(draw_round_trips_ms(LINKS["noisy"]), [0.5, 0.9, 0.99, 1])
    assert quantiles - 10 + 6.05 == pytest.approx([6.05, 10, 30.7, 131], rel=0.15)


def test_only_the_stalling_link_stalls():
    assert set(draw_round_trips_ms(LINKS["calm"])) == {10}
    stalled = draw_round_trips_ms(LINKS["stalling"]) >= 210
    assert stalled.mean() == pytest.approx(1 - 0.98**2, rel=0.1)


def test_stalls_keep_a_connections_bytes_in_order():
    code = """
sent = np.random.default_rng(0).bytes(3_000_000)
with connect_across(Link(1e9, 0.001, has_jitter=True, stall_share=0.2)) as (near, far):
    Thread(target=near.sendall, args=[sent]).start()
    print(far.recv(len(sent), socket.MSG_WAITALL) == sent)
"""
    assert run_with_links(code).strip() == "True"


def test_gradients_vary_around_their_stated_time():
    draws = np.random.default_rng(0)
    factors = [draw_variation(draws) for _ in range(20_000)]
    assert np.mean(factors) == pytest.approx(1, abs=0.002)
    assert np.std(factors) == pytest.approx(0.1, rel=0.03)


def test_a_slow_device_answers_after_its_gradient_and_its_other_work():
    work = {}
    machine = SlowMachine(lambda: work, lambda: 20, is_parent=False)
    work[1] = Work()
    machine.note_arrival(100)
    work[1] = Work(gradients_s=0.05, other_cpu_s=0.001)
    assert machine.find_departure(100.003) == pytest.approx(100.07)
    work[1] = Work(0.05, 0.003)  # work after the answer, which the next request must wait for
    machine.note_arrival(100.08)
    work[1] = Work(0.1, 0.004)
    assert machine.find_departure(100.083) == pytest.approx(100.07 + 0.04 + 0.07)
    assert machine.late_s == 0
    machine.note_arrival(200)
    work[1] = Work(0.15, 0.004)
    assert machine.find_departure(200.06) == 200.06
    assert machine.late_s == pytest.approx(0.01)


def test_a_reading_during_a_gradient_changes_no_departure():
    work = {1: Work()}
    machine = SlowMachine(lambda: work, lambda: 20, is_parent=False)
    machine.note_arrival(100)
    work[1] = Work(other_cpu_s=0.002)
    machine.note_arrival(100.002)
    work[1] = Work(gradients_s=0.05, other_cpu_s=0.001)
    assert machine.find_departure(100.003) == pytest.approx(100.07)


def test_a_slow_parent_decides_after_its_timer_on_its_busiest_core():
    work = {1: Work(), 2: Work()}
    machine = SlowMachine(lambda: work, lambda: 20, is_parent=True)
    machine.note_arrival(100)
    work.update({1: Work(other_cpu_s=0.002), 2: Work(other_cpu_s=0.001)})
    assert machine.find_departure(101.002) == pytest.approx(101.04)


@pytest.mark.skipif(not os.path.exists("/proc/self/schedstat"), reason="needs Linux's counters")
def test_the_meter_has_a_threads_own_clock_without_the_skipped_work(tmp_path):
    node, proxy = WorkMeter(tmp_path, "pi"), WorkMeter(tmp_path, "pi")
    assert proxy.read_work() == {}
    node.attach_process()
    before = time.thread_time()
    with node.skip_work():
        while time.thread_time() < before + 0.1:
            pass
    node.add_gradient(0.05, gradient_cpu_s=0.002)
    skipped_at_most = time.thread_time() - before
    work = proxy.read_work()[threading.get_native_id()]
    assert before <= work.other_cpu_s + 1e-6 <= time.thread_time() - 0.09
    assert work.other_cpu_s + skipped_at_most >= before + 0.1
    assert (work.gradients_s, proxy.gradient_cpu_s) == (0.05, 0.002)


def test_large_messages_share_the_channel_until_their_end():
    seconds = simulate_exchange(Link(8e6, 0.0), 10**6, [100.0] * 4)
    assert 100 + 8 < seconds < 100 + 8 * 1.1  # headers and acknowledgements cost the rest


def test_small_answers_travel_while_other_devices_compute():
    message_s = SharedChannel(8e6).transmit(10_000, now=0)
    seconds = simulate_exchange(Link(8e6, 0.01), 10_000, [0.1] * 4)
    assert seconds == pytest.approx(4 * message_s + 0.1 + message_s + 0.01)


@pytest.mark.parametrize("balance", search.BALANCES)
def test_unequal_devices_are_ready_together(balance):
    other = OtherWork(per_round=3, per_step=0.1)
    recipe = make_recipe(Settings(0.004, 60, 16, 96, "adam", 0.5, balance), MIXED, other)
    counted = OtherWork() if balance == "gradients" else other
    devices = (MIXED.usual_gradient_s, recipe.batch_sizes, recipe.local_steps)
    work_s = [*map(counted.compute_round_s, *devices)]
    assert max(work_s) < 1.03 * min(work_s)


def test_a_curve_gives_its_first_crossing():
    curve = Curve([1, 2, 3, 4], [10, 20, 30, 40], [0.5, 0.85, 0.84, 0.9])
    assert curve.find_cost(0.85) == (2, 20)
    assert curve.find_cost(0.95) == (math.inf, math.inf)


def test_a_seed_that_misses_the_target_is_not_left_out():
    reached = Curve([10], [1], [0.9])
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
    first = search.FIRST_SETTINGS
    optimum = first._replace(lr=first.lr * 8, local_steps=first.local_steps // 4, seconds=32)

    def rank(settings):
        keys = ("lr", "seconds", "batch", "local_steps", "momentum")
        distance = sum(abs(getattr(settings, key) / getattr(optimum, key) - 1) for key in keys)
        return distance + (settings.optimizer != "sgd"), 0.0

    whole = descend(first, EQUAL, rank, max_trials=100)
    assert (whole.best, whole.untried) == (optimum, [])
    short = descend(first, EQUAL, rank, max_trials=3)
    assert len(short.ranks) == 3
    assert short.untried


class KnownShelf:
    """Answers short runs: a round takes 3 s, and other work 2 gradients and a tenth of each."""

    def run_on_time(self, recipe, cell, seed, last_round):
        devices = zip(cell.usual_gradient_s, recipe.local_steps, strict=True)
        other_work_s = [last_round * usual_s * (2 + steps / 10) for usual_s, steps in devices]
        return {"seconds": [2 + 3 * at for at in range(last_round)], "other_work_s": other_work_s}


def test_the_searchs_clock_follows_a_short_real_run(tmp_path):
    tuner = tuning.Tuner(tmp_path, KnownShelf())
    assert tuner.find_other_work() == pytest.approx((2, 0.1))
    longer = Recipe(FLOWER, batch_sizes=(32,) * 8, local_steps=(32 + 10,) * 8)
    assert tuner.estimate_round_s(longer, EQUAL) == pytest.approx(3 + 10 * 0.055)


def test_settings_that_are_lucky_with_one_seed_are_not_chosen(tmp_path, monkeypatch):
    def measure_trial(recipe, seed):
        if recipe.momentum == 0.5 and recipe.lr == search.FIRST_SETTINGS.lr:
            return {"round": 20 if seed else 10, "best": 0.9}
        return {"round": 11 if recipe.momentum == 0.7 else 30, "best": 0.9}

    monkeypatch.setattr(tuning, "measure_trial", measure_trial)
    monkeypatch.setattr(tuning.Tuner, "estimate_round_s", lambda *arguments: 1.0)
    monkeypatch.setattr(tuning, "FINALISTS", 100)
    tuner = tuning.Tuner(tmp_path, KnownShelf())
    assert tuner.search_settings(EQUAL).best.momentum == 0.5
    assert tuner.find_best_recipe(EQUAL).momentum == 0.7


def test_a_stopped_search_repeats_no_trial(tmp_path, monkeypatch):
    trained = []

    def measure_trial(recipe, seed):
        if len(trained) == 2:
            trained.append(None)
            raise KeyboardInterrupt
        trained.append(recipe)
        return {"round": 10 + len(trained), "best": 0.9}

    monkeypatch.setattr(tuning, "measure_trial", measure_trial)
    tuner = tuning.Tuner(tmp_path, KnownShelf())
    with pytest.raises(KeyboardInterrupt):
        tuner.search_settings(EQUAL)
    result = tuner.search_settings(EQUAL)
    assert len(trained) == len(set(trained)) == len(result.ranks) + 1


@pytest.mark.medium
@pytest.mark.parametrize(("optimizer", "lr"), [("adam", 0.004), ("sgd", 0.2)])
def test_both_kinds_of_fedavg_learn_the_same(optimizer, lr):
    recipe = Recipe(FLOWER, lr, 3, local_steps=(2,) * 8, optimizer=optimizer, momentum=0.5)
    config = make_config(recipe, 1, ["runtime=memory", "data.dataset=digits", "model=mlp"])
    data = load_node_data(config)
    ours, flowers = {}, {}
    train_with_hierfl(config, data, lambda round_, weights: ours.update({round_: weights.copy()}))
    train_with_flower(
        recipe, config, data, lambda round_, weights: flowers.update({round_: weights})
    )
    assert np.linalg.norm(ours[3] - flowers[3]) < 0.01 * np.linalg.norm(ours[3] - ours[0])


@pytest.mark.medium
def test_adam_at_the_server_moves_weights_by_about_its_rate_and_sends_float32():
    recipe = Recipe(FLOWER, 0.4, 2, local_steps=(8,) * 8, optimizer="sgd", server_lr=0.0001)
    config = make_config(recipe, 1, ["data.dataset=digits", "model=mlp"])
    models = {}
    train_with_flower(
        recipe, config, load_node_data(config), lambda round_, new: models.update({round_: new})
    )
    assert models[2].dtype == np.float32
    assert 0.00003 < abs(models[2] - models[1]).max() < 0.0002
