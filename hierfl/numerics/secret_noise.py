"""Random numbers that only the holder of a secret can reproduce.

Anyone who has a run's seed can reproduce the generators of `rng`, and subtract their noise. The
generators in this module use the keystream of a cipher (ChaCha20, RFC 8439). The cipher's key is
the BLAKE2b hash of the context, keyed with the secret.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from secrets import token_bytes

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20

SECRET_BYTES = 32
"""The length of a secret in bytes."""


def draw_secret() -> bytes:
    """Return a new secret from the operating system."""
    return token_bytes(SECRET_BYTES)


class SecretNoiseGenerator:
    """A random generator that is determined by a secret and a context.

    Args:
        secret: `SECRET_BYTES` random bytes.
        context: the purpose of the draws; all parts but the last must have fixed lengths.

    Attributes:
        key: identifies the secret and the context, but does not reveal the secret.
    """

    def __init__(self, secret: bytes, context: Iterable[bytes | memoryview]) -> None:
        digest = hashlib.blake2b(key=secret, digest_size=48)
        for part in context:
            digest.update(part)
        key_material = digest.digest()
        self.key = key_material[32:]
        self._cipher = Cipher(ChaCha20(key_material[:32], bytes(16)), mode=None).encryptor()

    def draw_uniform(self, count: int) -> np.ndarray:
        """Return float64[count], uniform in [0, 1), in multiples of 2^-53."""
        words = np.frombuffer(self._cipher.update(bytes(8 * count)), "<u8")
        return (words >> np.uint64(11)) * 2.0**-53

    def draw_normal(self, count: int) -> np.ndarray:
        """Return float64[count], standard normal (Box and Muller 1958)."""
        half = (count + 1) // 2
        radius = np.sqrt(-2 * np.log1p(-self.draw_uniform(half)))
        angle = 2 * np.pi * self.draw_uniform(half)
        return np.concatenate((radius * np.cos(angle), radius * np.sin(angle)))[:count]

    def draw_integer(self) -> int:
        """Return an integer in [0, 2^53)."""
        return int(self.draw_uniform(1)[0] * 2.0**53)
