"""Error feedback: the encoding error of a vector is added to the next vector.

In round t:  residual += x,  payload = encode(residual),  residual -= decode(payload)
(Seide et al. 2014; Karimireddy et al. 2019, arXiv 1901.09847). The cloud does this for the change
of the base, and edges for reports that are not tallies. The sum of all decoded vectors and the
residual then equals the sum of the original vectors, also for biased codecs.

That sum is the right aim only if x does not depend on the earlier errors. On the downlink it does:
the clusters train from the rounded model, and in a long round they undo much of its error. The
residual would correct that part a second time, and with one bit this feedback is unstable. So only
a share of the downlink's residual outlasts a long round; see `estimate_undone_share`.
"""

from __future__ import annotations

import numpy as np

from hierfl.codecs.base import AnyCodec, Codec, encode
from hierfl.numerics.accelerator import move_to_device_of
from hierfl.numerics.buffers import Vector

SHORT_ROUND_STEPS = 15
"""Up to this number of gradients per device, a round undoes too little for the residual to go.

In such rounds, half of the residual cost `dc-hier-signsgd` 0.6 points on held-out samples.
"""


def encode_residual(codec: Codec, residual: Vector) -> tuple[bytes, Vector]:
    """Encode `residual`, and leave only the compression error in it (error feedback).

    Args:
        codec: a deterministic codec.
        residual: float32[d], with the new vector already added; changed in place.

    Returns:
        The payload, and its decoded vector, float32[d].

    Raises:
        PayloadError: if the residual is not finite.
    """
    return _subtract_decoded(codec, residual, codec.encode(residual))


def encode_residual_with_rng(
    codec: AnyCodec, residual: Vector, generator: np.random.Generator
) -> tuple[bytes, Vector]:
    """Do the same as `encode_residual` with any codec; a `RandomizedCodec` uses the generator."""
    return _subtract_decoded(codec, residual, encode(codec, residual, generator))


def estimate_undone_share(sent: Vector, steps: float) -> np.float32:
    """Return the share of the downlink's residual that a round of training is taken to undo.

    What remains is `SHORT_ROUND_STEPS` / (f steps), or all if that is above 1. f is the share of
    coordinates that the codec has sent, so a sparse codec's residual lasts until its turn.

    Args:
        sent: float32[d], the decoded payload that has left the residual.
        steps: the number of gradients that each device has computed since then.

    >>> estimate_undone_share(np.float32([1, -1]), steps=60)
    np.float32(0.75)
    """
    sent_share = np.count_nonzero(sent) / sent.size
    return np.float32(1 - SHORT_ROUND_STEPS / max(SHORT_ROUND_STEPS, sent_share * steps))


def _subtract_decoded(codec: AnyCodec, residual: Vector, payload: bytes) -> tuple[bytes, Vector]:
    decoded = codec.decode(payload)
    residual -= move_to_device_of(residual, decoded)
    return payload, decoded
