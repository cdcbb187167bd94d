"""A board's folder of an earlier release gets today's client, and keeps its model."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hierfl.clients.micro.board_folder import MAIN_PROGRAM, BoardOptions, write_board_folder
from hierfl.config import load_config
from hierfl.migrate.board_folders import is_replaceable_main_program

RELEASED = Path(__file__).parents[2] / "released"
STORED_BOARDS = [
    ("01ac878/10-stored-board", {"temp": 21.5, "soil": 12}, 52.33921),
    ("1aacf4de/08-stored-board", {"temp": 20, "soil": 10}, 1893.561),
]


@pytest.mark.parametrize(("stored", "row", "answer"), STORED_BOARDS)
def test_a_renewed_folder_answers_as_before(
    tmp_path: Path, stored: str, row: dict[str, float], answer: float
) -> None:
    shutil.copytree(RELEASED / stored, tmp_path, dirs_exist_ok=True)
    board = tmp_path / "board"
    config = load_config(tmp_path / "tree.yaml", ["edges.0.gateway.address=127.0.0.1:4702"])
    write_board_folder(config, "pico", board, BoardOptions())
    program = f"import hierfl_micro; print(hierfl_micro.load_model().predict({row}))"
    printed = subprocess.check_output([sys.executable, "-S", "-c", program], cwd=board)
    assert float(printed) == pytest.approx(answer, rel=1e-4)


def test_a_main_program_is_replaced_unless_its_owner_has_changed_it(tmp_path: Path) -> None:
    shutil.copytree(RELEASED / "01ac878/10-stored-board", tmp_path, dirs_exist_ok=True)
    main = tmp_path / "board/main.py"
    assert is_replaceable_main_program(main.read_bytes().replace(b"\n", b"\r\n"))
    assert not is_replaceable_main_program(main.read_bytes() + b"print(1)\n")
    config = load_config(tmp_path / "tree.yaml", ["edges.0.gateway.address=127.0.0.1:4702"])
    write_board_folder(config, "pico", main.parent, BoardOptions())
    assert main.read_text() == MAIN_PROGRAM
