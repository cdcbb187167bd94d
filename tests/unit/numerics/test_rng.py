from __future__ import annotations

import hashlib

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hierfl.numerics.rng import draw_random_bytes, make_keyed_generator

names = st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=8)
keys = st.tuples(
    st.integers(0, 2**63 - 1), names, st.integers(0, 2**31), st.integers(0, 2**31), names
)


@pytest.mark.medium
@given(keys, keys)
def test_equal_keys_alone_give_equal_draws(
    first_key: tuple[int, str, int, int, str], second_key: tuple[int, str, int, int, str]
) -> None:
    drawn = draw_random_bytes(make_keyed_generator(*first_key), 16).tobytes()
    assert draw_random_bytes(make_keyed_generator(*first_key), 16).tobytes() == drawn
    for i in range(len(first_key)):  # also where a single part of the key differs
        mixed = (*first_key[:i], second_key[i], *first_key[i + 1 :])
        again = draw_random_bytes(make_keyed_generator(*mixed), 16).tobytes()  # type: ignore[arg-type]
        assert (again == drawn) == (mixed == first_key)


@given(keys)
def test_draws_are_those_of_pcg64(key: tuple[int, str, int, int, str]) -> None:
    seed, node, round_, step, purpose = key
    digest = hashlib.sha256(f"{node}\0{purpose}".encode()).digest()
    same = np.random.PCG64([seed, int.from_bytes(digest[:8], "little"), round_, step])
    assert make_keyed_generator(*key).bit_generator.state == same.state


def test_the_parts_of_a_key_do_not_run_into_each_other() -> None:
    first_generator, second_generator = (
        make_keyed_generator(1, "ab", 2, 3, "c"),
        make_keyed_generator(1, "a", 2, 3, "bc"),
    )
    assert (
        draw_random_bytes(first_generator, 16).tobytes()
        != draw_random_bytes(second_generator, 16).tobytes()
    )


def test_the_draws_are_frozen() -> None:
    """All nodes draw alike, whatever their NumPy and their processor."""
    drawn = draw_random_bytes(make_keyed_generator(1, "east", 3, 2, "tie"), 12)
    assert drawn.dtype == np.uint8
    assert drawn.tobytes().hex() == "21fb4ce346dc6854fc98af7f"


def test_bits_are_the_little_endian_bytes_of_whole_words() -> None:
    for size in range(30):
        draw, same = (np.random.Generator(np.random.PCG64(size)) for _ in range(2))
        bits = draw_random_bytes(draw, size)
        words = [int(same.bit_generator.random_raw()) for _ in range(-(-size // 8))]
        assert bits.tobytes() == b"".join(word.to_bytes(8, "little") for word in words)[:size]
        assert draw.bit_generator.random_raw() == same.bit_generator.random_raw()
