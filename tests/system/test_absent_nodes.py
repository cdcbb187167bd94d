"""Nodes that are started by hand, and hang, sleep, or are gone: each wait has an end."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from hierfl.process.ports import PortReservations
from tests.support.nodes.harness import (
    ENVIRONMENT,
    TINY_DATASET,
    TINY_FOLDER,
    command,
    hierfl,
    metrics,
    summary,
)
from tests.support.nodes.warm_runs import make_node_command
from tests.support.waiting.events import LIMIT_S, wait_until
from tests.support.waiting.side_by_side import SideBySide

pytestmark = [pytest.mark.slow, pytest.mark.timeout(10 * LIMIT_S)]

TASK = """
import os, signal, threading
from hierfl.learning.training.tasks import Classification

class Faulty(Classification):
    '''The process of a device hangs or stops in its 4th step, once, if there is a file for that.'''
    steps = 0

    def loss(self, model, batch):
        self.steps += 1
        if self.steps == 4 and os.path.exists(fault := os.environ.get("FAULT", "")):
            os.rename(fault, f"{fault}.done")
            open("pid", "w").write(str(os.getpid()))
            threading.Event().wait() if fault == "hang" else os.kill(os.getpid(), signal.SIGSTOP)
        return super().loss(model, batch)
"""


class Nodes:
    """Two edges: `east` with the devices a and b, and `west` with c. They share a data set."""

    def __init__(self, folder: Path, addresses: list[str]) -> None:
        self.folder = folder
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self._addresses = addresses

    def configure(self, text: str) -> None:
        cloud, east, west = self._addresses
        self._make_command = make_node_command if "repeat:" in text else command
        (self.folder / "faulty.py").write_text(TASK)
        (self.folder / "t.yaml").write_text(
            "name: t\ntask: faulty:Faulty\nmodel: mlp\n"
            f"data: {{dataset: {TINY_DATASET}, root: '{TINY_FOLDER}'}}\n"
            f"algorithm: {{edge_steps: 3, rounds: 6}}\ncloud: {{address: '{cloud}'}}\nedges:\n"
            f"- {{name: east, address: '{east}', devices: [a, b]}}\n"
            f"- {{name: west, address: '{west}', devices: [c]}}\n{text}\n"
        )

    def start(self, *names: str, fault: str = "", options: tuple[str, ...] = ()) -> None:
        if fault:
            (self.folder / fault).touch()
        for name in names:
            role = {"cloud": "cloud", "east": "edge", "west": "edge"}.get(name, "device")
            own = "--out=runs" if role == "cloud" else f"--name={name}"
            with (self.folder / f"{name}.log").open("ab") as log:
                self.running[name] = subprocess.Popen(
                    self._make_command(role, "t.yaml", own, *options),
                    cwd=self.folder,
                    stdout=log,
                    stderr=log,
                    stdin=subprocess.DEVNULL,
                    env=ENVIRONMENT | {"FAULT": fault},
                    start_new_session=True,
                )

    def kill(self, *names: str) -> None:
        for name in names:
            node = self.running.pop(name)
            if node.poll() is None:
                os.killpg(node.pid, signal.SIGKILL)
            node.wait(LIMIT_S)

    def wake(self) -> None:
        os.kill(int((self.folder / "pid").read_text()), signal.SIGCONT)

    def text(self, file: str) -> str:
        return (self.folder / file).read_text() if (self.folder / file).exists() else ""

    def wait_for(self, file: str, text: str = "\n") -> None:
        wait_until(lambda: text in self.text(file), 3 * LIMIT_S)

    def has_model(self, name: str, run: str) -> bool:
        kept = json.loads(self.text(f".hierfl/t/{name}.model/model.json") or "{}")
        return kept.get("model_sha256") == summary(self.folder / run)["model_sha256"]


@contextmanager
def open_nodes(folder: Path) -> Iterator[Nodes]:
    with PortReservations() as ports:
        nodes = Nodes(folder, [ports.reserve_port("", "127.0.0.1:0") for _ in range(3)])
        try:
            yield nodes
        finally:
            nodes.kill(*nodes.running)


side_by_side = SideBySide(at_once=4, set_up=open_nodes)


@side_by_side
def test_a_run_goes_on_without_an_edge_whose_only_device_hangs(nodes: Nodes) -> None:
    nodes.configure("repeat: {every: 1h}\nquorum: {step_timeout: 15, round_timeout: 45}")
    nodes.start("cloud", "east", "west", "a", "b")
    nodes.start("c", fault="hang")
    nodes.wait_for("cloud.log", "c did not answer within 45 s")
    nodes.kill("cloud")  # or it would wait a minute
    nodes.start("cloud")
    nodes.wait_for("runs/1/summary.json")
    first, *_, last = metrics(nodes.folder / "runs/1")
    assert (first["quorum"], last["quorum"]) == ({"east": 2, "west": 1}, {"east": 2})
    wait_until(lambda: nodes.has_model("west", "runs/1"), 3 * LIMIT_S)


@side_by_side
def test_the_pause_has_a_device_that_has_slept_and_lacks_one_that_dies(nodes: Nodes) -> None:
    nodes.configure(
        "repeat: {every: 1h}\nquorum: {step_timeout: 5, heartbeat: 3}\nnotify: cat >> notified"
    )
    nodes.start("cloud", "east", "west", "b", "c")
    nodes.start("a", fault="sleep")
    nodes.wait_for("east.log", "waiting for the next run")
    nodes.wait_for("notified", "a is missing")
    nodes.wait_for("cloud.log", "waits for run 2")
    nodes.wake()
    wait_until(lambda: nodes.has_model("a", "runs/1"), 3 * LIMIT_S)
    nodes.wait_for("notified", "a is attached")
    before = len(nodes.text("notified"))
    nodes.kill("b")
    wait_until(lambda: "b is missing" in nodes.text("notified")[before:])
    *_, following, absent = hierfl("status", str(nodes.folder / "runs")).stdout.splitlines()
    assert following.startswith("waiting for run 2, which begins at")
    assert absent.split()[:2] == ["b", "missing"]


@pytest.mark.parametrize(("stays", "heartbeat"), [(True, 600), (False, 600), (False, 5)])
@side_by_side
def test_a_device_that_dozes_at_the_end_gets_the_model_or_says_so(
    nodes: Nodes, stays: bool, heartbeat: int
) -> None:
    nodes.configure(
        f"quorum: {{devices: 0.5, step_timeout: 20, max_missed: 1, heartbeat: {heartbeat}}}"
    )
    # Without a goodbye, the device waits for `round_timeout`. With the short heartbeat it gets
    # none; with the long one, gRPC drops it if a write to the closed socket comes before the read.
    nodes.start("a", fault="sleep", options=("--set=quorum.round_timeout=45",))
    nodes.start("west", "b", "c")
    nodes.start("east", options=("--stay",) if stays else ())
    nodes.start("cloud")
    nodes.wait_for("east.log", "the run is over")
    nodes.wake()
    assert nodes.running["a"].wait(LIMIT_S) == (0 if stays else 1)
    assert nodes.has_model("a", "runs") == stays
    assert ("does not have its model" in nodes.text("a.log")) != stays
    if not stays:  # the remedy of the error
        assert [nodes.running[name].wait(LIMIT_S) for name in ("cloud", "east")] == [0, 0]
        nodes.start("cloud", "east", options=("--stay",))
        nodes.start("a")
        assert nodes.running["a"].wait(2 * LIMIT_S) == 0
        assert nodes.has_model("a", "runs")


@side_by_side
def test_the_page_of_a_cloud_that_stays_keeps_the_port_that_the_kernel_chose(nodes: Nodes) -> None:
    nodes.configure("")
    nodes.start("cloud", options=("--stay", "--page=127.0.0.1:0"))
    nodes.start("east", "west", "a", "b", "c")
    wait_until(lambda: nodes.text("cloud.log").count("page: ") == 2, 3 * LIMIT_S)
    during, after = (line for line in nodes.text("cloud.log").splitlines() if "page: " in line)
    assert during == after


@side_by_side
def test_a_single_run_waits_for_a_device_and_ends_all_when_it_is_finished(nodes: Nodes) -> None:
    everybody = "cloud", "east", "west", "a", "b", "c"
    nodes.configure("quorum: {heartbeat: 3}")
    nodes.start("cloud", "west", "b", "c")
    nodes.start("a", fault="sleep")
    nodes.wait_for("cloud.log", "listening at")  # or the edge, which starts faster, gives up
    nodes.start("east", options=("--set=quorum.round_timeout=15", "--set=quorum.step_timeout=20"))
    nodes.wait_for("east.log", "still waiting for a")
    assert all(node.poll() is None for node in nodes.running.values())
    nodes.kill(*everybody)
    for _ in range(2):  # the second time, there is nothing to do
        nodes.start(*everybody)
        assert [nodes.running[name].wait(2 * LIMIT_S) for name in everybody] == [0] * 6
    assert all(nodes.has_model(name, "runs") for name in everybody[1:])
