"""Channels that change single ballots on their way to an edge: bit errors, and a vote over the air.

A ballot is float32[d] here; a ballot of signs has only +1 and -1.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np


def _draw_error_positions(bits: int, rate: float, rng: np.random.Generator) -> np.ndarray:
    """Return the positions of the wrong bits, if each is wrong with the probability `rate`."""
    return rng.choice(bits, rng.binomial(bits, rate), replace=False, shuffle=False)


def flip_signs(signs: np.ndarray, rate: float, rng: np.random.Generator) -> np.ndarray:
    """Return signs, float32[d], after a binary symmetric channel with the error rate `rate`."""
    received = signs.copy()
    received[_draw_error_positions(signs.size, rate, rng)] *= -1
    return received


def flip_float_bits(
    values: np.ndarray, rate: float, limit: float, rng: np.random.Generator
) -> np.ndarray:
    """Return values, float32[d], after each of their 32 bits was flipped with probability `rate`.

    One wrong bit of an exponent can multiply a value by 2^128. The receiver therefore clips all
    values to [-limit, limit], and takes NaN as 0.
    """
    words = values.view(np.uint32).copy()
    positions = _draw_error_positions(32 * values.size, rate, rng)
    np.bitwise_xor.at(words, positions // 32, (1 << positions % 32).astype(np.uint32))
    received = words.view(np.float32)
    received[np.isnan(received)] = 0
    return np.clip(received, np.float32(-limit), np.float32(limit))


def detect_majority_by_energy(
    votes: Sequence[np.ndarray], snr_db: float, rng: np.random.Generator
) -> np.ndarray:
    """Return the signs, float32[d], that an edge detects if all devices vote at once over the air.

    This is the majority vote by frequency-shift keying of Sahin et al. 2021 (arXiv 2111.01850). A
    coordinate has two subcarriers. Each device transmits on the one for its sign, and the edge
    takes the sign whose subcarrier has more energy. No node knows the channel's gains.

    The gains have Rayleigh fading with the same mean for all devices, and are independent between
    devices, subcarriers and steps. The signal on a subcarrier with n transmitters is then complex
    normal, so its energy is exponential with the mean n + 1 / snr. If n of K devices vote +, the
    edge detects + with the probability (n + 1 / snr) / (K + 2 / snr), even without noise.

    Args:
        votes: the signs of each device, float32[d].
        snr_db: 10 log10(snr); snr is the mean energy that arrives from one device, divided by the
            mean energy of the noise on a subcarrier.
        rng: draws fading and noise.
    """
    positive = np.sum([vote > 0 for vote in votes], axis=0)
    noise = 10 ** (-snr_db / 10)
    positive_energy = rng.exponential(positive + noise)
    negative_energy = rng.exponential(len(votes) - positive + noise)
    return np.where(positive_energy > negative_energy, np.float32(1), np.float32(-1))
