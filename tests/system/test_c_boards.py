"""Federations with the C library: its POSIX program, bare-metal Arm code and the Arduino sketch.

The Arm code is compiled for a Cortex-M0+, and runs on QEMU's `mps2-an385`, which is a Cortex-M3.
The sketch runs on QEMU's Arduino Mega with a smaller buffer, and with mocks of Wi-Fi and LittleFS.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import tty
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from safetensors.numpy import load_file
from sklearn.datasets import load_digits

from hierfl import load_model
from tests.support.boards.board_site import Site, find_gateway, make_keys
from tests.support.boards.boards import GESTURES, write_gestures
from tests.support.boards.c_boards import (
    TEST_SOURCES,
    WARNINGS,
    build_sketch,
    build_with_cmake,
    fill_in_sensors,
    require_programs,
    run_build,
    write_c_folder,
)
from tests.support.nodes.harness import hierfl, metrics, summary

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

C_MODEL_FILE = "flash/model-0.bin"
ARDUINO_HARDWARE = Path("/usr/share/arduino/hardware")

SENSOR = """
  static uint8_t count;
  if (count == HIERFL_LOG_ROWS && !hierfl_count_input_rows(board)) {
    return false;
  }
  values[0] = count < HIERFL_LOG_ROWS ? count++ * 7 % 10 : 4;
  values[1] = 3 * values[0] + 5;
  return true;
"""
"""Fills the log with points of a line, and reads the value 4 once there is a model."""

ACCELEROMETER = """
  static const double hertz = atof(getenv("HERTZ"));
  for (int axis = 0; axis < 3; axis++) {
    values[axis] = sin(2 * M_PI * hertz * read_clock_us() / 1e6 + axis) + (drand48() - 0.5) / 6;
  }
  label = getenv("GESTURE");
  return true;
"""
"""A movement in the board's own time, which looks like another gesture at a wrong rate."""

BUSY_OWNER = """
extern volatile unsigned long timer0_millis, timer0_overflow_count;

ISR(TIMER1_OVF_vect) {
  timer0_millis += 4;
  timer0_overflow_count += 4;
}

void setup() {
  TCCR1A = 0;
  TCCR1B = 1 << CS10;
  TIMSK1 = 1 << TOIE1;
  set_up_sketch();
}

void loop() {
  for (uint32_t start = millis(); Serial.available() && millis() - start < 20;) {
  }
  run_sketch();
}
"""
"""Drives the clock with timer 1, since QEMU lacks timer 0, and is busy whenever bytes arrive.

QEMU has no baud rate. At 115200 baud, 230 characters arrive in these 20 ms, so a real port would
also have to keep all that the gateway sends without an answer. The timer also wakes QEMU 7.2, which
can otherwise leave an interrupt pending for ever, and then delivers no further byte.
"""


class FirmwareSite(Site):
    def start_firmware(
        self, name: str, command: Sequence[str | Path], port: int = subprocess.DEVNULL
    ) -> subprocess.Popen[bytes]:
        """Start a program in a board's folder; `port` is the descriptor of its serial port."""
        log = self._stack.enter_context((self.home / f"{name}.log").open("ab"))
        board = subprocess.Popen(command, cwd=self.home / name, stdin=port, stdout=port, stderr=log)
        self._stack.callback(board.wait)
        self._stack.callback(board.kill)
        return board


@pytest.fixture
def site(tmp_path: Path) -> Iterator[FirmwareSite]:
    with ExitStack() as stack:
        yield FirmwareSite(tmp_path, stack)
    for log in sorted(tmp_path.glob("*/*.log")):  # shown if the test has failed
        print(f"--- {log}\n{log.read_text()[-3000:]}")


@pytest.fixture
def terminal() -> Iterator[tuple[int, str]]:
    """A serial cable: the descriptor of the board's end, and the path of the gateway's."""
    board, gateway = os.openpty()
    tty.setraw(gateway)
    yield board, os.ttyname(gateway)
    os.close(board)
    os.close(gateway)


def read_weights(file: Path) -> bytes:
    tensors = load_file(file)
    names = sorted(tensors, key=lambda name: (name[0], "bias" in name))
    return np.concatenate([tensors[name].ravel() for name in names]).tobytes()


def build_program(site: FirmwareSite, name: str) -> Path:
    """Replace a board's folder by the folder of the C library, as the manual says."""
    folder = site.home / name
    folder.rename(site.home / f"{name}-python")
    done = hierfl("micro", site.topology, "--name", name, "--language", "c", "--out", folder)
    assert done.returncode == 0, done.stderr
    return build_with_cmake(folder)


def test_c_micropython_and_pytorch_end_with_the_same_weights_also_after_kills(
    site: FirmwareSite,
) -> None:
    models = []
    for has_faults in (False, True):
        keys = make_keys(site, name="ef-lion", rounds=16, batch_size=32)
        keys["edges"][0]["devices"] = ["pi", "b-1", "b-2"]
        site.configure(f"faults-{has_faults}", keys, tls=True)
        program = build_program(site, "b-1")
        nodes = [site.start("cloud", "cloud"), site.start("edge", "shed", "--launched")]
        nodes.append(site.start("device", "pi"))
        in_c = site.start_firmware("b-1", [program])
        in_python = site.start_board("b-2")
        if has_faults:
            site.hold_after_round(2, in_python)
            in_c.kill()
            in_c.wait()
            in_c = site.start_firmware("b-1", [program])
            site.hold_after_round(9, in_python)
            find_gateway(site).kill()
            in_python.send_signal(signal.SIGCONT)
        site.finish(in_c, in_python, *nodes)

        weights = read_weights(site.out / "model.safetensors")
        assert weights in (site.home / "b-1" / C_MODEL_FILE).read_bytes()
        assert site.has_model("b-2")
        (of_pytorch,) = site.home.glob("state/**/pi*/model.safetensors")
        assert read_weights(of_pytorch) == weights
        models.append(summary(site.out)["model_sha256"])
    assert models[0] == models[1]
    assert metrics(site.out)[-1]["accuracy"] > 0.6  # the most frequent class has 0.38
    printed = subprocess.check_output([program, "predict"], cwd=site.home / "b-1", text=True)
    rows = pd.read_csv(site.home / "b-1/data/rows.csv")
    assert printed.split() == [*load_model(site.out).predict(rows)]


def test_the_program_refuses_a_gateway_with_another_node_s_certificate(site: FirmwareSite) -> None:
    site.configure("impostor", make_keys(site), tls=True)
    program = build_program(site, "b-1")
    header = site.home / "b-1/src/hierfl_settings.h"
    header.write_text(header.read_text().replace('EDGE "shed"', 'EDGE "barn"'))
    build_with_cmake(site.home / "b-1")
    site.start("edge", "shed", "--launched")
    site.start_firmware("b-1", [program])
    site.wait(lambda: "does not match with the expected CN" in site.read_log("b-1"))
    assert not (site.home / "b-1/flash").exists()


def perform_gesture(program: Path, hertz: int, **variables: str) -> list[str]:
    """Start a sketch without its gateway, and return its predictions in simulated time."""
    variables = {"HERTZ": str(hertz), "SIMULATED_S": "12", "CONNECT_MS": "0", **variables}
    output = subprocess.check_output(
        program, cwd=program.parent, env=variables, stderr=subprocess.STDOUT, text=True
    )
    return [line for line in output.splitlines() if "gateway" not in line]


def test_recordings_become_sketches_that_train_restart_and_predict(
    site: FirmwareSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_gestures(site.folder / "recordings", "{name}/{take}.csv", 0, takes=18)
    project = site.folder / "wands"
    options = "--boards --task classification --edges 1 --devices 3 --machines one"
    done = hierfl("init", project, "--data", site.folder / "recordings", *options.split())
    assert done.returncode == 0, done.stderr
    keys = yaml.safe_load((project / "topology.yaml").read_text())
    keys["data"]["root"] = str(project / keys["data"]["root"])
    keys["edges"][0]["gateway"]["devices"].remove("device-3")
    keys["edges"][0]["gateway"]["devices"].append("spare")  # it has no rows, and only predicts
    keys["edges"][0]["devices"].append("spare")
    keys["edges"][0]["min_devices"] = 3
    site.configure("gestures", keys)
    programs = {}
    for name in ("device-1", "device-2", "spare"):
        folder = site.home / name
        done = hierfl("micro", site.topology, "--name", name, "--language", "c", "--out", folder)
        assert done.returncode == 0 and "every 20 ms" in done.stdout, done.stderr
        programs[name] = build_sketch(folder, ACCELEROMETER)
        (folder / "flash").mkdir()
    spare = programs.pop("spare")
    for program in programs.values():
        # No recording has this class, so it can only come from a log that survives the restart.
        # The two logs have about as many windows as the recordings have of each other class.
        assert not perform_gesture(program, 15, GESTURE="tremble", SIMULATED_S="38")

    monkeypatch.setenv("HERTZ", "1")
    nodes = [site.start("cloud", "cloud"), site.start("device", "device-3")]
    site.start("edge", "edge-1", "--stay")
    first, second = (site.start_firmware(name, [file]) for name, file in programs.items())
    site.hold_after_round(2, second)
    first.kill()
    first.wait()
    first = site.start_firmware("device-1", [programs["device-1"]])
    second.send_signal(signal.SIGCONT)
    site.finish(*nodes)
    third = site.start_firmware("spare", [spare])
    stored = [f"{name} has stored the model" for name in (*programs, "spare")]
    site.wait(lambda: all(line in site.read_log("edge-1") for line in stored))
    for board in (first, second, third):
        board.kill()
        board.wait()

    weights = read_weights(site.out / "best.safetensors")  # `init` sets evaluate.prefer_best
    for program in (*programs.values(), spare):
        assert any(weights in file.read_bytes() for file in program.parent.glob("flash/*-[01].bin"))
        for gesture, hertz in {**GESTURES, "tremble": 15}.items():
            predicted = perform_gesture(program, hertz)
            print(gesture, predicted)
            assert predicted.count(gesture) > 0.9 * len(predicted)


def configure_one_board(site: FirmwareSite, keys: dict, port: str) -> None:
    keys["edges"][0] |= {
        "devices": ["mcu"],
        "gateway": {"devices": ["mcu"], "serial": {"mcu": port}},
    }
    site.configure("serial", keys)


def test_bare_metal_code_for_a_cortex_m0_learns_digits(
    site: FirmwareSite, terminal: tuple[int, str]
) -> None:
    """`pytest -s` prints the firmware's sizes."""
    require_programs("arm-none-eabi-gcc", "qemu-system-arm")
    keys = make_keys(site, name="ef-lion", lr=0.01, batch_size=16, rounds=8)
    keys["model"] = {"mlp": {"hidden": [16]}}
    keys["data"]["dataset"] = {"csv": {"target": "digit"}}
    configure_one_board(site, keys, terminal[1])
    pixels, digits = (part[:400] for part in load_digits(return_X_y=True))
    table = pd.DataFrame(pixels, columns=[f"p{i:02}" for i in range(64)]).assign(digit=digits)
    table.to_csv(site.folder / "data/mcu/rows.csv", index=False)
    folder = write_c_folder(site.config, site.home / "mcu", "mcu")
    rows = ",\n".join(f"{{{', '.join(map(str, row))}}}" for row in table.to_numpy())
    (folder / "src/rows.h").write_text(f"static const float ROWS[][65] = {{{rows}}};\n")

    options = "-std=c99 -mcpu=cortex-m0plus -mthumb -Os -ffunction-sections -fdata-sections"
    options += " -nostartfiles --specs=nano.specs -Wl,--gc-sections -Isrc -o firmware.elf"
    sources = [TEST_SOURCES / "bare_metal.c", *folder.glob("src/*.c"), "-lm"]
    script = ["-T", TEST_SOURCES / "bare_metal.ld"]
    run_build("arm-none-eabi-gcc", *WARNINGS, *options.split(), *script, *sources, cwd=folder)
    emulator = "qemu-system-arm -M mps2-an385 -display none -no-reboot -kernel firmware.elf"
    emulator += " -serial stdio -serial file:report"
    nodes = [site.start("cloud", "cloud"), site.start("edge", "shed", "--launched")]
    site.finish(site.start_firmware("mcu", emulator.split(), terminal[0]), *nodes)

    stack, *predicted, stored = (folder / "report").read_bytes().split(b"\n", 1 + len(table))
    weights = read_weights(site.out / "model.safetensors")
    assert weights in stored
    assert [*map(int, predicted)] == [*map(int, load_model(site.out).predict(table))]
    assert metrics(site.out)[-1]["accuracy"] > 0.8

    sections = run_build("arm-none-eabi-size", "-A", folder / "firmware.elf")
    sizes = {name: int(size) for name, size in re.findall(r"^\.(\w+) +(\d+)", sections, re.M)}
    flash = sizes["text"] + sizes["rodata"] + sizes["data"]
    ram = sizes["data"] + sizes["bss"] + int(stack)
    print(f"{flash} bytes of flash; {ram} of RAM, {int(stack)} of them on the stack")
    assert flash <= 24_000
    assert ram <= 16 * len(weights) // 4 + 8000


def test_the_sketch_learns_a_line_on_an_arduino_mega(
    site: FirmwareSite, terminal: tuple[int, str]
) -> None:
    """The Mega has 8 kB of RAM, an `int` of 16 bits, and a port that keeps 63 characters."""
    require_programs("arduino-builder", "qemu-system-avr")
    if not (ARDUINO_HARDWARE / "arduino/avr").exists():
        pytest.skip("the sketch is not tested without Debian's arduino-core-avr")
    keys = make_keys(site, "regression", lr=0.03, rounds=10)
    keys["model"] = "linear"
    keys["data"]["dataset"] = {"csv": {"target": "y", "features": ["x"]}}
    configure_one_board(site, keys, terminal[1])
    (site.folder / "data/mcu/rows.csv").unlink()
    folder = write_c_folder(site.config, site.home / "mcu", "mcu", log_rows=32, period_s=0.004)
    sketch = fill_in_sensors(folder, SENSOR)
    text = sketch.read_text()
    text = text.replace("void setup(", "void set_up_sketch(")
    text = text.replace("void loop(", "void run_sketch(")
    sketch.write_text(f"#define HIERFL_BUFFER_BYTES 2800\n{text}{BUSY_OWNER}")

    (site.home / "build").mkdir()
    places = {
        "hardware": ARDUINO_HARDWARE,
        "tools": "/usr/bin",
        "build-path": site.home / "build",
    }
    options = [f"-{name}={place}" for name, place in places.items()]
    options.append("-hardware=/usr/share/arduino-builder")  # has the recipe of ctags
    # Debian's core needs this macro, which its compiler defines only for C.
    options.append("-prefs=compiler.cpp.extra_flags=-DDECIMAL_DIG=9")
    run_build("arduino-builder", "-fqbn=arduino:avr:mega:cpu=atmega2560", *options, sketch)
    emulator = "qemu-system-avr -M mega2560 -display none -serial stdio"
    emulator += " -bios ../build/mcu.ino.elf"
    with open(terminal[1], "wb") as port:
        port.write(b"\n#>AAAA\n")  # the board must recover from a damaged frame
    site.start_firmware("mcu", emulator.split(), terminal[0])
    site.finish(site.start("cloud", "cloud"), site.start("edge", "shed", "--launched"))

    (expected,) = np.ravel(load_model(site.out).predict(pd.DataFrame({"x": [4]})))
    assert expected == pytest.approx(3 * 4 + 5, abs=1)
    with open(terminal[1], "rb") as port:
        answer = next(line for line in port if re.fullmatch(rb"\d\d\.\d\d\r\n", line))
    assert float(answer) == pytest.approx(expected, abs=0.01)
