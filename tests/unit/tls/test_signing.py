"""Signatures of children that reach each other only through their parent."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.errors import PayloadError
from hierfl.tls.authority import make_certificates
from hierfl.tls.identity import NodeIdentity
from hierfl.tls.signing import NodeSigner


def signer(folder: Path, name: str, now: datetime | None = None) -> NodeSigner:
    return NodeSigner(NodeIdentity.from_folder(folder, name, now))


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    make_certificates(load_config(None, ["edges.0.least=2"]), tmp_path, add=["east/pi-7"])
    return tmp_path


def test_a_signature_is_of_one_child_and_one_statement(certs: Path) -> None:
    sender, receiver = signer(certs, "east-0"), signer(certs, "east-1")
    signature = sender.sign(b"statement")
    receiver.verify_sibling("east-0", "east", sender.certificate, signature, b"statement")
    for name, certificate, signed, statement in (
        ("east-0", sender.certificate, signature, b"another"),
        ("east-0", receiver.certificate, signature, b"statement"),
        ("east-2", sender.certificate, signature, b"statement"),
        ("east-0", b"", b"", b"statement"),
        ("east-0", signer(certs, "east").certificate, signature, b"statement"),
    ):
        with pytest.raises(PayloadError, match="a key of east-"):
            receiver.verify_sibling(name, "east", certificate, signed, statement)


def test_a_child_that_has_taken_a_free_name_signs_for_its_own_parent(certs: Path) -> None:
    joined, other = signer(certs, "pi-7"), signer(certs, "east-1")
    signature = joined.sign(b"statement")
    other.verify_sibling("east-2", "east", joined.certificate, signature, b"statement")
    with pytest.raises(PayloadError, match="'pi-7' has signed"):
        other.verify_sibling("west-2", "west", joined.certificate, signature, b"statement")


def test_another_ca_and_an_expired_certificate_are_refused(certs: Path, tmp_path: Path) -> None:
    then = datetime.now(UTC) - timedelta(days=400)
    for folder, now in ((tmp_path / "other", None), (tmp_path / "old", then)):
        make_certificates(load_config(None, []), folder, now=now)
        sender = signer(folder, "east-0", now)
        receiver = signer(certs, "east-1") if now is None else signer(folder, "east-1", now)
        with pytest.raises(PayloadError, match="a key of east-0"):
            receiver.verify_sibling(
                "east-0", "east", sender.certificate, sender.sign(b"statement"), b"statement"
            )
