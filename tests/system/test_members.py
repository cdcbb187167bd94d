"""Devices and edges that join a running federation, and leave it."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from hierfl.cloud.views.base import View
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.planning.plan import resolve_config
from hierfl.process.ports import PortReservations
from tests.support.apps.stock_apps import APPS
from tests.support.nodes.harness import (
    ENVIRONMENT,
    TINY,
    TINY_DATA,
    command,
    hierfl,
    metrics,
    nodes,
    started,
    summary,
)
from tests.support.waiting.events import LIMIT_S, line_with, wait_until

pytestmark = pytest.mark.system


# A device is stopped while a newcomer starts. It must keep its connection for that long.
LONG_HEARTBEAT = ["--set", f"quorum.heartbeat={2 * LIMIT_S}"]


def process(out: Path, name: str) -> tuple[int, list[str]]:
    """Return the process of a node: its id and its arguments."""
    return next(
        (pid, text.split()[1:]) for pid, text in nodes(out).items() if f"--name {name} " in text
    )


@contextmanager
def one_more(out: Path) -> Iterator[None]:
    """Let the device e-7 join the edge `e`; it is killed at the end of the block."""
    other, arguments = process(out, "e-1")
    os.kill(other, signal.SIGSTOP)  # the edge waits for it: two devices are needed
    arguments[arguments.index("e-1")] = "e-7"
    late = subprocess.Popen(command(*arguments), env=ENVIRONMENT)
    try:
        log = (out / "logs" / "e.log").read_text
        wait_until(lambda: "e-7 connected" in log())
        os.kill(other, signal.SIGCONT)
        yield
    finally:
        late.kill()
        late.wait(LIMIT_S)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_device_joins_and_leaves_and_the_run_can_be_replayed(tmp_path: Path) -> None:
    sets = [
        *TINY,
        *LONG_HEARTBEAT,
        "--set",
        "algorithm.rounds=120",
        "--set",
        "edges=[{name: e, devices: 9, least: 2}]",
    ]
    with started("run", *sets, "--out", str(tmp_path)) as run:
        line_with(run, "round   3/")
        with one_more(tmp_path):
            line_with(run, "round  60/")
        _, errors = run.communicate(timeout=LIMIT_S)
    assert run.returncode == 0, errors
    voters = [line["quorum"]["e"] for line in metrics(tmp_path)]
    assert (voters[0], max(voters), voters[-1]) == (2, 3, 2)
    again = hierfl("replay", str(tmp_path), timeout=180)
    assert again.returncode == 0, again.stdout + again.stderr
    assert f"model {summary(tmp_path)['model_sha256']}: the same bits" in again.stdout


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_new_device_takes_a_free_name_and_keeps_it(tmp_path: Path) -> None:
    """Its certificate is for the edge, which is killed meanwhile."""
    certs, out = tmp_path / "certs", tmp_path / "run"
    with PortReservations() as ports:
        address = ports.reserve_port("", "127.0.0.1:0")
        edge = f"{{name: garden, address: '{address}', devices: any, least: 2}}"
        sets = [*TINY, "--set", "algorithm.rounds=200", "--set", "restart=always"]
        sets += ["--set", f"edges=[{edge}]"]
        topology = tmp_path / "open.yaml"
        topology.write_text(load_config(None, sets[1::2]).to_yaml())
        add = ("--add", "garden/kitchen", "--add", "garden/hall")
        done = hierfl("certs", str(topology), "--out", str(certs), *add)
        assert done.returncode == 0, done.stderr
        secure = ("--set", f"security.certs={certs}")
        with started("run", str(topology), *secure, "--out", str(out)) as run, ExitStack() as late:
            line_with(run, "round   3/")
            other, _ = process(out, "garden-1")
            os.kill(other, signal.SIGSTOP)  # the edge waits for it: two devices are needed
            for name in ("kitchen", "hall"):
                state = ("--state", str(tmp_path / name))
                joins = ("join", address, "--name", name, "--edge", "garden", "--certs", str(certs))
                device = subprocess.Popen(command(*joins, *state), env=ENVIRONMENT)
                late.callback(device.wait, LIMIT_S)
                late.callback(device.kill)
            log = (out / "logs" / "garden.log").read_text
            wait_until(lambda: log().count("takes part as") == 2)
            os.kill(process(out, "garden")[0], signal.SIGKILL)
            wait_until(lambda: "garden-99 connected at" in log() and "garden-98 connected" in log())
            os.kill(other, signal.SIGCONT)
            wait_until(lambda: metrics(out)[-1]["quorum"]["garden"] == 4)
            late.close()
            _, errors = run.communicate(timeout=LIMIT_S)
    assert run.returncode == 0, errors
    names = json.loads((out / "checkpoints" / "garden.names.json").read_text())
    assert {*names.values()} == {"kitchen", "hall"} and {*names} == {"garden-98", "garden-99"}


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_an_edge_joins_and_leaves_and_the_run_can_be_replayed(tmp_path: Path) -> None:
    sets = [
        *TINY,
        *LONG_HEARTBEAT,
        "--set",
        "algorithm.rounds=150",
        "--set",
        "cloud.least=1",
        "--set",
        "edges=[{name: a, devices: 2}, {name: b, devices: 1}]",
    ]
    with started("run", *sets, "--out", str(tmp_path)) as run, ExitStack() as late:
        line_with(run, "round   3/")
        device, _ = process(tmp_path, "a-1")
        os.kill(device, signal.SIGSTOP)  # the run waits for it
        for there, name in (("a", "b"), ("a-0", "b-0")):
            _, arguments = process(tmp_path, there)
            arguments[arguments.index(there)] = name
            joins = subprocess.Popen(command(*arguments), env=ENVIRONMENT)
            late.callback(joins.wait, LIMIT_S)
            late.callback(joins.kill)
        log = (tmp_path / "logs" / "cloud.log").read_text
        wait_until(lambda: "b connected" in log())
        os.kill(device, signal.SIGCONT)
        wait_until(lambda: "b" in metrics(tmp_path)[-1]["quorum"])
        late.close()
        _, errors = run.communicate(timeout=LIMIT_S)
    assert run.returncode == 0, errors
    voters = [line["quorum"] for line in metrics(tmp_path)]
    assert voters[0] == voters[-1] == {"a": 2} and {"a": 2, "b": 1} in voters
    again = hierfl("replay", str(tmp_path), timeout=180)
    assert again.returncode == 0, again.stdout + again.stderr
    assert f"model {summary(tmp_path)['model_sha256']}: the same bits" in again.stdout


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_device_of_a_flower_app_joins_and_leaves(tmp_path: Path) -> None:
    file = tmp_path / "tree.yaml"
    config = {"num-server-rounds": 300, "results": str(tmp_path / "results.json")}
    app = {"path": str(APPS / "numpy"), "run_config": config}
    edges = [{"name": "e", "devices": 9, "least": 2}, {"name": "f", "devices": 1}]
    file.write_text(json.dumps({"app": app, "edges": edges}))
    out = tmp_path / "run"
    with started("run", str(file), "--out", str(out)) as run:
        line_with(run, "[ROUND 3/")
        with one_more(out):
            wait_until(lambda: metrics(out)[-1]["quorum"] == {"e": 3, "f": 1})
        _, errors = run.communicate(timeout=LIMIT_S)
    assert run.returncode == 0, errors
    voters = [line["quorum"] for line in metrics(out)]
    assert voters[0] == voters[-1] == {"e": 2, "f": 1}


@pytest.mark.slow
def test_a_run_that_an_edge_never_joined_can_be_replayed(tmp_path: Path) -> None:
    sets = [
        *TINY,
        "--set",
        "algorithm.rounds=3",
        "--set",
        "cloud.least=1",
        "--set",
        "edges=[{name: a, devices: 2}, {name: b, devices: 1}]",
    ]
    assert hierfl("run", *sets, "--out", str(tmp_path)).returncode == 0
    again = hierfl("replay", str(tmp_path))
    assert again.returncode == 0, again.stdout + again.stderr
    assert "the same bits" in again.stdout and "has no record" not in again.stdout


@pytest.mark.slow
def test_if_nobody_joins_or_leaves_the_model_is_that_of_fixed_devices(tmp_path: Path) -> None:
    fixed = tmp_path / "fixed"
    fixed.mkdir()
    sets = [*TINY_DATA, "model=mlp", "algorithm.rounds=3"]
    edges = "edges=[{{name: e, devices: 3{}}}]"
    run_in_memory(
        resolve_config(load_config(None, [*sets, edges.format(""), "runtime=memory"])),
        fixed,
        View(),
    )
    arguments = [part for text in (*sets, edges.format(", least: 3")) for part in ("--set", text)]
    done = hierfl("run", *arguments, "--out", str(tmp_path / "run"))
    assert done.returncode == 0, done.stderr
    assert summary(tmp_path / "run")["model_sha256"] == summary(fixed)["model_sha256"]
