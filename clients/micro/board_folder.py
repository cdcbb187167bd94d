"""Writes the folder that is copied to a board, and runs such a folder on this machine."""

from __future__ import annotations

import hashlib
import json
import os
import runpy
import ssl
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from hierfl.clients.micro.c_folder import read_c_board_name, write_c_library
from hierfl.clients.micro.client_modules import import_client_module, write_client
from hierfl.clients.micro.given_rows import list_csv_files, needs_conversion, write_given_rows
from hierfl.clients.micro.listener import compute_silence_limit_s
from hierfl.config import Config
from hierfl.config.addresses import split_address
from hierfl.config.boards import list_boards
from hierfl.config.validators import make_unknown_node_error
from hierfl.errors import ConfigError, DataError
from hierfl.loader import imported_modules
from hierfl.process.replace_file import replace_file
from hierfl.tls.identity import NodeIdentity
from hierfl.tls.policy import load_identity

DEFAULT_LOG_ROWS = 2000

MAIN_PROGRAM = '''"""Runs when the board starts. `hierfl micro` keeps your changes to this file."""

import sys
import time

sys.path.append(".")
import hierfl_micro

PERIOD_S = 10  # from one reading to the next


def read_sensors():
    """Return a dict with a value for each column, also the target; None: there is no reading."""
    return None


def use_model(model, rows):
    """Act on the latest reading; a model with `window` gets the latest few."""
    values = rows if model.window else rows[-1]
    try:
        print(model.predict(values), "ALARM" if model.alarm and model.is_alarm(values) else "")
    except ValueError as error:  # a reading has failed, or the first window is not full yet
        print(error)


client = hierfl_micro.Client()
rows = []
while rows or not client.is_done:
    row = read_sensors()
    client.record(row)
    if row is not None:
        model = client.model
        rows = (rows + [row])[-(model and model.window or 1) :]
        if model:
            use_model(model, rows)
    if client.pause_s > PERIOD_S:  # no run is due
        client.flush()
        time.sleep(PERIOD_S)  # machine.lightsleep saves more, if the sensors allow it
    else:
        client.serve(PERIOD_S)  # takes part in a run, if there is one
if client.model:
    print("the model is ready: model.predict takes", client.model.columns)
'''

FORMER_MAIN_HASHES = (
    "2371a0e7f41f07372c2c68eca8553281b8bfbfee2aaeca4d8dfa81dbb56b3fbc",
    "dda8e72085b74fc32512b9f49e301aba0322ef4f2703f6664a3ba0905812207f",
)
"""The SHA-256 of each main.py of release 0.3.0, which is replaced unless the user has changed it.

After a refusal, these programs reboot the board or connect again without backing off.
"""


@dataclass(frozen=True)
class BoardOptions:
    """The settings of a board that the topology does not have.

    Attributes:
        wifi: the name and the password of its Wi-Fi; None: the board is on a network already.
        ntp: the host from which a board without a clock takes the time; None: it takes the time at
            which its folder was written.
        token: the secret of `hierfl run`; "": there is none.
        is_local: whether the board is a process on this machine, which reads plain files in place.
        log_rows: the number of recorded rows that the board keeps.
        language: that of its client.
    """

    wifi: tuple[str, str] | None = None
    ntp: str | None = None
    token: str = ""
    is_local: bool = False
    log_rows: int = DEFAULT_LOG_ROWS
    language: Literal["python", "c"] = "python"


def write_board_folder(config: Config, name: str, folder: Path, options: BoardOptions) -> int:
    """Write a board's files; return the number of its data files.

    Raises:
        ConfigError: if there is no such board, it could not find its gateway, its certificate
            cannot be used, or the folder is another board's or cannot be written.
        DataError: see `write_given_rows`.
    """
    boards = list_boards(config.tree)
    if name not in boards:
        if not boards:
            hint = "Name the boards in an edge's key gateway: {address: ..., devices: [...]}."
            raise ConfigError("edges", "no edge has a gateway", hint)
        raise make_unknown_node_error("board", name, boards)
    settings = _make_settings(config, name, options)
    identity = load_identity(config, name) if settings["tls"] else None
    try:
        _check_owner(folder, name)
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if options.is_local and not needs_conversion(config, name):
            settings["data"] = str((config.data_root(name) or Path()).absolute())
        else:
            write_given_rows(config, name, folder / "data")
        if options.language == "c":
            write_c_library(config, folder, settings, identity)
        else:
            _write_python_client(folder, settings, identity)
    except OSError as error:
        raise ConfigError("--out", f"{error.filename or folder}: {error.strerror}") from None
    return len(list_csv_files(folder / "data"))


def _write_python_client(
    folder: Path, settings: dict[str, object], identity: NodeIdentity | None
) -> None:
    write_client(folder)
    text = json.dumps(settings, indent=1, ensure_ascii=False)
    replace_file(folder / "settings.json", text.encode(), mode=0o600)
    if identity is not None:
        _write_certificates(folder, identity)
    _write_main_program(folder / "main.py")


def _write_main_program(file: Path) -> None:
    if file.exists():
        content = file.read_bytes().replace(b"\r\n", b"\n")
        if hashlib.sha256(content).hexdigest() not in FORMER_MAIN_HASHES:
            return
    file.write_text(MAIN_PROGRAM, encoding="utf-8")


def _make_settings(config: Config, name: str, options: BoardOptions) -> dict[str, object]:
    key, _, _, edge = config.tree.find(config.tree.parent_of(name))
    assert edge.gateway is not None
    is_serial = name in edge.gateway.serial and not options.token
    host, port = split_address(edge.gateway.address)
    if is_serial and options.is_local:
        raise ConfigError(
            f"{key}.gateway.serial.{name}",
            "the gateway expects this board at a serial port",
            f"Write its files with `hierfl micro TOPOLOGY --name {name} --out FOLDER`.",
        )
    if not is_serial and (not port or (host in ("0.0.0.0", "::") and not options.is_local)):
        raise ConfigError(
            f"{key}.gateway.address",
            f"{name} cannot find its gateway at {edge.gateway.address}",
            'Give the address of the edge\'s machine and a port, as in "192.0.2.20:4702".',
        )
    return {
        "name": name,
        "federation": config.name,
        "edge": edge.name,
        "host": host,
        "port": port,
        "serial": is_serial,
        "tls": config.security.certs is not None and not is_serial,
        "token": options.token,
        "timeout_s": round(compute_silence_limit_s(config)),
        "data": "data",
        "wifi": options.wifi,
        "ntp": options.ntp,
        "written_at": datetime.now(UTC).timetuple()[:6],
        "repeats": config.repeat is not None and not options.token,
        "log_rows": options.log_rows,
    }


def _check_owner(folder: Path, name: str) -> None:
    """Refuse the folder of another board, whose rows would end up on this one."""
    try:
        owner = json.loads((folder / "settings.json").read_bytes())["name"]
    except FileNotFoundError:
        owner = read_c_board_name(folder) or name
    except (ValueError, KeyError, TypeError):
        owner = "another program"
    if owner != name:
        raise ConfigError("--out", f"{folder} has the files of {owner}", "Give another folder.")


def _write_certificates(folder: Path, identity: NodeIdentity) -> None:
    """Write each file as PEM for CPython, and as DER for MicroPython."""
    from cryptography.hazmat.primitives import serialization

    key = serialization.load_pem_private_key(identity.key, password=None).private_bytes(
        serialization.Encoding.DER, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    files = {"key.pem": identity.key, "key.der": key}
    for stem, pem in (("ca", identity.ca), ("certificate", identity.certificate)):
        files[f"{stem}.pem"] = pem
        files[f"{stem}.der"] = ssl.PEM_cert_to_DER_cert(pem.decode())
    for file, data in files.items():
        replace_file(folder / file, data, mode=0o600)


def run_local_board(config: Config, name: str, state: Path, token: str) -> None:
    """Run a board's client in this process, with its files in the folder STATE/NAME.board.

    Raises:
        ConfigError: see `write_board_folder`.
        DataError: if the gateway refuses the board.
    """
    folder = state / f"{name}.board"
    write_board_folder(config, name, folder, BoardOptions(token=token, is_local=True))
    os.chdir(folder)
    if config.repeat is not None and not token:
        imported_modules.add("main")
        runpy.run_path("main.py")
    client = import_client_module("hierfl_micro")
    try:
        client.train()
    except client.RefusedError as error:
        raise DataError(f"{name} takes no part: {error}") from None
