"""Fits the anomaly score and the threshold of a board, which keeps its rows to itself.

The formulas are the same as in `hierfl.learning.inference.anomaly_scorer` and `alarm_calibration`.
"""

from __future__ import annotations

import math
import struct

import numpy as np

from hierfl.clients.micro.board_data import BoardData
from hierfl.clients.micro.frames import BoardRequest, MessageKind
from hierfl.config import Config
from hierfl.datastats.facts import Float64
from hierfl.errors import PayloadError
from hierfl.learning.inference.alarms import (
    MIN_VARIANCE,
    RECONSTRUCTION_WEIGHT,
    choose_threshold,
)
from hierfl.protocol.vectors import vector_from_bytes, vector_to_bytes

MAX_HIGHEST_SCORES = 256
"""The number of scores that a board keeps in memory; a threshold depends only on the highest."""

PLAIN_FALSE_ALARMS = 0.01
"""Without `evaluate.false_alarms`, the share of the training samples above the threshold."""


def fit_board_alarm(config: Config, request: BoardRequest, data: BoardData) -> bytes:
    """Return the alarm for a board's `FINISH`, given that it has the trained weights.

    Returns:
        The threshold and what the score needs; b"" if the model's errors are not finite.

    Raises:
        PayloadError: if a reply is malformed.
    """
    share = config.evaluate.false_alarms
    scorer = np.ones(1) if share is None else _fit_scorer(request, data)
    if not np.isfinite(scorer).all():
        return b""
    is_held_out = share is not None and data.held_out > 0
    samples = data.held_out if is_held_out else data.facts.examples
    scores = _fetch_scores(request, scorer, is_held_out, samples, share or PLAIN_FALSE_ALARMS)
    if not np.isfinite(scores).all():
        return b""
    if share is None:
        threshold = float(np.quantile(scores, 1 - PLAIN_FALSE_ALARMS))
    else:
        threshold = choose_threshold(scores, share)
    return vector_to_bytes(np.concatenate([[threshold], scorer]))


def _fit_scorer(request: BoardRequest, data: BoardData) -> Float64:
    """Return the error's factor, the inputs' means, and the triangle that whitens them."""
    width = len(data.facts.columns)
    count = data.facts.examples
    lower = np.tril_indices(width)
    reply = request(MessageKind.MEASURE, b"")
    measured = vector_from_bytes(reply, 1 + width + len(lower[0])).astype(np.float64)
    if not np.isfinite(measured).all():
        return measured
    covariance = np.zeros((width, width))
    covariance[lower] = measured[1 + width :] / count
    variance = np.where(covariance.diagonal() > 0, covariance.diagonal(), 1.0)
    correlation = covariance / np.sqrt(np.outer(variance, variance))
    correlation += (MIN_VARIANCE + min(1.0, width / count) ** 2) * np.eye(width)
    try:
        whitening = np.linalg.inv(np.linalg.cholesky(correlation)) / np.sqrt(variance)
    except np.linalg.LinAlgError:
        raise PayloadError("sums of products that no rows can have") from None
    whitening *= math.sqrt((1 - RECONSTRUCTION_WEIGHT) / width)
    factor = RECONSTRUCTION_WEIGHT / (measured[0] + MIN_VARIANCE * variance.mean())
    return np.concatenate([[factor], measured[1 : 1 + width], whitening[lower]])


def _fetch_scores(
    request: BoardRequest, scorer: Float64, is_held_out: bool, samples: int, share: float
) -> Float64:
    """Return the anomaly scores of a board's training samples or of its held-out samples.

    The board sends only its highest scores. The other scores, which are far below the threshold,
    are returned as 0.
    """
    most = min((MAX_HIGHEST_SCORES - 3) / share, (MAX_HIGHEST_SCORES - 3) ** 2)
    step = math.ceil(samples / most)
    scored = math.ceil(samples / step)
    count = min(scored, 2 + math.ceil(max(share * scored, math.sqrt(scored))))
    body = struct.pack("<BHI", is_held_out, count, step)
    reply = request(MessageKind.SCORE, body + vector_to_bytes(np.concatenate([[0], scorer])))
    return np.concatenate([np.zeros(scored - count), vector_from_bytes(reply, count)])
