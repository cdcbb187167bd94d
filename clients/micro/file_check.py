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
from hierfl.clients.micro.given_rows import list_csv_files, write_given_rows
from hierfl.config import Config
from hierfl.errors import DataError, PayloadError

_FORMAT_HINT = (
    "Boards read UTF-8 with commas, the names in the first line, and numbers as features."
)


def check_board_files(config: Config, name: str) -> list[str]:
    """Return the warnings about the rows that a board would be given.

    Raises:
        DataError: if the board could not use them.
    """
    with tempfile.TemporaryDirectory() as scratch:
        write_given_rows(config, name, Path(scratch))
        data = summarize_board_files(config, name, Path(scratch))
    return [f"{name}: {line}" for line in data.warnings] if data else []


def summarize_board_files(config: Config, name: str, folder: Path) -> BoardData | None:
    """Return what a gateway would learn of the CSV files in a folder; None if there are none.

    Meanwhile the current folder and `sys.stdout` are changed, since the client writes to both.

    Raises:
        DataError: if the board could not use its files.
    """
    if not list_csv_files(folder):
        return None
    settings = {"data": str(folder.absolute())}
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
