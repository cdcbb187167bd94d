"""Writes the folder that is copied to a board, and runs such a folder on this machine."""

from __future__ import annotations

import json
import os
import runpy
import ssl
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from hierfl.clients.micro.c_folder import (
    ROWS_HEADER,
    SETTINGS_HEADER,
    SketchContent,
    read_c_board_name,
    write_c_library,
)
from hierfl.clients.micro.client_modules import import_client_module, write_client
from hierfl.clients.micro.given_rows import needs_conversion, write_given_rows
from hierfl.clients.micro.listener import compute_silence_limit_s
from hierfl.config import Config
from hierfl.config.addresses import split_address
from hierfl.config.boards import list_boards
from hierfl.config.validators import make_unknown_node_error
from hierfl.errors import ConfigError, DataError
from hierfl.file_names import NodeFiles
from hierfl.loader import imported_modules
from hierfl.migrate.board_folders import is_replaceable_main_program
from hierfl.process.gitignore import write_gitignore
from hierfl.process.replace_file import replace_file
from hierfl.tls.identity import NodeIdentity
from hierfl.tls.policy import load_identity

DEFAULT_LOG_ROWS = 2000

DEFAULT_PERIOD_S = 10
"""Only for a model without windows, whose answers do not depend on the rate of its rows."""

MAIN_PROGRAM = '''"""Runs when the board starts. `hierfl micro` keeps your changes to this file."""

import sys
import time

sys.path.append(".")
import hierfl_micro


def read_sensors():
    """Return a dict with a value for each column, also the target; None: there is no reading."""
    return None


def use_model(model, rows):
    """Act on the latest reading; a model with `window` gets the latest few."""
    values = rows if model.window else rows[-1]
    try:
        print(model.predict(values), "ALARM" if model.alarm and model.is_alarm(values) else "")
    except ValueError as error:  # a reading has failed
        print(error)


client = hierfl_micro.Client()
if not client.period_s:
    print("no sensor is read until `hierfl micro` gets --period")
period_us = round(1e6 * (client.period_s or 1))
clock = hierfl_micro.Clock()
due_us = 0
rows = []
has_sensors = False
while has_sensors or not client.is_done:
    late_us = 1000 * clock.read() - due_us
    if late_us > period_us * (1 + client.window // 4):  # a gap, which no window spans
        due_us += late_us
        client.record(None)
        rows = []
    if late_us >= 0:
        due_us += period_us  # counted from when the reading was due, so that the rate holds
        row = read_sensors() if client.period_s else None
        client.record(row)
        has_sensors = has_sensors or row is not None
        rows = [] if row is None else rows + [row]
    if len(rows) == client.window:
        if client.model:
            use_model(client.model, rows)
        rows = rows[(client.window + 1) // 2 :]  # windows overlap by half
    wait_s = (due_us // 1000 + 1 - clock.read()) / 1000
    if client.pause_s > wait_s > 1:  # no run is due
        client.flush()
        time.sleep(wait_s)  # machine.lightsleep saves more, if the sensors allow it
    else:
        client.serve(wait_s)  # takes part in a run, if there is one
if client.model:
    print("the model is ready: model.predict takes", client.model.columns)
'''


@dataclass(frozen=True)
class BoardOptions:
    """The settings of a board that the topology does not have.

    Attributes:
        wifi: the name and the password of its Wi-Fi; None: the board is on a network already.
        ntp: the host from which a board without a clock takes the time. If it is None or does not
            answer, the board takes the time at which its folder was written.
        token: the secret of `hierfl run`; "": there is none.
        is_local: whether the board is a process on this machine, which reads plain files in place.
        log_rows: the number of recorded rows that the board keeps.
        language: the programming language of the board's client.
        period_s: the seconds from one reading to the next; None if they are unknown.
    """

    wifi: tuple[str, str] | None = None
    ntp: str | None = None
    token: str = ""
    is_local: bool = False
    log_rows: int = DEFAULT_LOG_ROWS
    language: Literal["python", "c"] = "python"
    period_s: float | None = None


def write_board_folder(
    config: Config, name: str, folder: Path, options: BoardOptions
) -> SketchContent | None:
    """Write a board's files; for C, return what its sketch has.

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
        private = (
            "settings.json",
            "key.*",
            "data/",
            "build/",
            SETTINGS_HEADER.name,
            ROWS_HEADER.name,
        )
        write_gitignore(folder, private)
        if options.is_local and not needs_conversion(config, name):
            settings["data"] = str((config.data_root(name) or Path()).absolute())
        else:
            write_given_rows(config, name, folder / "data")
        if options.language == "c":
            return write_c_library(config, folder, settings, identity)
        _write_python_client(folder, settings, identity)
    except OSError as error:
        raise ConfigError("--out", f"{error.filename or folder}: {error.strerror}") from None
    return None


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
    """Write main.py, unless the file has changes of its owner."""
    if not file.exists() or is_replaceable_main_program(file.read_bytes()):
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
        "period_s": options.period_s or (None if config.data.window else DEFAULT_PERIOD_S),
        "window": config.data.window or 1,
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
    folder = NodeFiles(state, name).board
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
