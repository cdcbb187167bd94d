"""Key agreement for secure aggregation: derives the mask keys from the devices' key pairs.

A device draws a key pair whenever it starts a round, and votes at most once in each step with that
pair. So a mask covers one ballot only, whatever is repeated, restarted or lost. All derivations
come from the package `cryptography`: X25519 (RFC 7748) and HKDF with SHA-256 (RFC 5869).
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF, HKDFExpand

from hierfl.errors import PayloadError

KEY_BYTES = 32
"""The length of public keys, secrets and keys of masks, in bytes."""

NEIGHBOURS_PER_SIDE = 4
"""The number of devices on each side of the ring with which a device shares masks."""

MaskingPrivateKey = X25519PrivateKey


def generate_private_key() -> X25519PrivateKey:
    """Return a new X25519 private key, which a device uses for one round."""
    return X25519PrivateKey.generate()


def join_with_lengths(*parts: bytes | str) -> bytes:
    """Return an unambiguous concatenation: each part follows its length.

    >>> join_with_lengths("pi", b"") != join_with_lengths("p", b"i")
    True
    """
    encoded = [part.encode() if isinstance(part, str) else part for part in parts]
    return b"".join(len(part).to_bytes(4, "little") + part for part in encoded)


def make_key_statement(run: str, edge: str, round_: int, name: str, key: bytes) -> bytes:
    """Return the bytes that a device signs to certify its public key for one round of a run."""
    return join_with_lengths("hierfl: the key of a device", run, edge, str(round_), name, key)


def derive_pair_secret(
    private_key: X25519PrivateKey, peer_public_key: bytes, context: bytes
) -> bytes:
    """Return the secret that two devices share in a round.

    Args:
        private_key: a device's private key.
        peer_public_key: the other device's public key.
        context: bytes that bind the secret to its use; both devices must pass the same.

    Raises:
        PayloadError: if `peer_public_key` is not a valid X25519 key.
    """
    try:
        shared = private_key.exchange(X25519PublicKey.from_public_bytes(peer_public_key))
    except ValueError as error:
        raise PayloadError("a key that is not an X25519 key") from error
    info = join_with_lengths("hierfl: a secret of two devices", context)
    return HKDF(SHA256(), KEY_BYTES, salt=None, info=info).derive(shared)


def derive_mask_key(secret: bytes, step: int, voters: bytes, model_digest: bytes) -> bytes:
    """Return the key of the mask that two devices share in a step.

    Args:
        secret: the result of `derive_pair_secret`.
        step: the step.
        voters: the devices whose ballots are added, see `positions_to_bitmap`. Masks for different
            sets of voters do not cancel.
        model_digest: identifies the model; see `extend_model_digest`. An edge could tell ballots
            apart in a sum by sending its devices different models, but then their masks do not
            cancel.
    """
    info = join_with_lengths("hierfl: a mask", str(step), voters, model_digest)
    return HKDFExpand(SHA256(), KEY_BYTES, info).derive(secret)


def extend_model_digest(digest: bytes, decision: bytes) -> bytes:
    """Return the SHA-256 that identifies a model after one more voted update is applied to it."""
    return hashlib.sha256(digest + decision).digest()


def positions_to_bitmap(positions: Sequence[int]) -> bytes:
    """Return positions of devices in their cluster as bits; position i is bit i%8 of byte i//8."""
    return sum(1 << position for position in positions).to_bytes(max(positions) // 8 + 1, "little")


def bitmap_to_positions(data: bytes) -> list[int]:
    """Return the sorted device positions in a bitmap from `positions_to_bitmap`."""
    bits = int.from_bytes(data, "little")
    return [position for position in range(bits.bit_length()) if bits >> position & 1]


def find_ring_neighbours(voters: Sequence[int], position: int) -> list[int]:
    """Return the positions of the voters with which the device at `position` shares masks.

    Args:
        voters: the positions of the devices that vote, sorted.
        position: the position of one of the voters.

    >>> find_ring_neighbours([0, 1, 2, 5], 1)
    [0, 2, 5]
    >>> find_ring_neighbours(range(20), 1)
    [0, 2, 3, 4, 5, 17, 18, 19]
    """
    index = voters.index(position)
    count = len(voters)
    reach = min(NEIGHBOURS_PER_SIDE, count // 2)
    near = {voters[(index + offset) % count] for offset in range(-reach, reach + 1)}
    return sorted(near - {position})
