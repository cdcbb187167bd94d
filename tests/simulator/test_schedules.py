"""Runs the simulator, which needs a process of its own."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulator.schedules import (
    FIRST_CARD_SEED,
    FIRST_KILL_SEED,
    FIRST_LATE_SEED,
    FIRST_LONG_SEED,
    FIRST_RATE_SEED,
    NAMED_SCHEDULES,
)

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the simulator forks")

RARE_SEEDS = {
    6572: "a device is lost during the sum of masked statistics",
    7381: "a region ends its last round without an edge that has run it",
    8190: "an edge loses its disk between runs, while a device is off",
    8197: "an edge's only device has moved there for the final model",
    9174: "the status must name the devices whose masked statistics are missing",
}

KNOWN_FAULTS = [*NAMED_SCHEDULES, *map(str, RARE_SEEDS)]

RECOVERY_SEEDS = {
    10_000: "an edge that reboots now and then is not suspended",
    10_001: "a dismissed device takes part again",
    10_002: "a night that is no better leaves the models alone",
    10_005: "a device that has missed a night adapts the model",
    10_008: "a suspended edge is admitted again",
    10_009: "a device returns to its edge",
    10_011: "a device goes on after its disk is repaired",
    10_044: "an edge admits its devices when its uplink is back",
}
"""Each of these fails if the code for what it describes is taken out."""


def simulate(*arguments: str) -> str:
    command = [sys.executable, "-m", "tests.simulator", *arguments]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    failed = [timeline for timeline in done.stdout.split("\n== ") if "\nFAILED " in timeline]
    assert done.returncode == 0, "\n== ".join(failed) + done.stderr
    return done.stdout


def test_a_few_random_schedules() -> None:
    assert "3 schedules" in simulate("0-2")


@pytest.fixture(scope="module")
def random_and_known_timelines() -> str:
    """The seeds come first, so that those up to 24 run in one process, one after the other."""
    return simulate("0-25", *KNOWN_FAULTS, "--timelines=all")


@pytest.mark.medium
@pytest.mark.timeout(1800)
def test_known_faults_and_random_schedules(random_and_known_timelines: str) -> None:
    assert f"{len(KNOWN_FAULTS) + 26} schedules" in random_and_known_timelines


@pytest.mark.medium
@pytest.mark.timeout(600)
def test_nodes_recover() -> None:
    assert f"{len(RECOVERY_SEEDS)} schedules" in simulate(*map(str, RECOVERY_SEEDS))


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("count", [8, pytest.param(200, marks=pytest.mark.schedules)])
def test_power_cuts_on_slow_cards_keep_the_hash(count: int) -> None:
    assert f"{count} schedules" in simulate(f"{FIRST_CARD_SEED}-{FIRST_CARD_SEED + count - 1}")


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("count", [18, pytest.param(300, marks=pytest.mark.schedules)])
def test_late_ballots_with_faults(count: int) -> None:
    assert f"{count} schedules" in simulate(f"{FIRST_LATE_SEED}-{FIRST_LATE_SEED + count - 1}")


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("count", [28, pytest.param(280, marks=pytest.mark.schedules)])
def test_replays_after_kills(count: int) -> None:
    assert f"{count} schedules" in simulate(f"{FIRST_KILL_SEED}-{FIRST_KILL_SEED + count - 1}")


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("count", [12, pytest.param(300, marks=pytest.mark.schedules)])
def test_faults_while_the_rate_is_measured(count: int) -> None:
    assert f"{count} schedules" in simulate(f"{FIRST_RATE_SEED}-{FIRST_RATE_SEED + count - 1}")


@pytest.mark.slow
@pytest.mark.schedules
@pytest.mark.timeout(3600)
def test_long_schedules() -> None:
    assert "50 schedules" in simulate(f"{FIRST_LONG_SEED}-{FIRST_LONG_SEED + 49}")


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_a_seed_repeats_exactly_whatever_ran_before(random_and_known_timelines: str) -> None:
    timelines = simulate("5-12", "--timelines=all").rpartition("8 schedules")[0]
    assert "FAULT" in timelines and timelines in random_and_known_timelines


@pytest.mark.slow
@pytest.mark.schedules
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, 10_000, 1000))
def test_a_thousand_random_schedules(first: int) -> None:
    assert "1000 schedules" in simulate(f"{first}-{first + 999}")
