"""Requires certificates for every address that is not a loopback address."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from hierfl.config import Config, addresses
from hierfl.errors import ConfigError
from hierfl.tls.identity import AUTHORITY, CA, Identity, NotYetValid, common_name, expiring
from hierfl.tls.revocation import DIGITS, FILE, RevocationList

log = logging.getLogger(__name__)

CLOCK_POLL_S = 1.0

FEWEST_DIGITS = 32
"""Hexadecimal digits of a serial number: one of these random 159 bits in 2^31 has fewer."""

T = TypeVar("T")


def refuse_exposure(config: Config) -> None:
    """Refuse a federation that would send plain text to other machines.

    Raises:
        ConfigError: if a parent listens at an address that is not a loopback address, there are no
            certificates, and the configuration does not set `security.insecure`.
    """
    if config.security.certs is not None or config.security.insecure:
        return
    for key, address in config.addresses().items():
        if not is_loopback(address):
            raise ConfigError(
                "security",
                f"other machines can reach {key} ({address}), and there are no certificates: "
                "anyone on the network could join, read the traffic and change the model",
                "Create certificates with `hierfl certs TOPOLOGY --out certs` and set\n"
                "`security: {certs: certs}`. If you trust everyone on the network, set\n"
                "`security: {insecure: true}`.",
            )


def identity(config: Config, name: str) -> Identity | None:
    """Return a node's identity; None if links are plain text.

    Raises:
        ConfigError: if plain text would leave this machine, or the node's certificate cannot be
            used.
    """
    refuse_exposure(config)
    certs = config.security.certs
    return None if certs is None else Identity.read(certs, name)


def wait_until_valid(config: Config, name: str) -> None:
    """Wait while a node's certificate is not valid yet; see `once_valid` and `identity`."""
    once_valid(lambda: identity(config, name))


def once_valid(read: Callable[[], T]) -> T:
    """Return what reads a certificate, as soon as this is valid.

    A Raspberry Pi has no clock of its own: after a start, its time is that of the last shutdown
    until a time server is reached.
    """
    told = False
    while True:
        try:
            return read()
        except NotYetValid as error:
            if not told:
                log.warning("%s: waiting until it is. %s", error.message, error.hint)
            told = True
            time.sleep(CLOCK_POLL_S)


def revocations(config: Config, *, complete: bool = True) -> RevocationList | None:
    """Return the list of revoked certificates; None if links are plain text.

    Args:
        config: the configuration.
        complete: whether it names all nodes; on Flower's engine it has only those that were found.

    Raises:
        LinkError: if there is a list, and it is not clear whom it revokes.
    """
    file, tree, certs = revocation_file(config), config.tree, config.security.certs
    if file is None:
        return None
    listed = RevocationList(
        file,
        required=config.security.revoked is not None,
        nodes=frozenset(tree.roles),
        complete=complete and not tree.least.keys() & tree.clusters.keys(),
        digits=DIGITS if certs is None else _fewest_digits(certs),
    )
    if file.exists():
        listed.read()
    return listed


def _fewest_digits(certs: Path) -> int:
    """Return the least number of digits of the serial numbers in a federation's certificates."""
    from cryptography.x509 import load_pem_x509_certificate

    try:
        ca = load_pem_x509_certificate((certs / f"{CA}.crt").read_bytes())
    except (OSError, ValueError):  # reported with the node's own certificate
        return DIGITS
    return FEWEST_DIGITS if common_name(ca) == AUTHORITY else DIGITS


def revocation_file(config: Config) -> Path | None:
    """Return the file of the revoked certificates, which may not exist; None without TLS."""
    certs = config.security.certs
    return config.security.revoked if certs is None else revocation_file_of(config, certs)


def revocation_file_of(config: Config, certs: Path) -> Path:
    """Return the file of the revoked certificates of those in a folder.

    In its place there can be a folder that holds it: containers see what happens in a folder.
    """
    place = config.security.revoked or certs / FILE
    return place / FILE if place.is_dir() else place


def warn_of_expiry(mine: Identity | None) -> None:
    """Log a warning if a node's certificate expires soon."""
    if mine is None:
        return
    from cryptography.x509 import load_pem_x509_certificate  # not needed for plain text

    if line := expiring(load_pem_x509_certificate(mine.certificate)):
        log.warning("the certificate of %s %s: renew it with `hierfl certs`", mine.name, line)


def is_loopback(address: str) -> bool:
    """Return whether only this machine can reach an address."""
    host, _ = addresses.split(address)
    return addresses.is_loopback(host)
