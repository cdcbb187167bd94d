"""What `hierfl.numerics.vote` offered in earlier releases."""

from __future__ import annotations

import numpy as np

from hierfl.numerics.buffers import BytesLike, PackedBits, make_read_only


def break_ties(bits: BytesLike, ties: BytesLike | None, replacement: BytesLike) -> PackedBits:
    """Return `bits`, with the bits where `ties` is 1 replaced by the bits of `replacement`.

    All arguments have the same length. The result is read-only. The spare bits of `replacement` are
    ignored.
    """
    chosen = np.frombuffer(bits, np.uint8).copy()
    if ties is not None:
        change = np.bitwise_xor(chosen, np.frombuffer(replacement, np.uint8))
        change &= np.frombuffer(ties, np.uint8)
        chosen ^= change
    return make_read_only(chosen)
