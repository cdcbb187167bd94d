"""Creates the certificates of a topology in a folder. Existing files are kept."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

from hierfl.config import CLOUD, Config
from hierfl.config.addresses import split_address
from hierfl.config.types import NAME_PATTERN
from hierfl.errors import ConfigError
from hierfl.process.gitignore import write_gitignore
from hierfl.process.replace_file import replace_file
from hierfl.tls.identity import CA_FILE_STEM, is_issued_by
from hierfl.tls.policy import find_revocation_file_in
from hierfl.tls.revocation import append_revocation
from hierfl.tls.x509 import (
    CHILD_ROLE,
    PARENT_ROLE,
    CertificateSubject,
    issue_ca_certificate,
    issue_node_certificate,
)

NODE_VALIDITY_DAYS = 365
"""Days for which a node's certificate is valid by default."""

CA_VALIDITY_DAYS = 3650
"""Days for which a CA's certificate is valid."""

_ADDRESS_PATTERN = re.compile(r"[0-9]*\.[0-9.]*")


@dataclass(frozen=True)
class CertificateInfo:
    """The name and expiry of one certificate that `make_certificates` created or found.

    Attributes:
        name: the node's name, or "ca".
        valid_until: when the certificate expires.
        is_new: whether the certificate has just been created.
    """

    name: str
    valid_until: datetime
    is_new: bool


def make_certificates(
    config: Config,
    folder: Path,
    *,
    days: int = NODE_VALIDITY_DAYS,
    renew: bool = False,
    rekey: Collection[str] = (),
    add: Collection[str] = (),
    now: datetime | None = None,
) -> list[CertificateInfo]:
    """Create the CA and the nodes' certificates, unless they exist.

    Files: ca.crt, ca.key, and NAME.crt and NAME.key for each node. For edges and devices the key is
    also written in OpenSSH's format, which Flower's SuperNodes require: NAME.ssh and NAME.pub.
    Private keys are readable only by their owner, and a .gitignore names them. A renewed
    certificate is for the same key as the old one; the key file need not be in the folder.

    Args:
        config: the configuration, for names and addresses.
        folder: the folder of the files.
        days: days for which the nodes' certificates are valid from now on.
        renew: whether existing certificates of nodes are replaced; the CA never is.
        rekey: nodes that get a new key and certificate. The serial numbers of their old
            certificates are added to `security.revoked`, by default `revoked` in the folder.
        add: devices that are not in the topology, each as EDGE/NAME with the edge that it may join.
        now: the time of creation; None: this machine's.

    Returns:
        The CA, then the nodes in the topology's order.

    Raises:
        ConfigError: if a name cannot be used in a certificate, a file cannot be read or written, or
            the CA expires before the new certificates.
    """
    added = [_parse_added_device(config, option) for option in dict.fromkeys(add)]
    nodes = [*_list_subjects(config), *filter(None, added)]
    _check_distinct_names(nodes)
    for name in rekey:
        if name not in {node.name for node in nodes}:
            raise ConfigError("--rekey", f"the topology has no node {name}")
    start = (now or datetime.now(UTC)).replace(microsecond=0)
    end = start + timedelta(days=days)
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_gitignore(folder, ["*.key", "*.ssh"])
        issuer = _CertificateIssuer(folder, config.name, start, end)
        for name in rekey:
            issuer.revoke_certificate(name, find_revocation_file_in(config, folder))
        return [issuer.authority, *(issuer.ensure_certificate(node, renew) for node in nodes)]
    except OSError as error:
        raise ConfigError("--out", f"{error.filename or folder}: {error.strerror}") from None


def check_certificate_names(config: Config) -> None:
    """Raise ConfigError if `make_certificates` would refuse the name of a topology's node."""
    _check_distinct_names([*_list_subjects(config)])


def describe_certificates(infos: list[CertificateInfo], folder: Path, revoked: Path) -> list[str]:
    """Return the output of `hierfl certs`: each certificate's state, and which files to copy."""
    now = datetime.now(UTC)
    width = max(len(info.name) for info in infos)
    lines = []
    for info in infos:
        action = "created" if info.is_new else "kept"
        validity = "valid until" if info.valid_until > now else "expired on"
        lines.append(f"{info.name:{width}}  {action}, {validity} {info.valid_until:%Y-%m-%d}")
    if any(info.valid_until <= now for info in infos[1:]):
        lines.append("To replace expired certificates, add --renew. Keys are kept, so only the")
        lines.append("NAME.crt files must be copied again.")
    if revoked.exists():
        place = "security.certs" if revoked.is_relative_to(folder) else "security.revoked"
        lines.append(f"{revoked} lists revoked certificates. Copy it to")
        lines.append(f"{place} of all parents. They read it at each new connection.")
    lines += [
        f"Each node needs ca.crt, NAME.crt and NAME.key of {folder} in its folder security.certs.",
        "On Flower's engine it also needs NAME.ssh, and its parent needs NAME.pub.",
        "Keys are secret: copy them over ssh. Keep ca.key on this machine: it can sign a",
        "certificate for any node.",
    ]
    return lines


class _CertificateIssuer:
    """Creates the keys and certificates that are missing in a folder.

    Attributes:
        authority: the CA, created if there was none.
    """

    def __init__(self, folder: Path, federation: str, start: datetime, end: datetime) -> None:
        self._folder = folder
        self._start = start
        self._end = end
        self._ca_file = folder / f"{CA_FILE_STEM}.crt"
        new = not self._ca_file.exists()
        if new:
            life = timedelta(days=CA_VALIDITY_DAYS)
            key = _load_or_create_key(self._ca_file.with_suffix(".key"))
            _write_certificate(
                self._ca_file, issue_ca_certificate(federation, key, start, start + life)
            )
        self._ca = _read_certificate(self._ca_file)
        self.authority = CertificateInfo(CA_FILE_STEM, self._ca.not_valid_after_utc, new)

    def ensure_certificate(self, node: CertificateSubject, renew: bool) -> CertificateInfo:
        """Create a node's certificate if there is none or if `renew` is set."""
        file = self._folder / f"{node.name}.crt"
        if file.exists() and not renew:
            old = _read_certificate(file)
            if not is_issued_by(old, self._ca):
                hint = "Use --renew to replace it, or an empty --out."
                raise ConfigError(
                    "--out", f"{file} was not issued by the CA in {self._ca_file}", hint
                )
            return CertificateInfo(node.name, old.not_valid_after_utc, is_new=False)
        if self._end > self._ca.not_valid_after_utc:
            raise ConfigError(
                "--days",
                f"the certificate of {node.name} would be valid longer than {self._ca_file}, which "
                f"expires on {self._ca.not_valid_after_utc:%Y-%m-%d}",
                "Give fewer --days, or create a new CA in an empty --out.",
            )
        ca_key = self._load_ca_key()
        key_file = file.with_suffix(".key")
        # The private key may have been moved to its node; renewal needs only the public key.
        is_key_elsewhere = file.exists() and not key_file.exists()
        public = (
            _read_certificate(file).public_key()
            if is_key_elsewhere
            else _load_or_create_key(key_file).public_key()
        )
        if (
            CHILD_ROLE in node.roles
            and not is_key_elsewhere
            and not key_file.with_suffix(".ssh").exists()
        ):
            _write_ssh_keys(key_file)
        certificate = issue_node_certificate(self._ca, ca_key, node, public, self._start, self._end)
        _write_certificate(file, certificate)
        return CertificateInfo(node.name, certificate.not_valid_after_utc, is_new=True)

    def revoke_certificate(self, name: str, revoked: Path) -> None:
        """Add a node's certificate to the revocation list, and delete the certificate and keys."""
        self._load_ca_key()  # raises an error if a new certificate could not be signed
        file = self._folder / f"{name}.crt"
        if file.exists():
            append_revocation(revoked, _read_certificate(file).serial_number, name)
        for suffix in (".crt", ".key", ".ssh", ".pub"):
            file.with_suffix(suffix).unlink(missing_ok=True)

    def _load_ca_key(self) -> ec.EllipticCurvePrivateKey:
        file = self._ca_file.with_suffix(".key")
        if not file.exists():
            hint = "Run this where the CA was created."
            raise ConfigError("--out", f"{file} is missing; it is needed to sign", hint)
        key = _load_or_create_key(file)
        if key.public_key() != self._ca.public_key():
            raise ConfigError("--out", f"{file} does not belong to {self._ca_file}")
        return key


def _list_subjects(config: Config) -> Iterator[CertificateSubject]:
    yield CertificateSubject(CLOUD, split_address(config.cloud.address)[0], (PARENT_ROLE,))
    for *_, edge in config.tree.inner:
        if edge.is_device:
            yield CertificateSubject(edge.name)
        else:
            yield CertificateSubject(
                edge.name, split_address(edge.address)[0], (PARENT_ROLE, CHILD_ROLE)
            )
        yield from map(CertificateSubject, edge.devices)


def _parse_added_device(config: Config, text: str) -> CertificateSubject | None:
    """Return the subject for an option `--add`; None if the topology has that device already."""
    edge, _, name = text.partition("/")
    if not re.fullmatch(NAME_PATTERN, name):
        raise ConfigError("--add", f"expected EDGE/NAME, got {text!r}", "For example garden/pi-7.")
    if name in config.tree.clusters.get(edge, ()):
        return None
    if name in config.tree.roles:
        place = "" if name == CLOUD else f", below {config.tree.parent_of(name)}"
        raise ConfigError(
            "--add",
            f"the topology already has a node {name}{place}",
            "Give the new device another name. Nodes of the topology need no --add.",
        )
    if edge not in config.tree.clusters or edge not in config.tree.least:
        raise ConfigError(
            "--add",
            f"new devices cannot join {edge!r}",
            "Name an edge with `devices: any` or `least` in the topology. Or add the device to "
            "the topology, and run this command without --add.",
        )
    return CertificateSubject(name, parent=edge)


def _check_distinct_names(nodes: list[CertificateSubject]) -> None:
    """Refuse names that TLS does not distinguish from another name or an address.

    TLS ignores case and a trailing dot. The name of the CA's files is refused too.
    """
    seen = {CA_FILE_STEM: CA_FILE_STEM}
    for name in (node.name for node in nodes):
        plain = name.lower().rstrip(".")
        other = "an address" if _ADDRESS_PATTERN.fullmatch(name) else seen.get(plain)
        if other == name and name != CA_FILE_STEM:
            raise ConfigError("--add", f"{name} is added to two edges", "Give one of them.")
        if other is not None:
            problem = f"in certificates, the name {name!r} cannot be distinguished from {other!r}"
            raise ConfigError("edges", problem, "Give the node another name.")
        seen[plain] = name


# -- files ----------------------------------------------------------------------------------------


def _load_or_create_key(file: Path) -> ec.EllipticCurvePrivateKey:
    """Return the key in a file; create the file if it does not exist."""
    if not file.exists():
        new = ec.generate_private_key(ec.SECP256R1())
        _write_atomically(
            file, new.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), 0o600
        )
    try:
        key = load_pem_private_key(file.read_bytes(), password=None)
    except (ValueError, TypeError) as error:
        raise ConfigError("--out", f"{file} has no private key: {error}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError("--out", f"{file} has no elliptic-curve key")
    return key


def _write_ssh_keys(file: Path) -> None:
    """Write a private key and its public key in OpenSSH's format, next to the key file."""
    key = _load_or_create_key(file)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())
    public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH)
    _write_atomically(file.with_suffix(".ssh"), private, 0o600)
    _write_atomically(file.with_suffix(".pub"), public + b"\n", 0o644)


def _read_certificate(file: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(file.read_bytes())
    except ValueError as error:
        raise ConfigError("--out", f"{file} has no certificate: {error}") from None


def _write_certificate(file: Path, certificate: x509.Certificate) -> None:
    _write_atomically(file, certificate.public_bytes(Encoding.PEM), 0o644)


def _write_atomically(file: Path, data: bytes, mode: int) -> None:
    """Write a file atomically. It has its final mode from the start, since it may be a key."""
    draft = file.with_name(f".{file.name}.{os.getpid()}")
    replace_file(file, data, temporary=draft, mode=mode)
