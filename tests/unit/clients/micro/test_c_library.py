"""The C library as its owner sees it: buffer, callbacks and time; and the fuzzer."""

from __future__ import annotations

import binascii
import ctypes as c
import json
import re
import struct
import subprocess
from contextlib import suppress
from dataclasses import replace
from enum import IntEnum
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from zlib import crc32

import numpy as np
import pandas as pd
import pytest

from hierfl.clients.micro import connection as connection_module
from hierfl.clients.micro.board_data import summarize_board_data
from hierfl.clients.micro.c_folder import LIBRARY_FOLDER
from hierfl.clients.micro.connection import BoardFailed, BoardLost, SerialConnection
from hierfl.clients.micro.frames import BaseSource, BoardFrame, MessageKind
from hierfl.clients.micro.held_out_blocks import FIRST_LOG_NUMBER, MAX_RANGES
from hierfl.clients.micro.listener import GREETING, BoardListener
from hierfl.clients.micro.trainer import BoardTrainer
from hierfl.config import Config, make_config
from hierfl.planning.plan import resolve_config
from tests.support.boards.boards import BoardInProcess, make_topology
from tests.support.boards.c_boards import (
    SANITIZERS,
    SCENARIOS,
    TEST_SOURCES,
    WARNINGS,
    WHOLE_LIBRARY,
    compile_c,
    compile_library,
    make_scenario,
    make_step,
    require_programs,
    run_alone,
    run_build,
    set_up_board,
    write_c_folder,
)

HEADER = (LIBRARY_FOLDER / "src/hierfl.h").read_text()
Status = IntEnum("Status", {k: int(v) for k, v in re.findall(r"HIERFL_(\w+) = (-?\d+)", HEADER)})
FILES = re.findall(r"^    HIERFL_FILE_(\w+),", HEADER, re.MULTILINE)


class Settings(c.Structure):
    _fields_ = (
        *((name, c.c_char_p) for name in ("name", "federation", "token")),
        ("timeout_s", c.c_uint32),
        ("is_serial", c.c_bool),
        ("columns", c.POINTER(c.c_char_p)),
        ("column_count", c.c_size_t),
        ("log_capacity", c.c_uint32),
    )


class Row(c.Structure):
    _fields_ = (
        ("number", c.c_uint32),
        ("values", c.POINTER(c.c_float)),
        ("label_column", c.c_size_t),
        ("label", c.c_char_p),
        ("begins_series", c.c_bool),
        ("is_damaged", c.c_bool),
    )


class Prediction(c.Structure):
    _fields_ = (
        ("label", c.c_char_p),
        ("values", c.POINTER(c.c_float)),
        ("value_count", c.c_size_t),
        ("score", c.c_float),
        ("has_threshold", c.c_bool),
        ("threshold", c.c_float),
        ("is_alarm", c.c_bool),
    )


MOVE_BYTES = c.CFUNCTYPE(c.c_int, c.c_void_p, c.c_void_p, c.c_size_t)
ACCESS_FILE = c.CFUNCTYPE(c.c_bool, c.c_void_p, c.c_int, c.c_uint32, c.c_void_p, c.c_size_t)
CALLBACKS = {
    "connect": c.CFUNCTYPE(c.c_bool, c.c_void_p),
    "disconnect": c.CFUNCTYPE(None, c.c_void_p),
    "receive": MOVE_BYTES,
    "send": MOVE_BYTES,
    "read_row": c.CFUNCTYPE(c.c_int, c.c_void_p, c.POINTER(Row)),
    "read_file": ACCESS_FILE,
    "write_file": ACCESS_FILE,
    "finish_file": c.CFUNCTYPE(c.c_bool, c.c_void_p, c.c_int),
}


class Callbacks(c.Structure):
    _fields_ = (("context", c.c_void_p), *CALLBACKS.items())


class BoardOwner:
    """A program around the library, with a table of rows, files in memory, and a clock.

    Attributes:
        first_row: the number of rows that the log has dropped before the rows of the table.
        bytes_until_cut: so many more bytes reach the files.
        statuses: what the polls have returned, other than OK and WORKING.
        reads: the number of rows and of pieces of files that the last poll has read.
    """

    def __init__(self, library: c.CDLL, table: pd.DataFrame, size: int = 50_000, log: int = 0):
        self.library = library
        self.rows = table.to_numpy(object)
        self.first_row = 0
        self.files = {name: bytearray() for name in FILES}
        self.bytes_until_cut = 2**32
        self.now_ms = 2**32 - 3000
        self.poll_ms = 0
        self.connections = 0
        self.is_connected = False
        self.statuses: list[Status] = []
        self.reads = 0
        self.most_reads = 0
        self.busy_frames = 0
        self.input = bytearray()
        self.output = bytearray()
        columns = (c.c_char_p * table.shape[1])(*(name.encode() for name in table))
        self._settings = Settings(b"b-1", b"demo", b'"\\\n', 30, False, columns, len(columns), log)
        functions = (kind(getattr(self, f"_{name}")) for name, kind in CALLBACKS.items())
        self._callbacks = Callbacks(None, *functions)
        self._size = size
        self.reboot()

    def use_serial_port(self) -> None:
        self._settings.is_serial = True
        self._callbacks.connect = CALLBACKS["connect"]()
        self._settings.token = b""
        self.reboot()

    def reboot(self) -> None:
        self._buffer = c.create_string_buffer(b"\xa5" * self._size, self._size)
        arguments = c.c_size_t(self._size), c.byref(self._settings), c.byref(self._callbacks)
        self.board = c.c_void_p(self.library.hierfl_create(self._buffer, *arguments))
        self.is_connected = False

    def poll(self) -> Status:
        self.now_ms += self.poll_ms
        self.reads = 0
        status = Status(self.library.hierfl_poll(self.board, c.c_uint32(self.now_ms)))
        self.most_reads = max(self.most_reads, self.reads)
        if status not in (Status.OK, Status.WORKING):
            self.statuses.append(status)
        return status

    def deliver(self, data: bytes = b"", after_ms: int = 0) -> None:
        """Let time pass, and poll until the library has done all that some bytes ask for."""
        self.now_ms += after_ms
        while self.poll() != Status.OK:
            pass
        self.input += data
        while self.poll() != Status.OK:
            pass

    def request(self, kind: MessageKind, body: bytes) -> bytes:
        self.output.clear()
        self.deliver(BoardFrame(kind, 7, body).to_bytes(), 0 if self.is_connected else 1000)
        busy = BoardFrame(MessageKind.BUSY, 7, b"").to_bytes()
        while self.output.startswith(busy):
            self.busy_frames += 1
            del self.output[: len(busy)]
        reply = BoardFrame.from_bytes(bytes(self.output))
        if reply.kind != kind:
            raise BoardFailed(reply.body.decode())
        return reply.body

    def greet(self) -> dict:
        return json.loads(self.request(MessageKind.HELLO, GREETING))

    def predict(self, rows: object) -> Prediction | Status:
        values = np.array(rows, np.float32, ndmin=2)
        prediction = Prediction()
        arguments = c.c_void_p(values.ctypes.data), c.c_size_t(len(values)), c.byref(prediction)
        status = Status(self.library.hierfl_predict(self.board, *arguments))
        return status or prediction

    @property
    def pause_s(self) -> int:
        return self.library.hierfl_get_pause_s(self.board, c.c_uint32(self.now_ms))

    @property
    def message(self) -> str:
        return self.library.hierfl_get_message(self.board).decode()

    def _connect(self, _: int) -> bool:
        self.connections += 1
        self.is_connected = True
        self.input.clear()
        return True

    def _disconnect(self, _: int) -> None:
        self.is_connected = False

    def _receive(self, _: int, data: int, size: int) -> int:
        part = bytes(self.input[:size])
        del self.input[:size]
        c.memmove(data, part, len(part))
        return len(part)

    def _send(self, _: int, data: int, size: int) -> int:
        self.output += c.string_at(data, min(size, 29))
        return min(size, 29)

    def _read_row(self, _: int, pointer: c._Pointer[Row]) -> int:
        self.reads += 1
        row = pointer.contents
        row.number = max(row.number, self.first_row)
        if row.number - self.first_row >= len(self.rows):
            return 0
        for i, cell in enumerate(self.rows[row.number - self.first_row]):
            if isinstance(cell, str):
                self._label = cell.encode()
                row.label = self._label
            else:
                row.values[i] = cell
        return 1

    def _read_file(self, _: int, file: int, offset: int, data: int, size: int) -> bool:
        self.reads += FILES[file] == "SAMPLES"
        c.memmove(
            data, bytes(self.files[FILES[file]][offset : offset + size]).ljust(size, b"\xff"), size
        )
        return True

    def _write_file(self, _: int, file: int, offset: int, data: int, size: int) -> bool:
        written = c.string_at(data, min(size, self.bytes_until_cut))
        self.files[FILES[file]][offset:] = written
        self.bytes_until_cut -= len(written)
        return len(written) == size

    def _finish_file(self, _: int, file: int) -> bool:
        return True


class ArduinoPort:
    """A `SerialPort` in the owner's time, whose far end drops what exceeds 63 unread characters."""

    def __init__(self, owner: BoardOwner) -> None:
        self.owner = owner
        self.lost_bytes = 0

    def write(self, data: bytes, seconds: float) -> int:
        self.owner.input += data
        self.lost_bytes += len(self.owner.input[63:])
        del self.owner.input[63:]
        return len(data)

    def read_line(self, seconds: float) -> bytes | None:
        if b"\n" not in self.owner.output:
            self.owner.poll()
            return None
        line, _, self.owner.output = self.owner.output.partition(b"\n")
        return bytes(line)


@pytest.fixture(scope="module")
def object_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    file = tmp_path_factory.mktemp("plain") / "hierfl.o"
    return compile_library(file, "-fPIC", "-fno-stack-protector")


@pytest.fixture(scope="module")
def library(object_file: Path) -> c.CDLL:
    file = object_file.with_suffix(".so")
    compile_c("-shared", object_file, "-lm", "-o", file)
    library = c.CDLL(str(file))
    library.hierfl_create.restype = c.c_void_p
    library.hierfl_get_message.restype = c.c_char_p
    return library


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return make_scenario(tmp_path, "classes")


@pytest.fixture
def owner(library: c.CDLL, config: Config, tmp_path: Path) -> BoardOwner:
    return BoardOwner(library, pd.read_csv(tmp_path / "b-1/rows.csv"))


@pytest.fixture
def port(owner: BoardOwner, monkeypatch: pytest.MonkeyPatch) -> ArduinoPort:
    """The port of a board that is polled once a second."""
    owner.use_serial_port()
    owner.poll_ms = 1000
    clock = SimpleNamespace(monotonic=lambda: owner.now_ms / 1000)
    monkeypatch.setattr(connection_module, "time", clock)
    return ArduinoPort(owner)


def admit_board(config: Config, port: ArduinoPort, federation: str = "demo") -> SerialConnection:
    config = config.model_copy(update={"name": federation})
    listener = BoardListener(config, "shed", config.tree.find("shed").node.gateway)
    connection = SerialConnection(port)
    listener._admit(connection, listener._greet_at_port(connection), "")
    return connection


def read_macros(folder: Path) -> dict[str, int]:
    header = (folder / "src/hierfl_settings.h").read_text()
    macros = {name: int(value) for name, value in re.findall(r"HIERFL_(\w+) (\d+)\n", header)}
    (arrays,) = re.findall(r"HIERFL_STRUCTURE_BYTES \+ (\d+)", header)
    public = (folder / "src/hierfl.h").read_text()
    ((fixed, pointers),) = re.findall(r"HIERFL_STRUCTURE_BYTES \((\d+) \+ (\d+) \* sizeof", public)
    structures = int(fixed) + int(pointers) * c.sizeof(c.c_void_p)
    return macros | {"BUFFER_BYTES": structures + int(arrays)}


def test_it_is_also_c_plus_plus() -> None:
    require_programs("c++")
    run_build("c++", "-std=c++11", *WARNINGS, "-fsyntax-only", *WHOLE_LIBRARY, "-xc++", "/dev/null")


def test_it_has_no_heap_no_state_and_no_input_or_output(object_file: Path) -> None:
    require_programs("nm")
    symbols = re.findall(r" (\w) _?(\w+)$", run_build("nm", object_file), re.MULTILINE)
    assert not [name for kind, name in symbols if kind in "bBdDC"]
    assert all(name.startswith("hierfl_") for kind, name in symbols if kind == "T")
    needed = {name for kind, name in symbols if kind == "U"}
    assert all(re.match(r"mem|str|(exp|log|sqrt)f$|GLOBAL_OFFSET", name) for name in needed)


def check_sizes(library: c.CDLL, config: Config, root: Path) -> None:
    sizes = read_macros(write_c_folder(config, root / "board"))
    owner = BoardOwner(library, pd.read_csv(root / "b-1/rows.csv"), sizes["BUFFER_BYTES"])

    def request(kind: MessageKind, body: bytes) -> bytes:
        if kind == MessageKind.SPLIT:
            body += struct.pack("<IIB", 2**30, 2**30, 0) * (MAX_RANGES - len(body) // 9)
        reply = owner.request(kind, body)
        for name in FILES[:-1]:
            assert len(owner.files[name]) <= sizes[f"{name.strip('_012')}_FILE_BYTES"]
        return reply

    for seed in (1, 2):  # the second run has the first one's model beside it
        run_alone(config, request, seed)
    assert owner.statuses == [Status.FINISHED] * 2
    assert len(owner.files["SAMPLES"]) <= sizes["SAMPLE_BYTES"] * len(owner.rows)


@pytest.mark.some(3)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_sizes_in_the_header_suffice(library: c.CDLL, tmp_path: Path, scenario: str) -> None:
    check_sizes(library, make_scenario(tmp_path, scenario), tmp_path)


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("task", "features", "keys"),
    [
        ("classification", 1, {"model": "linear"}),
        ("classification", 64, {"model": {"mlp": {"hidden": [16]}}}),
        ("regression", 200, {"model": {"mlp": {"hidden": [1, 90, 2]}}}),
        ("reconstruction", 64, {"evaluate": {"false_alarms": 0.1}}),
    ],
)
def test_the_sizes_suffice_for_extreme_shapes(
    library: c.CDLL, tmp_path: Path, task: str, features: int, keys: dict
) -> None:
    values = np.random.default_rng(0).normal(size=(100, features))
    table = pd.DataFrame(values).add_prefix('a "long" name of sensor ')
    table["y"] = np.arange(100) % 50
    (tmp_path / "b-1").mkdir()
    table.to_csv(tmp_path / "b-1/rows.csv", index=False)
    topology = make_topology(tmp_path, task, algorithm={"name": "ef-lion", "batch_size": 2}, **keys)
    topology["data"]["dataset"] = {"csv": {"target": "y"}}
    topology["edges"][0]["gateway"]["address"] = "127.0.0.1:4702"
    check_sizes(library, resolve_config(make_config(topology)), tmp_path)


def test_a_small_buffer_is_named_to_the_gateway(
    library: c.CDLL, config: Config, tmp_path: Path
) -> None:
    table = pd.read_csv(tmp_path / "b-1/rows.csv")
    assert not BoardOwner(library, table, 100).board
    owner = BoardOwner(library, table, 2500)
    with pytest.raises(BoardFailed, match=r"raise HIERFL_BUFFER_BYTES by \d+ or more"):
        run_alone(config, owner.request)
    with pytest.raises(BoardFailed, match="its buffer is too small"):
        owner.request(MessageKind.SETUP, bytes(0xFFFF))
    assert owner.statuses == [Status.ERROR_MEMORY] * 2
    assert owner.greet()["token"] == '"\\\n'


def test_damaged_and_short_frames_are_errors(owner: BoardOwner) -> None:
    frame = BoardFrame(MessageKind.HELLO, 1, GREETING).to_bytes()
    for at in range(len(frame)):
        for data in (frame[:at] + bytes([frame[at] ^ 16]) + frame[at + 1 :], frame[:at]):
            owner.statuses.clear()
            owner.deliver(data, after_ms=1000)
            if owner.is_connected:  # it waits for more bytes
                owner.deliver(after_ms=30_000)
            is_short = len(data) < len(frame) or at in (4, 5)
            assert owner.statuses == [Status.ERROR_LINK if is_short else Status.ERROR_FRAME]
    assert not owner.output


def test_a_request_of_the_wrong_length_is_an_error(owner: BoardOwner, config: Config) -> None:
    requests = {}
    run_alone(
        config, lambda kind, body: owner.request(kind, requests.setdefault(kind, body) and body)
    )
    for name in ("SUMMARIZE", "SPLIT", "SETUP", "WEIGHTS", "ROUND", "STEP", "FINISH"):
        for body in (requests[MessageKind[name]][:-1], requests[MessageKind[name]] + b"\0"):
            set_up_board(config, owner.request)
            with pytest.raises(BoardFailed, match="a malformed request"):
                owner.request(MessageKind[name], body)
            assert owner.statuses.pop() == Status.ERROR_FRAME


@pytest.mark.medium
def test_a_power_cut_at_any_byte_leaves_a_whole_model(owner: BoardOwner, config: Config) -> None:
    facts = summarize_board_data(config, owner.request).facts

    def store_model(value: float) -> int:
        trainer = BoardTrainer(config, owner.request, facts)
        trainer.model.weights[:] = value
        trainer.store_model()
        return crc32(trainer.model.weights)

    stored = None
    for value in (1, 2, 3):  # into an empty flash, beside one model, and over an earlier one
        for count in range(0, 10_000, 5):
            owner.bytes_until_cut = count
            try:
                stored = store_model(value)
                break
            except BoardFailed:
                assert owner.statuses.pop() == Status.ERROR_STORAGE
            assert owner.greet()["model"] == stored
            owner.reboot()
            assert owner.greet()["model"] == stored
        assert count > 400
        owner.reboot()
        assert owner.greet()["model"] == stored

    whole = bytes(owner.files["MODEL_0"])
    for at in range(len(whole)):
        owner.files["MODEL_0"] = bytearray(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        owner.reboot()
        assert owner.greet()["model"] == crc32(np.full(facts.classes * 4 + 51, 2, np.float32))


def test_a_poll_handles_one_sample_and_long_work_is_announced(
    owner: BoardOwner, config: Config
) -> None:
    owner.poll_ms = 200
    run_alone(config, owner.request)
    assert owner.most_reads == 2  # a sample's number and its values
    assert owner.busy_frames >= 2 * len(owner.rows) * owner.poll_ms // 5000 - 2
    assert owner.statuses == [Status.FINISHED]


def test_a_small_serial_buffer_loses_nothing_between_rare_polls(
    port: ArduinoPort, config: Config
) -> None:
    connection = admit_board(config, port)

    def request(kind: MessageKind, body: bytes) -> bytes:
        connection.request(MessageKind.HELLO, GREETING, 30)  # a heartbeat
        return connection.request(kind, body, 600)

    run_alone(config, request)
    assert not port.lost_bytes
    assert set(port.owner.statuses) <= {Status.FINISHED}


def test_a_long_refusal_passes_a_small_serial_buffer(port: ArduinoPort, config: Config) -> None:
    with pytest.raises(BoardLost, match="another federation"):
        admit_board(config, port, "other")
    port.owner.deliver()
    assert port.owner.message == "refused: it belongs to another federation: 'demo'"


def test_a_serial_board_returns_after_its_buffer_has_overflowed(
    port: ArduinoPort, config: Config
) -> None:
    for sequence in range(15):  # the greetings that a sleeping board has missed
        frame = BoardFrame(MessageKind.HELLO, sequence, GREETING).to_bytes()
        port.write(b"\n#>" + binascii.b2a_base64(frame), 0)
    for _ in range(3):
        with suppress(BoardLost):
            connection = admit_board(config, port)
            run_alone(config, partial(connection.request, timeout=600))
            break
    assert port.lost_bytes and port.owner.files["MODEL_0"]


def test_a_refused_board_waits_longer_and_longer(owner: BoardOwner) -> None:
    for connections, seconds in enumerate((60, 120, 240, 480, 960, 1920, 3600, 3600), 1):
        owner.deliver(BoardFrame(MessageKind.ERROR, 1, b"no such board").to_bytes(), after_ms=1)
        assert (owner.statuses.pop(), owner.pause_s) == (Status.ERROR_REFUSED, seconds)
        assert owner.message == "refused: no such board"
        owner.deliver(after_ms=1000 * seconds - 1)
        assert owner.connections == connections and not owner.is_connected
    assert not any(owner.files.values()) or len(owner.files["SUMMARY"]) == 12


@pytest.mark.medium
def test_a_board_sleeps_through_a_pause(owner: BoardOwner) -> None:
    owner.request(MessageKind.PAUSE, struct.pack("<I", 0))
    assert owner.is_connected and not owner.pause_s
    owner.request(MessageKind.PAUSE, struct.pack("<I", 600))
    owner.deliver(after_ms=200_000)
    assert not owner.is_connected and owner.pause_s == 400
    owner.deliver(after_ms=400_000)
    assert owner.is_connected and not owner.pause_s and not owner.statuses


def test_the_rows_of_a_log_keep_their_numbers(library: c.CDLL) -> None:
    table = pd.DataFrame({"x": range(10), "y": [-1, -1, -1, -1, 20, 20, 20, 0.5, 20, 20]})
    owner = BoardOwner(library, table, log=16)
    owner.first_row = 100
    reply = owner.request(MessageKind.SUMMARIZE, struct.pack("<IHBBHI2H", 0, 1, 1, 0, 3, 1, 0, 1))
    assert struct.unpack_from("<6I", reply) == (3, 1, 0, 100, 110, 16)
    assert reply.endswith(b"-1\n20")
    numbers = np.frombuffer(owner.files["SAMPLES"], "<u4")[::7] - FIRST_LOG_NUMBER
    assert numbers.tolist() == [102, 103, 106]


def test_a_table_can_come_before_the_log(library: c.CDLL) -> None:
    owner = BoardOwner(library, pd.DataFrame({"x": range(5)}), log=16)
    library.hierfl_set_table_rows(owner.board, 3)
    reply = owner.request(MessageKind.SUMMARIZE, struct.pack("<IHBBHIH", 0, 1, 0, 0, 0, 1, 0))
    assert struct.unpack_from("<6I", reply) == (5, 0, 3, 0, 2, 16)
    numbers = np.frombuffer(owner.files["SAMPLES"], "<u4")[::2]
    assert numbers.tolist() == [0, 1, 2, FIRST_LOG_NUMBER, FIRST_LOG_NUMBER + 1]


def test_predictions_find_columns_by_name_and_go_on_during_a_run(
    owner: BoardOwner, config: Config
) -> None:
    row = [300, np.nan, 0, 101300, 0.3, np.nan]
    assert owner.predict(row) == Status.ERROR_NO_MODEL
    facts = summarize_board_data(config, owner.request).facts
    labels = ('"dry"\\', "grün\t\x1f", "a,b]")
    facts = replace(facts, columns=("Air", "LIGHT", "pres_sure", "fixed"), labels=labels)
    facts = replace(facts, inputs=facts.inputs.at([1, 0, 2, 3]))
    trainer = BoardTrainer(config, owner.request, facts)
    first, _, second, _, third, biases = trainer.model.layout.views(trainer.model.weights).values()
    first[0, 1] = second[0, 0] = third[2, 0] = 1  # much light gives the last class
    biases[1] = 1
    trainer.store_model()

    trainer = set_up_board(config, owner.request, tag=1)
    trainer.begin_round("run", 1, BaseSource.WEIGHTS)
    trainer.compute_ballot(make_step(1, 1))
    assert owner.predict(row).label.decode() == labels[1]
    assert owner.predict([600, *row[1:]]).label.decode() == labels[2]
    assert owner.predict([np.inf, *row[1:]]) == Status.ERROR_INPUT
    assert owner.predict([row, row]) == Status.ERROR_INPUT


@pytest.mark.medium
@pytest.mark.parametrize("seeds", [150, pytest.param(30_000, marks=pytest.mark.slow)])
@pytest.mark.timeout(600)
def test_the_fuzzer_finds_nothing(tmp_path: Path, sanitized_library: Path, seeds: int) -> None:
    for name in SCENARIOS:
        config = make_scenario(tmp_path / name, name)
        board = BoardInProcess(tmp_path / name / "b-1")
        board.request(MessageKind.HELLO, GREETING)
        run_alone(config, board.request)
        board.request(MessageKind.PAUSE, struct.pack("<I", 5))
        (tmp_path / f"{name}.run").write_bytes(b"".join(sent for sent, _ in board.exchanges))
    program = tmp_path / "fuzz"
    compile_c(*SANITIZERS, TEST_SOURCES / "fuzz.c", sanitized_library, "-lm", "-o", program)
    command = [program, "0", str(seeds), *sorted(tmp_path.glob("*.run"))]
    environment = {"ASAN_OPTIONS": "detect_leaks=0"}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    assert done.returncode == 0, done.stderr[done.stderr.rfind("seed ") :]
    counts = dict(map(int, line.split()) for line in done.stdout.splitlines())
    # The damage must reach every handler: runs end, and each error of a poll occurs.
    assert counts[Status.FINISHED] > seeds / 4
    assert all(counts[status] for status in Status if Status.ERROR_STORAGE <= status < 0), counts
