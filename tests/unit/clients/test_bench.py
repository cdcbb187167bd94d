"""`hierfl device --bench`: what it says is what a run then does."""

from __future__ import annotations

import json
import resource
import socket
from pathlib import Path

import pytest

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.cli import main
from hierfl.clients.bench import (
    EDGE_TIME_PER_BALLOT_S,
    benchmark_device,
    estimate_step_seconds,
    format_benchmark,
)
from hierfl.cloud.views.base import View
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.planning.plan import resolve_config
from hierfl.process.resources import count_usable_cores

TINY = [
    "data.dataset=tests.support.samples.tiny:load",
    "model=mlp",
    "algorithm.rounds=2",
    "algorithm.edge_steps=3",
    "edges=[{name: east, devices: 3}, {name: west, devices: 2}]",
]


@pytest.mark.some(2)
@pytest.mark.parametrize("algorithm", sorted(BUILT_IN_ALGORITHMS))
def test_every_algorithm_votes_and_is_timed(algorithm: str) -> None:
    config = resolve_config(load_config(None, [*TINY, f"algorithm.name={algorithm}"]))
    pace = benchmark_device(config, "west-1", seconds=0.01)
    assert pace.gradient_s > 0 and pace.vote_s > 0
    assert pace.step_s > pace.vote_s
    # The peak covers this process, with all earlier tests. Linux counts it in KiB.
    peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    assert 100 << 20 < pace.peak_memory_bytes < 1.1 * peak_bytes


def test_a_device_alone_masks_nothing() -> None:
    edges = "edges=[{name: east, devices: 3}, {name: west, devices: 4}]"
    config = resolve_config(load_config(None, [*TINY, edges, "privacy.kind=secure-sum"]))
    assert benchmark_device(config, "west-1", seconds=0.01).vote_s > 0


@pytest.mark.medium
def test_the_benchmark_reports_the_traffic_of_a_real_run(tmp_path: Path) -> None:
    config = resolve_config(load_config(None, TINY))
    pace = benchmark_device(config, "east-0", seconds=0.01)
    run_in_memory(config, tmp_path, View())
    sent = json.loads((tmp_path / "summary.json").read_text())["bytes"]
    device_steps = 2 * 3 * 5
    assert (
        pace.sent_bytes_per_step * device_steps,
        pace.received_bytes_per_step * device_steps,
    ) == pytest.approx((sent["device_up"], sent["device_down"]))


def test_the_pace_of_the_federation() -> None:
    here = resolve_config(load_config(None, TINY))
    addresses = ["cloud.address='10.0.0.1:4700'", "security.insecure=true"]
    apart = resolve_config(load_config(None, [*TINY, *addresses]))
    assert estimate_step_seconds(apart, 0.5) == pytest.approx(0.5 + 3 * EDGE_TIME_PER_BALLOT_S)
    assert estimate_step_seconds(here, 0.5) == pytest.approx(
        (0.5 + EDGE_TIME_PER_BALLOT_S) * max(1, 5 / count_usable_cores())
    )


def test_the_benchmarks_printed_text() -> None:
    config = resolve_config(load_config(None, TINY))
    head, gradient, vote, sends, sent, pace, memory = format_benchmark(
        config, "east-0", benchmark_device(config, "east-0", seconds=0.01)
    )
    assert head.startswith("east-0: mlp of ") and "batch 64, 1 torch thread" in head
    assert "ms" in gradient and "ef-muon" in vote
    assert "a step" in sends and "Mbit/s" in sent
    assert "6 steps in 0:00" in pace and "all 5 devices on" in pace
    assert memory.endswith(("MB at its peak", "GB at its peak"))


def test_the_command_connects_to_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hierfl.clients.bench.MEASUREMENT_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as edge:
        edge.setblocking(False)
        address = f"edges.0.address='127.0.0.1:{edge.getsockname()[1]}'"
        (tmp_path / "t.yaml").write_text("edges: [{name: east, devices: 2}]\n")
        sets = [part for key in [*TINY, address] for part in ("--set", key)]
        with pytest.raises(SystemExit) as end:
            main(["device", "t.yaml", "--name", "east-0", "--bench", *sets])
        with pytest.raises(BlockingIOError):
            edge.accept()
    assert not end.value.code
    assert len(capsys.readouterr().out.splitlines()) == 7
    assert [file.name for file in tmp_path.iterdir()] == ["t.yaml"]
