"""The numbers at the top of algorithms.md follow from hierfl's arithmetic."""

from pathlib import Path

import numpy as np
from numpy.testing import assert_allclose

from hierfl.codecs.error_feedback import encode_residual
from hierfl.codecs.sign import Sign
from hierfl.numerics import signs
from hierfl.numerics.layout import Layout
from hierfl.numerics.tally import MajorityTally, decode_tally, sum_weighted_tallies
from hierfl.numerics.vote import VoteCounter

PAGE = Path(__file__).parents[2] / "docs/algorithms.md"
WEIGHTS = 4
RATE = 0.1


def read_row(title):
    (line,) = (line for line in PAGE.read_text().splitlines() if line.startswith(f"| {title} |"))
    return np.array(line.split("|")[2:-1], np.float32)


def encode_tally(*votes):
    tally = MajorityTally(WEIGHTS)
    for vote in votes:
        tally.add(signs.pack(np.array(vote, np.float32)))
    return tally.encode()


def test_the_vote():
    counter = VoteCounter(WEIGHTS)
    for device in "abc":
        counter.add(signs.pack(read_row(f"gradient of device {device}")))
    majority, _ = counter.compute_majority()
    assert_allclose(signs.unpack(majority, WEIGHTS), read_row("first vote"))
    weights = np.zeros(WEIGHTS, np.float32)
    signs.apply_sign_step(weights, majority, np.float32(RATE))
    assert_allclose(weights, read_row("weights after the step"))


def test_the_round():
    this = encode_tally(read_row("first vote"), read_row("second vote"))
    other = encode_tally([1, 1, 1, -1], [1, 1, -1, -1])
    assert_allclose(decode_tally(this, WEIGHTS, 2), read_row("tally of this edge"))
    assert_allclose(decode_tally(other, WEIGHTS, 2), read_row("tally of the other edge"))
    change = sum_weighted_tallies([(0.5, this), (0.5, other)], -RATE, WEIGHTS, [2, 2])
    assert_allclose(change, read_row("mean change"))
    _, quantized = encode_residual(Sign(Layout(("weight",), ((WEIGHTS,),))), change)
    assert_allclose(quantized, read_row("quantized change"))
    assert_allclose(change, read_row("residual"), atol=1e-7)
