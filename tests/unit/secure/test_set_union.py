"""An edge reads the union of the devices' texts from the sum of their tables, and nothing else."""

import numpy as np
import pytest

from hierfl.errors import PayloadError
from hierfl.secure.set_union import TABLE_WORDS, collect_union, encode_texts


def add_tables(sets, part=1, secret=b""):
    tables = [encode_texts(texts, part, secret + bytes([i])) for i, texts in enumerate(sets)]
    return np.sum(tables, axis=0, dtype=np.uint64)


@pytest.mark.parametrize("count", [0, 1, 9, 300])
def test_the_union_is_that_of_pythons_sets(count):
    generator = np.random.default_rng(count)
    names = [f"{i} " + "é" * int(generator.integers(30)) for i in range(count)]
    sets = [{name for name in names if generator.random() < 0.6} for _ in range(4)]
    assert collect_union(lambda part: add_tables(sets, part)) == sorted(set.union(*sets))


@pytest.mark.parametrize("holders", [1, 3])
def test_a_weight_does_not_tell_how_many_devices_have_a_text(holders):
    tables = (add_tables([["leak"]] * holders, secret=b"%d" % i) for i in range(400))
    weights = np.array([table[table.nonzero()[0][0]] for table in tables])
    ones = np.unpackbits(weights.view(np.uint8)).reshape(400, 64).mean(axis=0)
    assert ones == pytest.approx(0.5, abs=0.1)


def test_a_table_of_noise_is_refused():
    noise = np.random.default_rng(0).integers(2**64, size=TABLE_WORDS, dtype=np.uint64)
    with pytest.raises(PayloadError, match="cannot be read"):
        collect_union(lambda part: noise)
