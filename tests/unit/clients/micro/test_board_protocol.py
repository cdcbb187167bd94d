"""The bytes in docs/reference/micro-protocol.md are the bytes of the gateway and the client.

After a deliberate change, run this file as a script in an empty folder: it prints the new bytes.
"""

from __future__ import annotations

import re
import struct
from collections import ChainMap
from pathlib import Path

import numpy as np

from hierfl import limits
from hierfl.algorithms.base import Step
from hierfl.clients.micro import frames, held_out_blocks
from hierfl.clients.micro.board_data import summarize_board_data
from hierfl.clients.micro.client_modules import import_client_module
from hierfl.clients.micro.frames import BaseSource, MessageKind, MissingFlags, StepFlags
from hierfl.clients.micro.listener import GREETING
from hierfl.clients.micro.trainer import BoardTrainer
from hierfl.codecs import Sign
from hierfl.config import make_config
from tests.support.boards.boards import BoardInProcess, make_topology

PAGE = Path(__file__).parents[4] / "docs/reference/micro-protocol.md"


def record_run() -> str:
    """Return the frames of a tiny run, as the page shows them."""
    Path("rows.csv").write_text("x,y\n1,2\n3,6\n1,2\n3,6\n")
    keys = make_topology(Path(), "regression", model="linear", algorithm={"name": "ef-lion"})
    keys["data"] |= {"dataset": {"csv": {"target": "y"}}, "validation": 0.5}
    config = make_config(keys)
    board = BoardInProcess(Path())
    board.request(MessageKind.HELLO, GREETING)
    data = summarize_board_data(config, board.request)
    trainer = BoardTrainer(config, board.request, data.facts, data)
    weights = trainer.model.weights
    weights[:] = [0.5, 0.25]
    trainer.begin_round("run", 1, BaseSource.WEIGHTS)
    first, second = (Step(1, "b-1", 1, step, np.float32(0.125)) for step in (1, 2))
    trainer.compute_ballot(first)
    weights += [0.125, -0.125]
    trainer.queue_decision(b"\x01", first)
    trainer.compute_ballot(second)
    weights[:] = [0.75, 0]
    change = Sign(trainer.model.layout).encode(np.array([0.25, -0.25], np.float32))
    trainer.begin_round("run", 2, BaseSource.CHANGE, change)
    assert trainer.evaluate("loss") is not None
    trainer.store_model()
    board.request(MessageKind.PAUSE, (3600).to_bytes(4, "little"))
    lines = []
    for request, reply in board.exchanges:
        lines.append(MessageKind(request[1]).name)
        for sign, frame in ((">", request), ("<", reply)):
            body = frame[6:-4].hex()
            parts = [body[at : at + 72] for at in range(0, len(body), 72)]
            words = [frame[:6].hex(), f"\n{' ' * 15}".join(parts), frame[-4:].hex()]
            lines.append(" ".join([sign, *filter(None, words)]))
    return "\n".join(lines) + "\n"


def test_the_page_has_the_bytes_of_a_run() -> None:
    assert record_run() in PAGE.read_text()


def test_a_board_is_asked_for_its_own_batch_size() -> None:
    Path("rows.csv").write_text("x,y\n" + "1,2\n3,6\n" * 10)
    algorithm = {"name": "hier-signsgd", "batch_size": {"*": 3, "b-2": 5}}
    keys = make_topology(Path(), "regression", model="linear", algorithm=algorithm)
    keys["data"] |= {"dataset": {"csv": {"target": "y"}}}
    config = make_config(keys)
    for name, size in (("b-1", 3), ("b-2", 5)):
        board = BoardInProcess(Path())
        board.request(MessageKind.HELLO, GREETING)
        data = summarize_board_data(config, board.request)
        trainer = BoardTrainer(config, board.request, data.facts, data, name)
        trainer.begin_round("run", 1, BaseSource.WEIGHTS)
        trainer.compute_ballot(Step(1, name, 1, 1, np.float32(0.125)))
        request, _ = board.exchanges[-1]
        assert struct.unpack_from("<I", request, 6 + 12) == (size,)  # after three floats


def test_both_sides_and_the_page_have_the_same_numbers() -> None:
    names = ("frames", "model", "rows", "samples", "trainer")
    client = ChainMap(*(vars(import_client_module(f"hierfl_{name}")) for name in names))
    for member in (*MessageKind, *StepFlags, *MissingFlags):
        assert client[member.name] == member.value
        assert re.search(rf"\b{member.value}\b[ |]+`{member.name}`", PAGE.read_text())
    for source in BaseSource:
        assert client[f"FROM_{source.name}"] == source.value
    assert (client["VERSION"], client["REVISION"]) == (frames.VERSION, frames.REVISION)
    assert client["MAX_CLASSES"] == limits.MAX_BOARD_CLASSES
    assert client["FIRST_LOG_NUMBER"] == held_out_blocks.FIRST_LOG_NUMBER


if __name__ == "__main__":
    print(record_run(), end="")
