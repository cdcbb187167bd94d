"""Recognizes keys, topologies, backups and runs, for `file_rules`."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

import yaml

from hierfl.config.nodes import Edge
from hierfl.config.schema import Config
from hierfl.file_names import RunFiles
from hierfl.redaction import hide_value_secrets
from hierfl.shipping.file_routes import FileReason

_HEAD_BYTES = 1 << 16
"""How much of a file is searched for a key, or for the keys of a topology."""

_KEY_NAME_PATTERN = re.compile(
    r".*\.(key|p12|pfx|ppk|privacy\.secret)|id_(rsa|dsa|ecdsa|ed25519)|page\.token|.*key\.der",
    re.IGNORECASE,
)
_PEM_KEY_PATTERN = re.compile(
    rb"""-----BEGIN [A-Z0-9 ]*PRIVATE KEY( BLOCK)?-----(\s|\\+[rn]|["',])*[A-Za-z0-9+/]"""
)
# PKCS #1, #8 and #12 and SEC 1 are a sequence that fills the file, and begins with a version.
_DER_KEY_PATTERN = re.compile(
    rb"\x30(?:\x82(..)|\x81(.)|(.))(?=\x02\x01[\0\1\3][\x02\x04\x30])", re.DOTALL
)
_BACKUP_SUFFIXES = ("bak", "orig", "rej", "save", "swo", "swp")
_CERTIFICATE_NAME_PATTERN = re.compile(r"\..*|.*\.(key|crt|csr|pem|srl)|revoked")

_ENVIRONMENT_MARKS = {"pyvenv.cfg", "conda-meta"}
_NODE_KEY_PAIRS = ({b"edges", b"devices"}, {b"edges", b"app"}, {b"hosts", b"nodes"})
_RUN_MARKS = {RunFiles.METRICS, RunFiles.EVENTS, RunFiles.LOCK, RunFiles.HOSTS}


def read_head(file: Path) -> bytes:
    """Return the part of a file by which it is judged; b"" if it cannot be read."""
    try:
        with file.open("rb") as stream:
            return stream.read(_HEAD_BYTES)
    except OSError:  # whoever copies the file reports this
        return b""


def has_private_key(head: bytes) -> bool:
    """Return whether a file's beginning has a private key as PEM, as DER, or of PuTTY."""
    if match := _DER_KEY_PATTERN.match(head):
        return int.from_bytes(b"".join(match.groups(b""))) == len(head) - match.end()
    return head.startswith(b"PuTTY-User-Key-File-") or bool(_PEM_KEY_PATTERN.search(head))


def resembles_key(name: str, head: bytes) -> bool:
    r"""Return whether a file has the name of a key, and is no text with several lines of words.

    >>> resembles_key("api.key", b"9f86d081"), resembles_key("answers.key", b"0 dry\n1 wet")
    (True, False)
    """
    if not _KEY_NAME_PATTERN.fullmatch(name):
        return False
    text = head.decode(errors="replace")
    return "\n" not in text.strip() or bool(re.search(r"[\w+/=-]{20}|[\0-\x08\ufffd].", text))


def is_backup(name: str, neighbours: Collection[str]) -> bool:
    """Return whether a file is named like an editor's backup, or like a copy beside its original.

    >>> is_backup("nets.py.save", ["nets.py"]), is_backup("scaler.save", ["scaler.py"])
    (True, False)
    """
    original, _, suffix = name.rpartition(".")
    is_copy = suffix in _BACKUP_SUFFIXES and original in neighbours
    return is_copy or name.endswith("~") or name[0] == name[-1] == "#"


def recognize_folder(folder: Path, names: Collection[str], is_certs: bool) -> FileReason | None:
    """Return why a whole folder stays behind; None if its files are judged one by one.

    `names` are the names in the folder, and `is_certs` says whether it is `security.certs`.
    """
    if {"settings.json", "hierfl_micro.py"}.issubset(names) or (
        "src" in names and (folder / "src/hierfl_settings.h").exists()
    ):
        return FileReason.BOARD
    if not _ENVIRONMENT_MARKS.isdisjoint(names):
        return FileReason.ENVIRONMENT
    if any(name.endswith(".py") for name in names):  # its files are judged one by one
        return None
    if (is_certs and not any(folder.rglob("*.py"))) or (
        "ca.key" in names and all(map(_CERTIFICATE_NAME_PATTERN.fullmatch, names))
    ):
        return FileReason.CERTIFICATES
    return FileReason.RUN if _has_runs(folder, names) else None


def _has_runs(folder: Path, names: Collection[str]) -> bool:
    if RunFiles.HOSTS_OWNER in names:
        return True
    if folder.parent.name == "runs" and folder.parent.with_name("pyproject.toml").exists():
        return any(folder.rglob(RunFiles.CONFIG))  # an experiment has its runs further down
    if RunFiles.CONFIG not in names:
        return False
    head = read_head(file := folder / RunFiles.CONFIG)
    if re.match(rb"format: \d+\r?\nrelease: ", head):
        return True
    # Other trainers write a config.yaml and metrics, too. Ours is unreadable if it has secrets.
    return not _RUN_MARKS.isdisjoint(names) and (not head or resembles_topology(file, head))


def resembles_topology(file: Path, head: bytes) -> bool:
    """Return whether a file is like a topology, a hosts file or the output of `hierfl compose`."""
    if head.startswith(b"# Made by: hierfl compose"):
        return True
    # A topology can have any name, but parsing large files of data would take long.
    is_yaml = file.suffix in (".yaml", ".yml")
    if not ((is_yaml or len(head) < _HEAD_BYTES) and _may_list_nodes(head)):
        return False
    tree = _parse_mapping(file)
    if tree is None:  # a topology with a typing error has the same secrets
        return is_yaml
    return bool(_list_edge_names(tree)) or any(
        isinstance(host, dict) and "nodes" in host for host in tree.get("hosts", ())
    )


def has_edge_or_secret(topology: Path, edges: Collection[str]) -> bool:
    """Return whether a file like a topology has one of these edges, or any secret."""
    tree = _parse_mapping(topology) or {}
    return (
        any(name in edges for name in _list_edge_names(tree))
        or hide_value_secrets("", tree) != tree
    )


def _may_list_nodes(text: bytes) -> bool:
    if b"edges" not in text and b"hosts" not in text:  # much faster than the pattern
        return False
    keys = {*re.findall(rb"""(edges|devices|app|hosts|nodes)["']? *:""", text)}
    return any(keys >= pair for pair in _NODE_KEY_PAIRS)


def _parse_mapping(file: Path) -> dict[str, Any] | None:
    try:
        tree = yaml.load(file.read_bytes(), yaml.BaseLoader)
    except (OSError, yaml.YAMLError):
        return None
    return tree if isinstance(tree, dict) else {}


def _list_edge_names(tree: dict[str, Any]) -> list[str]:
    edges = tree.get("edges", ()) if _has_mostly(tree, Config.model_fields) else ()
    return [str(edge.get("name")) for edge in edges if _has_mostly(edge, Edge.model_fields)]


def _has_mostly(tree: object, keys: Collection[str]) -> bool:
    """Return whether most keys of a mapping are known: a graph has other keys, a typo few."""
    return isinstance(tree, dict) and 2 * len(tree.keys() & keys) > len(tree)
