from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hierfl.algorithms.base import Step
from hierfl.algorithms.hier_signsgd import MajorityVote
from hierfl.errors import PayloadError
from hierfl.numerics.rng import draw_random_bytes
from hierfl.numerics.signs import count_packed_bytes, pack
from hierfl.numerics.vote import SignVectorSum, VoteCounter, check_vote_counts


def ballots(voters: int, d: int, seed: int = 0) -> np.ndarray:
    """Signs +1 and -1, int64[voters, d]."""
    return 1 - 2 * np.random.default_rng([voters, d, seed]).integers(0, 2, (voters, d))


def packed(x: np.ndarray) -> bytes:
    return pack(x.astype(np.float32)).tobytes()


def unpacked(bits: np.ndarray, d: int) -> np.ndarray:
    assert bits.dtype == np.uint8 and bits.shape == (count_packed_bytes(d),)
    every = np.unpackbits(bits, bitorder="little")
    assert not every[d:].any(), "a spare bit is set"
    return every[:d]


def counted(signs: np.ndarray) -> VoteCounter:
    votes = VoteCounter(signs.shape[1])
    for row in signs:
        votes.add(packed(row))
    return votes


def assert_majority(votes: VoteCounter, signs: np.ndarray) -> None:
    bits, ties = votes.compute_majority()
    total, d = signs.sum(axis=0), signs.shape[1]
    assert votes.voters == len(signs)
    assert np.array_equal(unpacked(bits, d), total < 0)
    if len(signs) % 2:
        assert ties is None
        assert (total != 0).all()
    else:
        assert ties is not None
        assert np.array_equal(unpacked(ties, d), total == 0)


@pytest.mark.medium
def test_majority_is_the_sign_of_the_sum() -> None:
    for voters in [*range(1, 41), 63, 64, 65, 100, 127, 128, 255, 256, 257]:
        for d in (1, 7, 8, 9, 37, 1000 + voters % 8):
            signs = ballots(voters, d)
            assert_majority(counted(signs), signs)


def test_a_sum_counts_like_its_ballots() -> None:
    for voters in (1, 2, 3, 7, 8, 20, 64):
        for d in (1, 8, 37):
            signs = ballots(voters, d)
            total, votes = SignVectorSum(d), counted(signs[: voters // 2])
            for row in signs[voters // 2 :]:
                total.add(packed(row))
            some = voters - voters // 2
            votes.add_sum([*check_vote_counts(total.encode_counts(), d, some)], some)
            assert_majority(votes, signs)


def test_an_invalid_sum_is_refused() -> None:
    total = SignVectorSum(9)
    for row in ballots(2, 9):
        total.add(packed(row))
    planes = total.encode_counts()
    too_many = bytes([1, 0, 1, 0])  # three negative ballots of two
    for wrong, voters in ((planes[1:], 2), (planes, 1), (planes, 4), (too_many, 2)):
        with pytest.raises(PayloadError):
            check_vote_counts(wrong, 9, voters)


def test_every_length() -> None:
    for d in range(33):
        for voters in (1, 2, 3, 4, 9, 10):
            signs = ballots(voters, d)
            assert_majority(counted(signs), signs)


@pytest.mark.medium
@given(st.data())
def test_arrival_order_late_voters_and_reuse(data: st.DataObject) -> None:
    """One counter serves many votes, each may be read before its last voters arrive."""
    d = data.draw(st.integers(1, 40))
    votes = VoteCounter(d)
    for seed in range(data.draw(st.integers(1, 3))):
        signs = ballots(data.draw(st.integers(1, 30)), d, seed)
        order = data.draw(st.permutations(range(len(signs))))
        early = data.draw(st.integers(1, len(signs)))
        for index in order[:early]:
            votes.add(packed(signs[index]))
        assert_majority(votes, signs[list(order[:early])])
        for index in order[early:]:
            votes.add(packed(signs[index]))
        assert_majority(votes, signs)
        votes.clear()
        assert votes.voters == 0


def test_unanimous_and_evenly_split() -> None:
    votes = VoteCounter(16)
    for _ in range(7):
        votes.add(b"\xff\x00")
    bits, ties = votes.compute_majority()
    assert (bits.tolist(), ties) == ([0xFF, 0], None)
    for _ in range(7):
        votes.add(b"\x00\xff")
    bits, ties = votes.compute_majority()
    assert ties is not None
    assert (bits.tolist(), ties.tolist()) == ([0, 0], [0xFF, 0xFF])


def test_results_outlive_the_counter() -> None:
    votes = VoteCounter(8)
    votes.add(b"\x0f")
    bits, _ = votes.compute_majority()
    votes.clear()
    votes.add(b"\xf0")
    votes.compute_majority()
    assert bits.tolist() == [0x0F]
    with pytest.raises(ValueError, match="read-only"):
        bits[0] = 1


@pytest.mark.parametrize("bad", [b"", b"\0", b"\0\0\0", b"\0\x02"])
def test_a_refused_ballot_does_not_count(bad: bytes) -> None:
    votes = VoteCounter(9)
    votes.add(b"\x01\x01")
    with pytest.raises(PayloadError):
        votes.add(bad)
    assert votes.voters == 1
    assert votes.compute_majority()[0].tolist() == [1, 1]


def test_nobody_has_no_majority() -> None:
    with pytest.raises(ValueError, match="no votes"):
        VoteCounter(3).compute_majority()


@given(st.integers(1, 12), st.integers(1, 40), st.integers(0, 2**32 - 1), st.booleans())
def test_keyed_signs_decide_the_ties_and_nothing_else(pairs, d, seed, prepared) -> None:
    negative = np.random.default_rng(seed).integers(0, 2, (2 * pairs, d))
    at, count = Step(seed, "east", 1, 2, np.float32(1)), MajorityVote(d, "random", {})
    count.prepare_step(replace(at, step=2 if prepared else 1), 2 * pairs)
    for device, ballot in enumerate(negative):
        count.add(device, np.packbits(ballot, bitorder="little").tobytes())
    drawn = np.unpackbits(
        draw_random_bytes(at.draw("tie"), (d + 7) // 8), count=d, bitorder="little"
    )
    expected = np.where(negative.sum(0) == pairs, drawn, negative.sum(0) > pairs)
    assert count.decide(at) == np.packbits(expected, bitorder="little").tobytes()


def test_settled_ties_keep_spare_bits_clear() -> None:
    votes = VoteCounter(3)
    votes.add(b"\x01")
    votes.add(b"\x04")
    votes.add_casting_vote(np.array([0xFF], np.uint8))
    assert votes.compute_majority()[0].tolist() == [0b101]
