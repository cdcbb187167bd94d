"""Federations with boards: their client under `python -S -I` and MicroPython, with faults."""

from __future__ import annotations

import csv
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tty
from collections.abc import Iterator
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path

import numpy as np
import pytest

from hierfl.clients.micro.board_folder import BoardOptions, write_board_folder
from hierfl.runs.node_table import read_node_table
from tests.support.boards.board_site import LIMIT_S, Site, find_gateway, make_keys
from tests.support.boards.boards import BEST_COMMAND, CPYTHON_COMMAND, hierfl_micro, write_rows
from tests.support.nodes.harness import ROOT, hierfl, metrics, summary
from tests.support.waiting.events import wait_until
from tests.support.waiting.side_by_side import SideBySide

SENSOR_PROGRAM = """
import random, sys, time
sys.path.append(".")
import hierfl_micro

def classify(x):
    return "far" if abs(x) > 1 else "near"

client = hierfl_micro.Client()
random.seed(1)
recorded = runs = 0
quick_rows = 200
recorded_at = time.time()
while runs < 3:
    if quick_rows or time.time() - recorded_at > 0.2:
        x = random.uniform(-2 if runs else 0, 2)  # the first run sees only half of the range
        client.record({"n": recorded, "x": x, "place": classify(x)})
        recorded += 1
        recorded_at = time.time()
        quick_rows = max(0, quick_rows - 1)
        client.poll()
    else:
        client.serve(0.05)
    if client.runs > runs:
        runs += 1
        quick_rows = 300
        grid = [i / 25 - 1.98 for i in range(100)]
        print("accuracy", sum([client.model.predict([x]) == classify(x) for x in grid]))
client.close()
print("recorded", recorded, "lost", client.log.lost_rows)
"""

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]


def format_logs(folder: Path) -> str:
    logs = sorted(folder.glob("*/*.log"))
    return "\n".join(f"--- {log}\n{log.read_text()[-3000:]}" for log in logs)


@contextmanager
def open_site(folder: Path) -> Iterator[Site]:
    try:
        with ExitStack() as stack:
            yield Site(folder, stack)
    except Exception as error:
        error.add_note(format_logs(folder))  # a print would go to the first test's output
        raise


side_by_side = SideBySide(at_once=3, set_up=open_site)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with open_site(tmp_path) as site:
        yield site
    print(format_logs(tmp_path))  # shown if the test has failed


def check_node_table(site: Site) -> None:
    """Assert that the board's rows are estimates, and that the rows of the Pi are measured."""
    rows = read_node_table(site.out / "nodes.csv")
    board = [row for row in rows if row.node == "b-1"][-1]
    assert board.estimated == ("compute_s",) and board.bytes_up is None
    pi = [row for row in rows if row.node == "pi"]
    assert pi[-1].transfer_s is not None and pi[-1].bytes_up
    # One phase can have 0: preparing a minibatch during a transfer counts as computing.
    assert sum(row.transfer_s or 0 for row in pi) > 0


@pytest.mark.medium
def test_boards_vote_beside_pytorch_over_tls(site: Site) -> None:
    keys = make_keys(site)
    keys["edges"][0]["devices"] = ["pi", "b-1", "b-2"]
    site.configure("mixed", keys, tls=True)
    # With --launched, the edge starts no PyTorch to save the model.
    nodes = [site.start("cloud", "cloud"), site.start("edge", "shed", "--launched")]
    nodes.append(site.start("device", "pi"))
    site.wait(lambda: "the gateway of shed listens" in site.read_log("shed"))
    assert not any("libtorch" in part.path for part in find_gateway(site).memory_maps())
    site.finish(site.start_board("b-1"), site.start_board("b-2", CPYTHON_COMMAND), *nodes)
    assert site.has_model("b-1") and site.has_model("b-2")
    assert metrics(site.out)[-1]["accuracy"] > 0.6  # the most frequent class has 0.38
    check_node_table(site)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["hier-signsgd", "ef-lion"])
@side_by_side
def test_kills_of_board_gateway_and_edge_leave_the_same_model(site: Site, algorithm: str) -> None:
    models = []
    for has_faults in (False, True):
        keys = make_keys(site, name=algorithm, rounds=24, batch_size=32)
        site.configure(f"faults-{has_faults}", keys)
        cloud = site.start("cloud", "cloud")
        edge = site.start("edge", "shed", "--launched")
        boards = [site.start_board("b-1"), site.start_board("b-2", CPYTHON_COMMAND)]
        if has_faults:
            for round_, victim in ((2, "board"), (9, "gateway"), (16, "edge")):
                site.hold_after_round(round_, boards[1])
                if victim == "board":
                    boards[0].kill()
                    boards[0] = site.start_board("b-1")
                elif victim == "gateway":
                    find_gateway(site).kill()
                else:
                    edge.handle.kill()
                    wait_until(lambda: edge.exit_code is not None)  # noqa: B023
                    edge = site.start("edge", "shed", "--launched")
            boards[1].send_signal(signal.SIGCONT)
        site.finish(*boards, cloud, edge)
        assert site.has_model("b-1") and site.has_model("b-2")
        models.append(summary(site.out)["model_sha256"])
    assert models[0] == models[1]
    # The killed edge's gateway has left the boards to the new one.
    assert "b-1 is connected" in site.read_log("shed").rpartition("the gateway of shed listens")[2]


@pytest.mark.slow
@side_by_side
def test_late_ballots_of_a_board_that_is_held_up_count(site: Site) -> None:
    keys = make_keys(site, name="ef-lion", lr=0.015, rounds=12)
    keys["edges"][0]["devices"] = ["pi", "b-1", "b-2"]
    keys["quorum"] = {"devices": 0.6, "late": "count"}
    site.configure("late", keys)
    nodes = [site.start("cloud", "cloud"), site.start("edge", "shed", "--launched")]
    nodes.append(site.start("device", "pi"))
    boards = [site.start_board("b-1"), site.start_board("b-2", CPYTHON_COMMAND)]
    site.hold_after_round(2, boards[1])
    boards[1].send_signal(signal.SIGCONT)
    site.finish(*boards, *nodes)
    assert site.has_model("b-1") and site.has_model("b-2")
    assert all(share["ballots"] >= 12 for share in summary(site.out)["device_shares"].values())
    assert metrics(site.out)[-1]["accuracy"] > 0.6


@pytest.mark.slow
@side_by_side
def test_serial_ports_below_a_region_with_a_reboot(site: Site) -> None:
    terminals = [os.openpty() for _ in range(2)]
    for _, port in terminals:
        tty.setraw(port)
    keys = make_keys(site, "regression", name="ef-lion", lr=0.015, rounds=6)
    ports = {f"b-{i}": os.ttyname(port) for i, (_, port) in enumerate(terminals, 1)}
    keys["edges"][0]["gateway"]["serial"] = ports
    keys["edges"] = [{"name": "land", "rounds": 2, "edges": keys["edges"]}]
    keys["evaluate"] = {"metric": "r2"}
    site.configure("serial", keys)
    nodes = [site.start("cloud", "cloud")]
    nodes += [site.start("edge", name, "--launched") for name in ("land", "shed")]
    first = site.start_board("b-1", port=terminals[0][0])
    second = site.start_board("b-2", CPYTHON_COMMAND, terminals[1][0])
    site.hold_after_round(1, first)
    first.kill()
    first.wait()
    site.finish(site.start_board("b-1", port=terminals[0][0]), second, *nodes)
    # Below a region, all nodes have its compressed copy of the cloud's model.
    (checkpoint,) = site.home.glob("state/*/shed.*.state")
    for name in ports:
        last_weights = (site.home / name / hierfl_micro.MODEL_FILE).read_bytes()[-204:-4]
        assert last_weights in checkpoint.read_bytes()
    assert metrics(site.out)[-1]["r2"] > 0.2  # one of the two targets is noise: 0.5 at best
    for descriptor in (end for pair in terminals for end in pair):
        os.close(descriptor)


@pytest.mark.slow
@side_by_side
def test_a_quorum_goes_on_without_a_wrong_certificate_and_the_board_gets_the_model_later(
    site: Site,
) -> None:
    keys = make_keys(site, "reconstruction", rounds=4, round_time="1s")
    keys["edges"][0]["min_devices"] = 1
    keys["quorum"] = {"devices": 0.5, "step_timeout": 10}
    keys["evaluate"] = {"keep_best": True}
    site.configure("quorum", keys, tls=True)
    for file in (*(site.home / "b-1").glob("key.*"), *(site.home / "b-1").glob("certificate.*")):
        shutil.copy(file, site.home / "b-2")
    cloud = site.start("cloud", "cloud")
    site.start("edge", "shed", "--stay")
    refused = site.start_board("b-2")
    site.wait(lambda: "its certificate is for another node" in site.read_log("b-2"))
    assert refused.poll() is None  # on a microcontroller, an exit would be a reboot
    refused.kill()
    site.finish(site.start_board("b-1"), cloud)
    best = site.out / "best.safetensors"
    assert site.has_model("b-1", best)

    site.wait((site.home / "state/shed.model").exists)
    write_board_folder(site.config, "b-2", site.home / "b-2", BoardOptions())
    site.finish(site.start_board("b-2"))
    assert site.has_model("b-2", best)


@pytest.mark.slow
@side_by_side
def test_repeated_runs_read_the_new_rows(site: Site) -> None:
    keys = make_keys(site, rounds=2, participation=0.5, weight_decay=0.01, tie="keep")
    keys["repeat"] = {"every": "1s", "accept_worse": True}
    site.configure("repeat", keys)
    site.start("cloud", "cloud")
    site.start("edge", "shed")
    site.start_board("b-1")
    site.start_board("b-2", CPYTHON_COMMAND)
    site.wait((site.home / "b-1" / hierfl_micro.MODEL_FILE).exists)
    write_rows(site.folder / "more", 9)
    (site.folder / "more/rows.csv").rename(site.home / "b-1/data/later.csv")
    site.wait((site.out / "2/summary.json").exists)
    site.wait(lambda: site.has_model("b-1", site.out / "2/model.safetensors"))
    facts = [json.loads((site.out / run / "model.json").read_text()) for run in "12"]
    assert facts[1]["learnt_from"]["examples"] > facts[0]["learnt_from"]["examples"] + 90
    for run in "12":
        assert set(read_node_table(site.out / run / "nodes.csv").column("round")) == {1, 2}


@pytest.mark.slow
@side_by_side
def test_a_board_records_through_three_runs_and_a_killed_gateway(site: Site) -> None:
    # The rows of a run depend on timing, so training must converge on any of them.
    keys = make_keys(site, name="ef-lion", lr=0.01, rounds=48, batch_size=16)
    keys["data"]["dataset"] = {"csv": {"target": "place", "features": ["x"]}}
    keys["edges"] = [{"name": "shed", "devices": ["b-1"], "gateway": {"devices": ["b-1"]}}]
    keys["repeat"] = {"every": "1s", "accept_worse": True}
    site.configure("sensor", keys)
    flash = site.home / "b-1"
    write_board_folder(site.config, "b-1", flash, BoardOptions(log_rows=100_000))
    shutil.rmtree(flash / "data")
    (flash / "main.py").write_text(SENSOR_PROGRAM)
    board = site.start_board("b-1")
    site.start("cloud", "cloud")
    site.start("edge", "shed")
    site.out /= "2"
    site.hold_after_round(2, board)
    find_gateway(site).kill()
    board.send_signal(signal.SIGCONT)
    site.finish(board)

    printed = site.read_log("b-1")
    numbers = [
        int(row["n"]) for row in csv.DictReader(next(flash.glob("log/*")).read_text().split())
    ]
    assert f"recorded {len(numbers)} lost 0" in printed and numbers == [*range(len(numbers))]
    first, _, third = map(int, re.findall(r"accuracy (\d+)", printed))
    assert first < 80 and third > 90
    last_run = site.out.with_name("3") / "model.safetensors"
    site.wait(last_run.exists)
    assert site.has_model("b-1", last_run)


@pytest.mark.slow
@side_by_side
def test_devices_beside_a_board_fail_over_with_balanced_classes_and_gaps(site: Site) -> None:
    keys = make_keys(site, name="ef-lion", rounds=20)
    keys |= {"failover": {"after": 3}, "loss": {"balance": True}}
    keys["data"]["dataset"] = {"csv": {**keys["data"]["dataset"]["csv"], "missing": "mean"}}
    keys["edges"] = [
        {"name": "shed", "devices": ["b-1"], "gateway": {"devices": ["b-1"]}},
        {"name": "barn", "devices": ["pi"]},
    ]
    site.configure("failover", keys)
    for file in (site.home / "b-1/data/rows.csv", site.folder / "data/pi/rows.csv"):
        file.write_text(file.read_text() + "300,fine,0,,0.3,1000\n" * 3)
    board = site.start_board("b-1")
    nodes = [site.start("cloud", "cloud"), site.start("edge", "shed", "--launched")]
    nodes.append(site.start("device", "pi"))
    barn = site.start("edge", "barn", "--launched")
    site.hold_after_round(2, board)
    barn.handle.kill()
    board.send_signal(signal.SIGCONT)
    site.finish(board, *nodes)
    assert site.has_model("b-1") and "pi" in site.read_log("shed").split()
    assert metrics(site.out)[-1]["accuracy"] > 0.7  # the most frequent class has 0.38
    check_node_table(site)


@pytest.mark.slow
@pytest.mark.parametrize("task", ["classification", "reconstruction"])
def test_windows_and_alarms_beside_pytorch(site: Site, task: str) -> None:
    keys = make_keys(site, task, name="ef-lion", lr=0.02)
    keys["data"]["dataset"] = {"csv": {"target": "state", "features": ["x", "y"]}}
    keys["edges"] = [{"name": "shed", "devices": ["pi", "b-1"], "gateway": {"devices": ["b-1"]}}]
    if task == "classification":
        keys["model"] = "statistics"
        keys["data"] |= {"window": 10, "stride": 5}
    else:
        keys["evaluate"] = {"false_alarms": 0.05}
    site.configure(task, keys)
    generator = np.random.default_rng(0)
    strengths = np.tile(np.repeat([1, 3 if task == "classification" else 1], 40), 12)
    for folder in (site.home / "b-1/data", site.folder / "data/pi"):
        xs = strengths * generator.normal(size=len(strengths))
        rows = np.column_stack([xs, xs + generator.normal(0, 0.1, len(xs)), strengths])
        np.savetxt(folder / "rows.csv", rows, "%.4g", ",", header="x,y,state", comments="")
    nodes = [site.start("cloud", "cloud"), site.start("edge", "shed", "--launched")]
    site.finish(site.start("device", "pi"), site.start_board("b-1"), *nodes)
    assert site.has_model("b-1")
    with chdir(site.home / "b-1"):
        model = hierfl_micro.load_model()
    later = generator.normal(size=(400, 10, 1)) + generator.normal(0, [0, 0.1], (400, 10, 2))
    if task == "classification":
        assert metrics(site.out)[-1]["accuracy"] > 0.9
        for strength in (1, 3):
            answers = [model.predict(window) for window in (strength * later).tolist()]
            assert answers.count(str(strength)) > 0.85 * len(answers)
    else:
        assert 0.01 < np.mean([*map(model.is_alarm, later.reshape(-1, 2).tolist())]) < 0.1
        assert model.is_alarm([1, -1])  # each value is usual, but not their pair


@pytest.mark.slow
def test_the_example_as_its_readme_says(tmp_path: Path) -> None:
    here = tmp_path / "pico"
    shutil.copytree(ROOT / "examples/pico", here, ignore=shutil.ignore_patterns("data", "runs"))
    subprocess.run([sys.executable, "make_data.py"], cwd=here, check=True)
    done = hierfl("run", "topology.yaml", "--out", "run", cwd=here, timeout=LIMIT_S)
    assert done.returncode == 0, done.stderr
    assert metrics(here / "run")[-1]["accuracy"] > 0.9
    command = [*BEST_COMMAND, here / "predict.py"]
    printed = subprocess.check_output(command, cwd=here / "run/checkpoints/pico-1.board")
    assert printed == b"thirsty\n"
