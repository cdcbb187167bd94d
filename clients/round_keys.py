"""A device's key pair for one round of secure aggregation, and the mask keys derived from it."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence

from google.protobuf.message import DecodeError

from hierfl.config import Config
from hierfl.errors import PayloadError
from hierfl.link import link_pb2 as pb
from hierfl.secure import list_masking_devices
from hierfl.secure.keys import (
    bitmap_to_positions,
    derive_mask_key,
    derive_pair_secret,
    find_ring_neighbours,
    generate_private_key,
    join_with_lengths,
    make_key_statement,
)
from hierfl.tls.signing import NodeSigner


class MaskingKeys:
    """A device's key pair for one round of secure aggregation, and its peers' public keys.

    The edge forwards the public keys. With certificates the keys are signed, so that the edge
    cannot substitute its own keys and read the ballots.

    Args:
        name: the device's name.
        edge: the edge's name.
        cluster: the names of the devices that may vote at the edge.
        run: the run's identifier.
        round_: the round for which the keys are drawn.
        signer: signs the public key, and verifies the peers' keys; None: no key is signed.
        get_own_edge: returns the edge for which a device's certificate is issued; None: `edge`.

    Attributes:
        edge: the edge's name.
        cluster: the names of the devices that may vote at the edge.
        round: the round.
        signed_key: the device's public key.
        position: the device's position in the cluster.
    """

    def __init__(
        self,
        name: str,
        edge: str,
        cluster: Sequence[str],
        run: str,
        round_: int,
        signer: NodeSigner | None,
        get_own_edge: Callable[[str], str] | None = None,
    ) -> None:
        self.round = round_
        self.position = cluster.index(name)
        self.edge = edge
        self.cluster = cluster
        self._run = run
        self._get_own_edge = get_own_edge or (lambda device: edge)
        self._signer = signer
        self._private_key = generate_private_key()
        self.signed_key = pb.SignedKey(key=self._private_key.public_key().public_bytes_raw())
        if signer is not None:
            self.signed_key.signature = signer.sign(
                self._make_key_statement(name, self.signed_key.key)
            )
            self.signed_key.certificate = signer.certificate
        self._peer_keys: dict[int, pb.SignedKey] = {}
        self._secrets: dict[int, bytes] = {}

    @classmethod
    def from_config(
        cls, config: Config, name: str, edge: str, run: str, round_: int, signer: NodeSigner | None
    ) -> MaskingKeys:
        """Return new keys for a device at an edge, which may be another than its own."""
        cluster = list_masking_devices(config, edge)
        return cls(name, edge, cluster, run, round_, signer, config.tree.parent_of)

    def encode_signed_key(self) -> str:
        """Return the device's public key as text, for a Flower message."""
        return b64encode(self.signed_key.SerializeToString()).decode()

    def set_encoded_peer_keys(self, voters: bytes, keys: Sequence[str]) -> None:
        """Store the voters' public keys, given as texts from `encode_signed_key`.

        See `set_peer_keys` for the order of the keys and for the errors.
        """
        try:
            parsed = [pb.SignedKey.FromString(b64decode(key)) for key in keys]
        except (ValueError, DecodeError):
            raise PayloadError("a key that is malformed") from None
        self.set_peer_keys(voters, parsed)

    def set_peer_keys(self, voters: bytes, keys: Sequence[pb.SignedKey]) -> None:
        """Store the voters' public keys, as the edge has sent them.

        Args:
            voters: a bitmap of the voters' positions in the cluster.
            keys: the keys in the order of the positions.

        Raises:
            PayloadError: if the number of keys differs from the number of voters.
        """
        positions = bitmap_to_positions(voters)
        if len(keys) != len(positions):
            raise PayloadError(f"{len(keys)} keys of {len(positions)} devices")
        self._peer_keys = dict(zip(positions, keys, strict=True))
        self._secrets.clear()

    def has_keys_for(self, voters: bytes) -> bool:
        """Return whether all voters' keys are known, including this device's current key."""
        others = self._peer_keys
        return (
            others.keys() >= {*bitmap_to_positions(voters)}
            and others.get(self.position) == self.signed_key
        )

    def derive_mask_keys(
        self, voters: bytes, step: int, model_digest: bytes
    ) -> tuple[list[bytes], list[bytes]]:
        """Return two lists of keys: for the masks that the device adds, and that it subtracts.

        Args:
            voters: a bitmap of the voters' positions in the cluster.
            step: see `derive_mask_key`.
            model_digest: see `derive_mask_key`.

        Raises:
            PayloadError: if a key that the edge has sent does not belong to its device.
        """
        keys: tuple[list[bytes], list[bytes]] = ([], [])
        for other in find_ring_neighbours(bitmap_to_positions(voters), self.position):
            if other not in self._secrets:
                self._secrets[other] = self._derive_pair_secret(other)
            # Of each pair, the lower position adds the mask and the higher subtracts it.
            keys[other < self.position].append(
                derive_mask_key(self._secrets[other], step, voters, model_digest)
            )
        return keys

    def _derive_pair_secret(self, other: int) -> bytes:
        name = self.cluster[other]
        peer_key = self._peer_keys[other]
        if self._signer is not None:
            signed = self._make_key_statement(name, peer_key.key)
            self._signer.verify_sibling(
                name, self._get_own_edge(name), peer_key.certificate, peer_key.signature, signed
            )
        context = self._make_key_statement(
            "", join_with_lengths(*sorted([self.signed_key.key, peer_key.key]))
        )
        return derive_pair_secret(self._private_key, peer_key.key, context)

    def _make_key_statement(self, name: str, key: bytes) -> bytes:
        return make_key_statement(self._run, self.edge, self.round, name, key)
