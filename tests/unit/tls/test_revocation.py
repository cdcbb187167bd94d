"""A line of the list must not be overlooked, whoever has written it."""

from __future__ import annotations

from pathlib import Path

import pytest

from hierfl.config import Config, load_config
from hierfl.deploy.doctor import tls
from hierfl.errors import ConfigError, LinkError
from hierfl.tls.authority import make_certificates
from hierfl.tls.policy import load_revocation_list
from hierfl.tls.revocation import RevocationList, append_revocation

SERIAL = 0x4F1A2B3C4D5E6F708192A3B4C5D6E7F809182736
DIGITS = f"{SERIAL:X}"
PAIRS = [DIGITS[i : i + 2] for i in range(0, len(DIGITS), 2)]
NODES = frozenset({"cloud", "garden", "kitchen", "pi-1", "pi-2", "pi-3"})


def listed(tmp_path: Path, text: str | bytes, *, complete: bool = True) -> RevocationList:
    """Return a list in a federation with its own CA."""
    file = tmp_path / "revoked"
    file.write_bytes(text.encode() if isinstance(text, str) else text)
    return RevocationList(file, True, NODES, complete, min_digits=32)


@pytest.mark.parametrize(
    "text",
    [
        "pi-1",
        "PI-1",
        "pi-2, pi-1",
        "pi-2;pi-1",
        "[pi-2, pi-1]",
        '- "pi-2", "pi-1"',
        "- pi-1",
        "* pi-1",
        '"pi-1"',
        "`pi-1`",
        "pi-1 lost phone",
        "pi-1 2026-12-01",
        "pi-1,",
        "pi-1 (Anna's phone)",
        "pi-1 b8:27:eb:12:34:56",
        "pi\u20111",
        "pi-2 and pi-1",
        "pi-2 & pi-1",
        "1. pi-1",
        "pi-1, stolen in May",
        "subject=CN = pi-1",
        "lost: pi-1",
        "-pi-1",
        "2026-05-01 pi-1",
        "pi-1 replaced by pi-4",
        f"pi-1 {DIGITS}",
        f"pi-2, {DIGITS}",
        f"{DIGITS}, stolen",
        "pi-2, pi-1; both were stolen",
        "pi-1\u00a0lost",
        "\ufeffpi-1\r\n",
        "pi-2\r\npi-1",
        "pi-1 verloren in M\u00fcnchen".encode("latin-1"),
        "pi-1\r\n".encode("utf-16"),
        DIGITS,
        DIGITS.lower(),
        f"serial={DIGITS}",
        f"SerialNumber : {DIGITS}",
        hex(SERIAL),
        f"Serial Number:\n    {':'.join(PAIRS).lower()}\n",
        f"Serial Number: {':'.join(PAIRS)}",
        f"\u200e{' '.join(PAIRS).lower()}",
        str(SERIAL),
        f"{DIGITS}  # pi-1",
    ],
)
def test_listed_certificates_are_revoked(tmp_path: Path, text: str | bytes) -> None:
    for complete in (True, False):
        revoked = listed(tmp_path, text, complete=complete)
        assert revoked.is_revoked("pi-1", SERIAL)
        assert not revoked.is_revoked("pi-3", SERIAL + 1)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("pi-l", r"pi-l \(did you mean .*pi-1.*\?\) is neither a node"),
        ("pi-2, pi-l", "pi-l"),
        ("\n# lost\npi_1 lost", r"line 3: pi_1 \(did you mean pi-1\?\)"),
        ("pi-2 and pi-l", "pi-l"),
        ("lost: kitchn, pi-1", "did you mean kitchen"),
        (f"{DIGITS} {SERIAL + 1:X}", "revoked, or part of a comment"),
        ("my phone", "my is neither"),
        ("b8:27:eb:12:34:56", "nor a serial number of its certificates"),
        ("10000000abcdef12", "nor a serial number of its certificates"),
        ("pi-2 replaced by pi-1", r"is pi-1 revoked, or part of a comment\?"),
        ("garden/pi-1", r"is pi-1 revoked, or part of a comment\?"),
        (b"pi-1\0\0\0", "not UTF-8 text"),
    ],
)
def test_a_line_that_is_not_clear_admits_nobody(
    tmp_path: Path, text: str | bytes, said: str
) -> None:
    with pytest.raises(LinkError, match=said):
        listed(tmp_path, text).is_revoked("pi-3", None)


def test_serial_numbers_of_other_authorities_may_be_short(tmp_path: Path) -> None:
    for text in ("serial=0ABC12\n", "0a:bc:12\r\n", "0ABC12 lost", "pi-2, 0ABC12"):
        revoked = listed(tmp_path, text)
        assert RevocationList(revoked.file, True).is_revoked("pi-1", 0xABC12)


def test_parents_and_doctor_check_the_list(tmp_path: Path) -> None:
    def config(*sets: str) -> Config:
        return load_config(None, [f"security.certs={tmp_path}", *sets])

    make_certificates(config(), tmp_path)
    assert tls.check_revocation_list(config()) is None
    (tmp_path / "revoked").write_text("east-1, West-2\n")
    found = tls.check_revocation_list(config())
    assert found is not None and found.text.endswith("excludes east-1, west-2")
    (tmp_path / "revoked").write_text("kitchen\n")
    with pytest.raises(LinkError, match="line 1: kitchen is neither"):
        load_revocation_list(config())
    found = tls.check_revocation_list(config())
    assert found is not None and found.severity == "failure"
    for unknown in (
        load_revocation_list(config("edges.east.least=2")),  # new devices may join
        load_revocation_list(config(), complete=False),
    ):
        assert unknown is not None and unknown.is_revoked("kitchen", None)


@pytest.mark.parametrize("ending", ["", "\r\n"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_an_appended_serial_is_revoked_in_any_encoding(tmp_path, encoding, mark, ending) -> None:
    revoked = listed(tmp_path, f"{mark}pi-2{ending}".encode(encoding), complete=False)
    append_revocation(revoked.file, SERIAL, "pi-1")
    assert revoked.is_revoked("pi-1", SERIAL) and revoked.is_revoked("pi-2", SERIAL + 1)
    assert not revoked.is_revoked("pi-1", SERIAL + 1)


def test_nothing_is_appended_to_a_list_of_mixed_encodings(tmp_path) -> None:
    mixed = "pi-2".encode("utf-16") + b"\nAB"
    revoked = listed(tmp_path, mixed, complete=False)
    with pytest.raises(ConfigError, match="another encoding"):
        append_revocation(revoked.file, SERIAL, "pi-1")
    assert revoked.file.read_bytes() == mixed
