"""Attacks and channels that change a step's ballots, against plain loops and formulas."""

from __future__ import annotations

import numpy as np
import pytest

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.errors import ConfigError, RunFailed
from hierfl.numerics.layout import Layout
from hierfl.numerics.rng import make_keyed_generator
from tests.federation.toy import LAYOUT, ToyModel, toy

HERE = "tests.federation.test_ballot_hooks"
ONE_EDGE = ["edges=[{name: e, devices: [a, b, c, d, f]}]", "algorithm.rounds=1"]
PLAIN = ["algorithm.momentum=0", "algorithm.lr=0.125", "downlink.codec=float32"]
UNREADABLE = {"hier-qsgd", "sparse-signsgd", "sparseloco"}
WIDE = Layout(("w",), ((20_000,),))


def run(*sets, **options):
    federation = toy(["runtime=memory", *sets], **options)
    federation.run()
    return federation


def train_by_hand(combine):
    """Return the weights after a round in which `combine` turns gradients into the update."""
    weights = ToyModel(LAYOUT).weights
    for step in range(1, 5):
        gradients = {}
        for name in "abcdf":
            rng = make_keyed_generator(1, name, 1, step, "minibatch")
            gradients[name] = weights - 0.5 + rng.standard_normal(LAYOUT.d, np.float32)
        weights = weights - 0.125 * combine(gradients)
    return weights


def pass_on(*, ballots, **others):
    return ballots


def lose_a_and_b(*, ballots, **others):
    return {name: ballot for name, ballot in ballots.items() if name not in "ab"}


def lose_all(**arguments):
    return {}


def invent_device(*, ballots, **others):
    return {"z": ballots["a"]}


def shorten(*, ballots, **others):
    return {"a": ballots["a"][1:]}


def return_nan(*, ballots, **others):
    return {"a": ballots["a"] * np.nan}


def copy_c(*, honest, own, **others):
    return dict.fromkeys(own, honest["c"])


@pytest.mark.medium
@pytest.mark.parametrize("algorithm", sorted(BUILT_IN_ALGORITHMS.keys() - UNREADABLE))
def test_a_channel_that_changes_nothing_changes_no_bit(algorithm):
    sets = [f"algorithm.name={algorithm}", "algorithm.rounds=2", "algorithm.edge_steps=2"]
    plain = run(*sets, buffers=2)
    hooked = run(*sets, f"channel.kind={HERE}:pass_on", buffers=2)
    assert hooked.strategy.base.tobytes() == plain.strategy.base.tobytes()
    assert [result.loss for result in hooked.results] == [result.loss for result in plain.results]


@pytest.mark.parametrize("dishonest", ["a", "ab"])
def test_colluding_devices_vote_against_the_honest_majority(dishonest):
    def combine(gradients):
        honest = sum(
            np.sign(gradient) for name, gradient in gradients.items() if name not in dishonest
        )
        lie = -np.where(honest == 0, np.sign(gradients["a"]), np.sign(honest))
        return np.sign(honest + len(dishonest) * lie)

    federation = run(*ONE_EDGE, *PLAIN, f"faults.colluding=[{','.join(dishonest)}]")
    np.testing.assert_allclose(federation.strategy.base, train_by_hand(combine), atol=1e-6)


def test_colluding_devices_negate_the_honest_mean_of_floats():
    def combine(gradients):
        honest = sum(gradients[name] for name in "cdf")
        return (honest - 2 * honest / 3) / 5

    federation = run(*ONE_EDGE, *PLAIN, "algorithm.name=hier-sgd", "faults.colluding=[a,b]")
    np.testing.assert_allclose(federation.strategy.base, train_by_hand(combine), atol=1e-6)


def test_an_own_attack_replaces_the_ballots():
    federation = run(*ONE_EDGE, *PLAIN, "faults.colluding=[a,b]", f"faults.attack={HERE}:copy_c")
    expected = train_by_hand(lambda gradients: np.sign(gradients["c"]))
    np.testing.assert_allclose(federation.strategy.base, expected, atol=1e-6)


def test_lost_ballots_do_not_count():
    federation = run(*ONE_EDGE, *PLAIN, f"channel.kind={HERE}:lose_a_and_b")
    expected = train_by_hand(
        lambda device_gradients: np.sign(sum(np.sign(device_gradients[name]) for name in "cdf"))
    )
    np.testing.assert_allclose(federation.strategy.base, expected, atol=1e-6)
    assert (federation.results[0].voters, federation.results[0].examples) == ({"e": 3}, 3 * 4 * 10)


@pytest.mark.medium
def test_ballots_are_lost_at_the_rate_given_that_one_arrives():
    channel = "channel={kind: errors, ballot_loss: 0.7}"
    federation = run(*ONE_EDGE, channel, "algorithm.edge_steps=200", "algorithm.name=ef-lion")
    arrived = federation.results[0].examples / 10 / 200
    assert arrived == pytest.approx(5 * 0.3 / (1 - 0.7**5), abs=0.2)


@pytest.mark.parametrize(
    ("channel", "wrong"),
    [
        ("{kind: errors, bit_error_rate: 0.3}", 10 * 0.3**3 * 0.7**2 + 5 * 0.3**4 * 0.7 + 0.3**5),
        ("{kind: fsk, snr_db: 0}", 1 / 7),
    ],
)
def test_a_unanimous_vote_goes_wrong_as_often_as_the_formula_says(channel, wrong):
    sets = [*ONE_EDGE, *PLAIN, "algorithm.edge_steps=1", f"channel={channel}"]
    first, second = (run(*sets, targets=dict.fromkeys("abcdf", 99), layout=WIDE) for _ in range(2))
    assert np.mean(first.strategy.base < ToyModel(WIDE).weights) == pytest.approx(wrong, abs=0.01)
    assert first.strategy.base.tobytes() == second.strategy.base.tobytes()


def test_floats_with_bit_errors_are_clipped():
    channel = "channel={kind: errors, bit_error_rate: 0.1, clip: 0.01}"
    federation = run(*ONE_EDGE, *PLAIN, "algorithm.name=hier-sgd", channel)
    moved = abs(federation.strategy.base - ToyModel(LAYOUT).weights)
    assert 0 < moved.max() <= 4 * 0.125 * 0.01 + 1e-6


@pytest.mark.medium
@pytest.mark.parametrize(
    "feature",
    [
        "overlap.rounds=1",
        "algorithm.participation=0.5",
        "algorithm.lr_factors={bias: 2}",
        "algorithm.name=ef-muon",
    ],
)
def test_both_hooks_work_with_other_features(feature):
    hooks = ["channel={kind: errors, bit_error_rate: 0.1, ballot_loss: 0.2}"]
    hooks.append("faults.colluding=[east-0, west-0, west-1, west-2]")
    bases = [run(feature, *sets).strategy.base.tobytes() for sets in (hooks, hooks, [])]
    assert bases[0] == bases[1] != bases[2]


@pytest.mark.parametrize(
    ("function", "message"),
    [
        ("lose_all", "no ballot has arrived at e in 1000 transmissions"),
        ("invent_device", "a ballot of 'z'"),
        ("shorten", r"float32\[40\] for a"),
        ("return_nan", "NaN"),
        ("copy_c", "copy_c failed: TypeError"),
    ],
)
def test_a_faulty_channel_ends_the_run_and_is_named(function, message):
    with pytest.raises(RunFailed, match=f"channel.*{message}"):
        run(*ONE_EDGE, f"channel.kind={HERE}:{function}")


@pytest.mark.parametrize(
    ("sets", "message"),
    [
        *(([f"algorithm.name={name}", "channel.kind=errors"], name) for name in sorted(UNREADABLE)),
        (["algorithm={name: ef-signsgd, options: {fraction: 0.1}}", "channel.kind=errors"], "sign"),
        (["algorithm.name=ef-lion", "channel.kind=fsk"], "fsk .* ef-lion"),
        (["channel.kind=fsk", "runtime=process"], "runtime: .* channel"),
        (["faults.colluding=[east-0]", "runtime=process"], "runtime: .* faults.colluding"),
        (["faults.colluding=[east-0]", "privacy.kind=secure-sum"], "colluding: .* secure-sum"),
        (["channel.kind=errors", "privacy.kind=secure-sum"], "channel: .* secure-sum"),
        (["channel={kind: fsk, ballot_loss: 0.1}"], "channel.ballot_loss"),
        (["channel.kind=eror"], "channel.kind"),
        (["channel.kind=nowhere:f"], "channel.kind"),
        ([f"faults.attack={HERE}:copy_c"], "faults.attack: needs"),
        (["faults.colluding=[nobody]"], "nobody"),
        (["faults.label_flip=[east-0]", "task=regression"], "faults.label_flip"),
    ],
)
def test_what_cannot_work_is_refused_by_name(sets, message):
    with pytest.raises(ConfigError, match=message):
        toy(["runtime=memory", *sets])
