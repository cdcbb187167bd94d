"""Masked ballots against a model of their own, and the fixed results of each derivation."""

from __future__ import annotations

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from hypothesis import given, settings
from hypothesis import strategies as st

from hierfl.errors import PayloadError
from hierfl.numerics.bit_planes import pack_bit_planes, unpack_bit_planes
from hierfl.secure import keys, masks
from tests.support.suite.effort import cases
from tests.unit.secure import model

ALICE = bytes.fromhex("77076d0a7318a57d3c16c17251b26645df4c2f92ebc0992ac177fba51db92c2a")
BOB = bytes.fromhex("5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb")
"""Two private keys."""


def key_of(secret: bytes) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(secret)


def ballots(
    votes: np.ndarray, largest: int, secrets: list[bytes], voters: list[int], step: int = 3
) -> list[bytes]:
    """Return the masked ballots of some devices, whose words are their positions."""
    d, r, bits = (
        votes.shape[1],
        (len(voters) * largest).bit_length(),
        keys.positions_to_bitmap(voters),
    )
    made = []
    for votes_of, own, secret in zip(votes, voters, secrets, strict=True):
        shared = {
            other: keys.derive_mask_key(
                keys.derive_pair_secret(key_of(secret), model.public(theirs), b"round 2"),
                step,
                bits,
                b"log",
            )
            for other, theirs in zip(voters, secrets, strict=True)
            if other in keys.find_ring_neighbours(voters, own)
        }
        planes = list(pack_bit_planes(votes_of, largest.bit_length()))
        words = masks.to_fixed_point(np.array([own / 8]), len(voters))
        added = [key for other, key in shared.items() if other > own]
        taken = [key for other, key in shared.items() if other < own]
        made.append(masks.mask_ballot(planes, words, d, r, added, taken))
    return made


@pytest.mark.medium
@settings(max_examples=cases(20), deadline=None)
@given(
    st.lists(st.integers(0, 40), min_size=3, max_size=12, unique=True),
    st.integers(1, 90),
    st.integers(1, 5),
    st.integers(0, 2**32),
)
def test_the_model_sends_the_same_ballots_and_their_sum_is_that_of_the_votes(
    voters: list[int], d: int, largest: int, seed: int
) -> None:
    voters = sorted(voters)
    draw = np.random.default_rng(seed)
    votes = draw.integers(0, largest + 1, (len(voters), d)).astype(np.uint8)
    secrets = [draw.bytes(32) for _ in voters]
    sent = ballots(votes, largest, secrets, voters)

    r, bits = (len(voters) * largest).bit_length(), keys.positions_to_bitmap(voters)
    total = masks.MaskedSum(d, r, 1)
    context = model.text("hierfl: a secret of two devices", b"round 2")
    info = model.text("hierfl: a mask", "3", bits, b"log")
    by_position = dict(zip(voters, secrets, strict=True))
    for vote, own, ballot in zip(votes, voters, sent, strict=True):
        shared = {
            other: model.expand(
                model.expand(
                    model.extract(model.x25519(by_position[own], model.public(by_position[other]))),
                    context,
                ),
                info,
            )
            for other in model.ring(voters, own)
        }
        words = np.array([round(own / 8 * 2**30)], np.uint64)
        integers, figures = model.masked(vote, words, r, shared, own)
        planes = np.frombuffer(ballot, np.uint8, r * -(-d // 8)).reshape(r, -1)
        assert (unpack_bit_planes(planes, d, np.int64) == integers).all()
        assert ballot[planes.size :] == figures.astype("<u8").tobytes()
        total.add(ballot)
    found, figures = total.get_sums()
    assert (unpack_bit_planes(np.stack(found), d, np.int64) == votes.sum(axis=0, dtype=int)).all()
    assert masks.from_fixed_point(figures).tolist() == [sum(voters) / 8]


def test_the_derivations_have_fixed_results() -> None:
    alice, bob = key_of(ALICE), key_of(BOB).public_key().public_bytes_raw()
    assert keys.join_with_lengths("a", b"bc").hex() == "0100000061020000006263"
    signed = keys.make_key_statement("run", "east", 7, "east-1", bob)
    assert signed == model.text("hierfl: the key of a device", "run", "east", "7", "east-1", bob)
    secret = keys.derive_pair_secret(alice, bob, b"context")
    assert secret.hex() == "fc718c4b0ebd54ac014727e8b91bffe8b0da00203faf0030bb4d8b2deb78b584"
    log = keys.extend_model_digest(b"base", b"decision")
    assert log.hex() == "1ac0009d2a858738f3148d60acc709a6100df5ea4fde47fe1c9a72e0639025fc"
    key = keys.derive_mask_key(secret, 5, keys.positions_to_bitmap([0, 2, 9]), log)
    assert key.hex() == "4ca0ec6abffafb7933c18614b4f2a219c286666f7715ab101dcf68570e64012d"
    ballot = masks.mask_ballot(
        [np.array([0b101], np.uint8)], masks.to_fixed_point(np.array([-0.5]), 3), 5, 2, [key], []
    )
    assert ballot.hex() == "1d163420fa3bfd84310b9af28c466369c807"


def test_numbers_are_words_and_too_large_ones_are_limited() -> None:
    values = np.array([0.5, -3.25, 1e300, -np.inf, np.nan])
    words = masks.to_fixed_point(values, 4)
    limit = 2.0**30
    assert masks.from_fixed_point(words).tolist() == [0.5, -3.25, limit, -limit, 0]
    assert masks.from_fixed_point(words * np.uint64(4)).tolist() == [
        2,
        -13,
        4 * limit,
        -4 * limit,
        0,
    ]


def test_a_sum_that_lacks_a_ballot_or_has_one_of_another_step_is_noticed() -> None:
    votes = np.ones((3, 20), np.uint8)
    secrets = [bytes([i]) * 32 for i in range(3)]
    here, there = (ballots(votes, 1, secrets, [0, 1, 2], step) for step in (3, 4))
    for mixed in (here[:2], [*here[:2], there[2]]):
        total = masks.MaskedSum(20, 2, 1)
        for ballot in mixed:
            total.add(ballot)
        with pytest.raises(PayloadError, match="do not cancel"):
            total.get_sums()


@pytest.mark.parametrize("change", [lambda b: b[:-1], lambda b: b[:2] + b"\xff" + b[3:]])
def test_a_malformed_ballot_is_refused(change: object) -> None:
    sent = ballots(np.ones((3, 20), np.uint8), 1, [bytes([i]) * 32 for i in range(3)], [0, 1, 2])
    with pytest.raises(PayloadError):
        masks.MaskedSum(20, 2, 1).add(change(sent[0]))  # type: ignore[operator]


def test_a_key_that_is_none_is_refused() -> None:
    for other in (b"short", bytes(32)):  # with the second one, any secret would be 0
        with pytest.raises(PayloadError, match="not an X25519 key"):
            keys.derive_pair_secret(key_of(ALICE), other, b"")


def test_positions_are_bits() -> None:
    for positions in ([0], [7, 8], [3, 64, 70]):
        assert keys.bitmap_to_positions(keys.positions_to_bitmap(positions)) == positions
