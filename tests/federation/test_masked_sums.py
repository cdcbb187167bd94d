"""Metrics and time steps as secure sums: the same totals, and nothing of a single device."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest

from hierfl.datastats.facts import Facts, merge_facts
from hierfl.datastats.profile import DataProfile
from hierfl.datastats.summed_facts import merge_as_secure_sum, strip_statistics
from hierfl.errors import PayloadError
from hierfl.protocol.messages import Base, SumRequest
from hierfl.secure.array_sums import add_masked_arrays, choose_summed_shapes, mask_arrays
from tests.federation.toy import MASKED, TARGETS, toy


def evaluate(*sets):
    federation = toy(["edges.0.devices=4", *sets], targets=TARGETS)
    federation.strategy.should_evaluate = lambda round_: True
    federation.run()
    return federation


@pytest.mark.medium
def test_the_masked_sum_of_metrics_is_the_open_one():
    plain, masked = (evaluate(*sets).strategy.rounds for sets in ([], [MASKED]))
    for name, total in plain.evaluated[0].sums.items():
        np.testing.assert_allclose(masked.evaluated[0].sums[name], total, rtol=1e-12)
    assert masked.evaluation_group.devices == 7
    assert math.isnan(masked.evaluated[0].worst)


def test_a_device_sends_no_open_metrics_and_joins_only_one_sum():
    federation = evaluate(MASKED)
    devices = [federation.devices[f"east-{number}"] for number in range(4)]
    round_ = devices[0].start.round
    assert not devices[0].apply_base(round_, Base(0, evaluate=True)).evaluated

    def ask(count):
        request = SumRequest("evaluation")
        offers = [device.masked_sums.answer(round_, request) for device in devices[:count]]
        keys = [offer.key for offer in offers]
        request = replace(request, voters=[*range(count)], keys=keys, shapes=offers[0].shapes)
        return devices[0].masked_sums.answer(round_, request).masked

    assert b"" != ask(4) != ask(4)  # new masks each time
    assert not ask(3)
    with pytest.raises(PayloadError, match="sum of 2 devices"):
        ask(2)


def test_sums_are_exact_at_any_size_and_show_what_is_not_finite():
    parts = [{"a": np.array([1e-30, 1e30, -2.5, last])} for last in (1, math.inf, 3)]
    parts[0]["rare"] = np.array(1.0)
    shapes = choose_summed_shapes(
        [{name: array.shape for name, array in part.items()} for part in parts]
    )
    keys = [bytes([number]) * 32 for number in range(3)]
    masked = [mask_arrays(part, shapes, [keys[i]], [keys[i - 1]]) for i, part in enumerate(parts)]
    total = add_masked_arrays(masked, shapes)
    assert total.keys() == {"a"}
    np.testing.assert_allclose(total["a"], [3e-30, 3e30, -7.5, math.nan], rtol=1e-15)


def test_time_steps_are_only_in_the_sum():
    steps = {"a": 0.02, "b": 3600.0, "c": 0.02}
    facts = {name: Facts(9, profile=DataProfile({}, ((step, 1),))) for name, step in steps.items()}
    assert strip_statistics(facts["a"]).time_step_s is None
    assert merge_as_secure_sum(facts).profile == merge_facts(facts).profile
