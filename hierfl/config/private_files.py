"""Recognizes the files and folders that stay on their machine, for `project_files`."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path

import yaml

from hierfl.file_names import RunFiles

_HEAD_BYTES = 1 << 16
"""How much of a file is searched for a key, or for the keys of a topology."""

_KEY_NAME_PATTERN = re.compile(
    r".*\.(key|p12|pfx|ppk|privacy\.secret)|id_(rsa|dsa|ecdsa|ed25519)|page\.token|.*key\.der",
    re.IGNORECASE,
)
_KEY_TEXT_PATTERN = re.compile(rb"-----BEGIN [A-Z0-9 ]*PRIVATE KEY( BLOCK)?-----")
_LEFTOVER_PATTERN = re.compile(r".*(~|\.(bak|orig|rej|save|sw[op]|pyc))|#.*#|__pycache__")

_LOCAL_FOLDER_MARKS = {"pyvenv.cfg", "conda-meta"}
_NODE_KEY_PAIRS = ({b"edges", b"devices"}, {b"edges", b"app"}, {b"hosts", b"nodes"})
_RUN_MARKS = {RunFiles.METRICS, RunFiles.EVENTS, RunFiles.LOCK, RunFiles.HOSTS}


def is_leftover(name: str) -> bool:
    """Return whether a name is that of an editor's backup or of Python's cache."""
    return _LEFTOVER_PATTERN.fullmatch(name) is not None


def is_private_folder(folder: Path, names: Collection[str]) -> bool:
    """Return whether a folder with `names` is a venv, or has a board's files, a CA or runs."""
    is_board = {"settings.json", "hierfl_micro.py"}.issubset(names) or (
        "src" in names and (folder / "src/hierfl_settings.h").exists()
    )
    if is_board or not _LOCAL_FOLDER_MARKS.isdisjoint(names):
        return True
    if any(name.endswith(".py") for name in names):  # its files are judged one by one
        return False
    if "ca.key" in names or RunFiles.HOSTS_OWNER in names:
        return True
    if folder.parent.name == "runs" and folder.parent.with_name("pyproject.toml").exists():
        return any(folder.rglob(RunFiles.CONFIG))  # an experiment has its runs further down
    return RunFiles.CONFIG in names and (
        not _RUN_MARKS.isdisjoint(names)
        or re.match(rb"format: \d+\nrelease: ", _read_head(folder / RunFiles.CONFIG)) is not None
    )


def is_private_file(file: Path) -> bool:
    """Return whether a file is a private key, a topology, a hosts file or made by `compose`."""
    if _KEY_NAME_PATTERN.fullmatch(file.name):
        return True
    head = _read_head(file)
    if _KEY_TEXT_PATTERN.search(head) or head.startswith(b"# Made by: hierfl compose"):
        return True
    # A topology can have any name, but parsing large files of data would take long.
    may_be_yaml = file.suffix in (".yaml", ".yml") or len(head) < _HEAD_BYTES
    return may_be_yaml and _may_list_nodes(head) and _lists_nodes(file)


def _may_list_nodes(text: bytes) -> bool:
    if b"edges" not in text and b"hosts" not in text:  # much faster than the pattern
        return False
    keys = {*re.findall(rb"""(edges|devices|app|hosts|nodes)["']? *:""", text)}
    return any(keys >= pair for pair in _NODE_KEY_PAIRS)


def _lists_nodes(file: Path) -> bool:
    """Return whether a file has the `edges` of a topology or the `hosts` of a hosts file."""
    try:
        tree = yaml.load(file.read_bytes(), yaml.BaseLoader)
    except (OSError, yaml.YAMLError):  # a topology with a typing error has the same secrets
        return file.suffix in (".yaml", ".yml")
    return isinstance(tree, dict) and any(
        isinstance(entry, dict) and not {"name", "devices", "nodes"}.isdisjoint(entry)
        for key in ("edges", "hosts")
        for entry in tree.get(key, ())
    )


def _read_head(file: Path) -> bytes:
    try:
        with file.open("rb") as stream:
            return stream.read(_HEAD_BYTES)
    except OSError:  # whoever copies the file reports this
        return b""
