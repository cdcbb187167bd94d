"""Changes of a model, each encoded relative to a prediction from the last one."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hierfl.codecs import make_codec
from hierfl.errors import PayloadError
from hierfl.flower.compression.flat.predictive_codec import PredictiveCodec
from hierfl.numerics.layout import Layout

LAYOUT = Layout(("w", "none", "b"), ((40, 5), (0, 3), (7,)))


def coder(last: bytes = b"") -> PredictiveCodec:
    return PredictiveCodec(make_codec("sign", LAYOUT), LAYOUT, last)


@given(st.integers(0, 1000), st.floats(-2, 2), st.floats(1e-6, 1e6))
def test_the_predictive_codec_is_a_contraction_and_both_sides_agree(
    seed: int, alike: float, size: float
) -> None:
    """The second change is `alike` times the first one, and noise."""
    draws = np.random.default_rng(seed)
    first, noise = (size * draws.normal(size=(2, LAYOUT.d))).astype(np.float32)
    server, node = coder(), coder()
    for change in (first, np.float32(alike) * first + noise):
        payload = server.encode(change, draws)
        decoded = server.decode(payload)
        assert np.linalg.norm(change - decoded) < np.linalg.norm(change)
        assert np.array_equal(decoded, node.decode(payload))
        node = coder(node.last_change)  # as a node stores it between messages


def test_the_part_predicted_from_the_last_change_has_no_error() -> None:
    change, draws, ours = (
        np.linspace(1, 3, LAYOUT.d, dtype=np.float32),
        np.random.default_rng(1),
        coder(),
    )
    errors = []
    for _ in range(6):
        errors.append(np.linalg.norm(change - ours.decode(ours.encode(change, draws))))
    assert errors[-1] < 0.1 * errors[0]


@pytest.mark.parametrize("payload", [b"", b"\1\2", bytes(3)])
def test_a_malformed_payload_is_refused(payload: bytes) -> None:
    with pytest.raises(PayloadError):
        coder().decode(payload)
    with pytest.raises(PayloadError, match="a last change of 3 bytes"):
        coder(b"abc").decode(payload + bytes(100))


def test_a_change_that_is_not_finite_is_refused() -> None:
    ours, draws = coder(), np.random.default_rng(1)
    ours.decode(ours.encode(np.ones(LAYOUT.d, np.float32), draws))
    with pytest.raises(PayloadError, match="not finite"):
        ours.encode(np.full(LAYOUT.d, np.nan, np.float32), draws)
