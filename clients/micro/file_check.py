"""Tries a board's CSV files on this machine with its client, which reads only plain ones."""

from __future__ import annotations

import io
import tempfile
from contextlib import chdir, redirect_stdout
from dataclasses import replace
from pathlib import Path

from hierfl.clients.micro.board_data import BoardData, summarize_board_data
from hierfl.clients.micro.client_modules import import_client_module
from hierfl.clients.micro.frames import MessageKind
from hierfl.config import Config
from hierfl.errors import DataError, PayloadError

_FORMAT_HINT = (
    "Boards read UTF-8 with commas, the names in the first line, and numbers as features."
)


def list_board_files(config: Config, name: str) -> list[Path]:
    """Return the CSV files of a board that are on this machine."""
    folder = config.data_root(name) or Path()
    if not folder.is_dir():
        return []
    return [folder / file for file in import_client_module("hierfl_rows").list_csv_files(folder)]


def check_board_files(config: Config, name: str) -> list[str]:
    """Return the warnings about a board's files; `summarize_board_files` has the errors."""
    data = summarize_board_files(config, name)
    return [f"{name}: {line}" for line in data.warnings] if data else []


def summarize_board_files(config: Config, name: str) -> BoardData | None:
    """Return what a gateway would learn of a board's files; None if they are not on this machine.

    Meanwhile the current folder and `sys.stdout` are changed, since the client writes to both.

    Raises:
        DataError: if the board could not use its files.
    """
    files = list_board_files(config, name)
    if not files:
        return None
    settings = {"data": str(files[0].parent.absolute())}
    printed = io.StringIO()
    with tempfile.TemporaryDirectory() as scratch, chdir(scratch), redirect_stdout(printed):
        board = import_client_module("hierfl_board").Board(settings)

        def request(kind: MessageKind, body: bytes) -> bytes:
            reply_kind, reply = board.answer(kind, body)
            if reply_kind == MessageKind.ERROR:
                raise DataError(reply.decode(), _FORMAT_HINT)
            return bytes(reply)

        try:
            data = summarize_board_data(config, request)
        except (DataError, PayloadError) as error:
            message = f"the board {name} cannot use its files: {error.message}"
            raise DataError(message, error.hint or _FORMAT_HINT) from None
    return replace(data, warnings=(*printed.getvalue().splitlines(), *data.warnings))
