"""Runs in memory on all cores: the bits of one process, and workers that end in any way."""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from hierfl.cloud.views.base import EdgeProgress, Event, RoundEvaluated, View
from hierfl.config import Config, load_config
from hierfl.deploy.launcher import in_process
from hierfl.deploy.launcher.in_process import count_worker_cores, run_in_memory
from hierfl.deploy.launcher.workers import WorkerEventRelay, _WorkerProcess
from hierfl.errors import RunFailed
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.learning.training.node_data import load_all_node_data
from hierfl.link.frames import WireFrame
from hierfl.planning.plan import resolve_config

SETS = [
    "runtime=memory",
    "model=mlp",
    "data.dataset=tests.support.samples.tiny:load",
    "algorithm.rounds=3",
    "algorithm.edge_steps=4",
    "edges=[{name: a, devices: 2}, {name: b, devices: 1}, {name: c, devices: 1}]",
]


def config(*sets: str) -> Config:
    configure_torch()
    return resolve_config(load_config(None, [*SETS, *sets]))


class Recorder(View):
    """Keeps the events."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def handle(self, event: Event) -> None:
        """See `View`."""
        self.events.append(event)


class Killer(Recorder):
    """Kills the workers after the first round."""

    def handle(self, event: Event) -> None:
        """See `View`."""
        if isinstance(event, RoundEvaluated) and event.metrics.round == 1:
            for pid in children():
                os.kill(pid, signal.SIGKILL)


def children() -> set[int]:
    """Return the processes that this one has forked."""
    text = Path(f"/proc/self/task/{os.getpid()}/children").read_text()
    return {int(pid) for pid in text.split()}


def on(cores: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_process, "count_worker_cores", lambda config, held: cores)


@pytest.mark.medium
@pytest.mark.parametrize("algorithm", ["hier-signsgd", "ef-muon"])
def test_any_number_of_workers_gives_the_same_bits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, algorithm: str
) -> None:
    before, found = children(), []
    for cores in (1, 2, 8):
        on(cores, monkeypatch)
        recorder, out = Recorder(), tmp_path / str(cores)
        out.mkdir()
        run_in_memory(config(f"algorithm.name={algorithm}"), out, recorder)
        summary = json.loads((out / "summary.json").read_text())
        edges = {event.edge for event in recorder.events if isinstance(event, EdgeProgress)}
        found.append((summary["model_sha256"], summary["bytes"], edges))
    assert found[0] == found[1] == found[2]
    assert found[0][2] == {"a", "b", "c"}
    assert children() == before


def test_a_killed_worker_is_a_clear_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    on(2, monkeypatch)
    before = children()
    with pytest.raises(RunFailed, match=r"the process of (a, c|b) has ended"):
        run_in_memory(config("algorithm.rounds=1000"), tmp_path, Killer())
    assert children() == before


def test_warnings_of_a_worker_are_logged_here(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    on(2, monkeypatch)
    with caplog.at_level(logging.WARNING), pytest.raises(RunFailed):
        run_in_memory(config("algorithm.name=hier-sgd", "algorithm.lr=1e30"), tmp_path, View())
    assert "abstains: its gradient of round" in caplog.text


def test_a_worker_can_write_while_a_thread_of_the_cloud_holds_the_terminal(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    terminal = threading.Lock()

    def answer(frame: WireFrame) -> WireFrame:
        print("an overflow", file=sys.stderr, flush=True)
        return frame

    stream = SimpleNamespace(write=lambda text: terminal.acquire(), flush=lambda: None)
    relay = WorkerEventRelay(View())
    with terminal, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stream)
        worker = _WorkerProcess({"a": SimpleNamespace(answer=answer)}, [], relay)
    with worker.connection:
        try:
            assert worker.call_child("a", WireFrame(b"ballot")) == WireFrame(b"ballot")
        finally:
            worker.kill()
    assert "an overflow" in capfd.readouterr().err


def test_the_users_code_is_called_in_one_process(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    held, _ = load_all_node_data(config())
    assert count_worker_cores(config(), held) == len(os.sched_getaffinity(0))
    assert count_worker_cores(config("task=mine:Logs"), held) == 1, "its files would be cut off"
    monkeypatch.setattr(in_process, "count_gpus", lambda: 1)
    assert count_worker_cores(config(), held) == 1
    monkeypatch.undo()
    train = held["a-0"].train
    assert train is not None
    monkeypatch.setattr(train, "runs_user_code", True, raising=False)
    assert count_worker_cores(config(), held) == 1
