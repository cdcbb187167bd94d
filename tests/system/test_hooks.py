"""Selection, random moves and an algorithm's quantities in real processes."""

from __future__ import annotations

import pytest

from tests.support.nodes.harness import TINY, hierfl, kill_all, metrics, started, summary
from tests.support.waiting.events import line_with

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

KEYS = [
    "edges=[{name: east, devices: [a, b]}, {name: west, devices: [c, d]}]",
    "hosts={pis: [a, b, c, d]}",
    "algorithm.name=tests.federation.own_algorithms:Measuring",
    "algorithm.selection=tests.system.test_hooks:select_by_loss_per_second",
    "algorithm.participation=0.6",
    "algorithm.rounds=40",
    "mobility.probability=0.3",
    "speeds={a: 20ms}",
]
OPTIONS = [*TINY, *(word for key in KEYS for word in ("--set", key))]


def select_by_loss_per_second(*, devices, count, **others):
    ranked = sorted(devices, key=lambda device: -(device.loss or 9) / device.gradient_s)
    return [device.name for device in ranked[:count]]


def test_a_resumed_run_has_the_bits_of_one_in_memory_and_is_replayed(tmp_path):
    real = tmp_path / "real"
    with started("run", *OPTIONS, "--out", str(real)) as run:
        line_with(run, "round  3/")
        kill_all(run, real)
    assert not (real / "summary.json").exists()
    in_memory = tmp_path / "memory"
    for arguments in (
        ["run", "--resume", "--out", str(real)],
        ["run", *OPTIONS, "--set", "runtime=memory", "--out", str(in_memory)],
        ["replay", str(real)],
    ):
        result = hierfl(*arguments, timeout=400)
        assert result.returncode == 0, result.stderr
    assert summary(real)["model_sha256"] == summary(in_memory)["model_sha256"]
    assert any("away" in line for line in metrics(real))
    quantities = [line["quantities"] for line in metrics(real)]
    assert quantities == [line["quantities"] for line in metrics(in_memory)]
    assert quantities[0].keys() == {"position", "broken", "is_east", "step", "largest"}


@pytest.mark.parametrize("without_base", ["nobody", "east a c", "east west a b c d"])
def test_a_run_that_is_killed_as_devices_move_keeps_its_bits(tmp_path, without_base):
    """The cloud has stored a round in which all devices move, and no edge has acknowledged it."""
    options = [*OPTIONS, "--set", "mobility.probability=1", "--set", "algorithm.rounds=20"]
    real = tmp_path / "real"
    with started("run", *options, "--out", str(real)) as run:
        line_with(run, "round  3/")
        kill_all(run, real)
    (record,) = real.glob("checkpoints/*/cloud.placements.jsonl")
    last = max(int(file.suffixes[0][1:]) for file in record.parent.glob("cloud.*.state"))
    record.write_text("".join(record.read_text().splitlines(keepends=True)[: last - 1]))
    for name in without_base.split():
        (record.parent / f"{name}.{last}.state").unlink(missing_ok=True)
    in_memory = tmp_path / "memory"
    for arguments in (
        ["run", "--resume", "--out", str(real)],
        ["run", *options, "--set", "runtime=memory", "--out", str(in_memory)],
    ):
        result = hierfl(*arguments, timeout=400)
        assert result.returncode == 0, result.stderr
    assert summary(real)["model_sha256"] == summary(in_memory)["model_sha256"]
    assert summary(real)["faults"]["lost"] == 0
    assert [line["round"] for line in metrics(real)] == list(range(1, 21))
