"""The advice on batch sizes from the times that real processes report."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from hierfl.cloud import pace_advice
from hierfl.config import load_config
from hierfl.config.read import parse_yaml
from hierfl.link import link_pb2 as pb
from hierfl.planning.batch_sizes import ProcessWork, balance_batch_sizes
from hierfl.runs.pace_advice import format_batch_advice
from hierfl.runs.work_history import WorkHistory
from tests.effort import cases

ROUNDS, STEPS = 5, 10
MIXED_S = [0.02, 0.05, 0.05, 0.16]


def advise(step_s, *sets, wall_s=None, link_s=(0.01,) * 4, cpu_share=0.0, **usage):
    """Return the advice for four devices; each time is for one step."""
    tree = ["edges=[{name: pi, devices: 4}]", f"algorithm={{batch_size: 32, edge_steps: {STEPS}}}"]
    config = load_config(None, [*tree, *sets])
    wall_s = wall_s or step_s
    recent = WorkHistory()
    for name, own, wall, link in zip(config.tree.devices, step_s, wall_s, link_s, strict=False):
        used = pb.Usage(step_s=own, compute_s=STEPS * wall, cpu_s=STEPS * own * cpu_share, **usage)
        recent.add_phase(pb.NodeUsage(name=name, usage=used, transfer_s=STEPS * link), True)
    run_s = ROUNDS * STEPS * max(map(sum, zip(wall_s, link_s, strict=True)))
    summary = SimpleNamespace(rounds=ROUNDS, wall_s=run_s)
    return pace_advice.advise_on_batch_sizes(config, 1, recent, summary)


def test_the_lines_name_the_slow_device_and_the_sizes():
    assert [*format_batch_advice(advise(MIXED_S))] == [
        "The other devices waited for pi-3, whose gradients took 3.2 times as long.",
        "To save about 31% of the time, set this under `algorithm`:",
        "  batch_size: {'*': 64, pi-0: 128, pi-3: 12}",
    ]


def test_names_that_look_like_numbers_can_be_pasted():
    advice = advise(MIXED_S, "edges=[{name: pi, devices: ['1', 'a', 'b', 'null']}]")
    pasted = parse_yaml([*format_batch_advice(advice)][-1], "")
    assert pasted == {"batch_size": {"*": 64, "1": 128, "null": 12}}


def test_devices_that_may_join_keep_their_size():
    advice = advise(MIXED_S, "edges=[{name: pi, devices: any, least: 4}]")
    assert advice["batch_size"] == {"*": 32, "pi-0": 128, "pi-1": 64, "pi-2": 64, "pi-3": 12}


def test_a_fast_device_with_a_slow_link_gets_no_larger_batch():
    advice = advise(MIXED_S, link_s=[0.11, 0.01, 0.01, 0.01])
    assert advice["awaited"] == ["pi-3"] and advice["batch_size"]["pi-0"] == 32


def test_a_slow_link_and_a_busy_machine_are_no_slow_device():
    assert advise([0.05] * 4, link_s=[0.01, 0.01, 0.01, 0.07]) is None
    assert advise([0.05] * 4, wall_s=[*MIXED_S[1:], 0.05]) is None


def test_equal_devices_get_no_advice_for_a_regions_further_steps():
    region = "{name: r, rounds: 3, edges: [{name: a, devices: 2}]}"
    assert advise([0.05] * 4, f"edges=[{region}, {{name: b, devices: 2}}]") is None


@pytest.mark.parametrize(("cores", "is_advised"), [(2, False), (4, True)])
def test_devices_on_one_machine_need_the_cores_for_larger_batches(monkeypatch, cores, is_advised):
    monkeypatch.setattr(pace_advice, "count_usable_cores", lambda: cores)
    assert (advise(MIXED_S, cpu_share=1.0) is not None) == is_advised


def test_no_advice_if_a_time_or_a_process_is_unknown():
    assert advise([0, *MIXED_S[1:]]) is None  # a device of an earlier release
    assert advise(MIXED_S, shares_process=True) is None


def test_the_sizes_add_neither_noise_nor_time_whatever_part_of_a_gradient_is_fixed():
    rng = random.Random(1)
    for _ in range(cases(200)):
        sizes = {str(number): rng.choice([4, 16, 32, 100]) for number in range(rng.randint(2, 9))}
        processes = [
            ProcessWork({name: size}, 10 ** rng.uniform(-2, 0), 10 ** rng.uniform(-3, 0))
            for name, size in sizes.items()
        ]
        advised = balance_batch_sizes(processes)
        assert sum(1 / advised[name] - 1 / sizes[name] for name in sizes) < 1e-12
        before_s = max(work.compute_s + work.other_s for work in processes)
        for name, work in zip(sizes, processes, strict=True):
            assert min(8, sizes[name]) <= advised[name] <= 4 * sizes[name]
            for fixed in (0, 0.5, 1):
                factor = fixed + (1 - fixed) * advised[name] / sizes[name]
                assert factor * work.compute_s + work.other_s <= before_s + 1e-12
