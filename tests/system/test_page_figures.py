"""In a real browser, the page of a resumed run has the figures of the whole run."""

from __future__ import annotations

import hashlib
import math
import os
import re
import signal
from pathlib import Path

import pytest

from tests.support.machines.browser import chromium
from tests.support.nodes.harness import TINY, address, kill_all, metrics, started, summary
from tests.support.nodes.saboteur import pid_of
from tests.support.waiting.events import LIMIT_S

pytestmark = [pytest.mark.system, pytest.mark.slow]

ROUNDS = 200
SETTINGS = ("edges=[{name: a, devices: 2}]", "algorithm.name=hier-signsgd")
EVENTS = "[...$('events').children].reverse().map(item => item.innerText.split('\\n').slice(1))"


def test_a_resumed_page_has_the_payload_speed_and_events_of_the_whole_run(tmp_path: Path) -> None:
    sets = [word for text in (*SETTINGS, f"algorithm.rounds={ROUNDS}") for word in ("--set", text)]
    with chromium() as tab:
        with started("run", *TINY, *sets, "--page", "--out", str(tmp_path)) as run:
            tab.open(address(run), is_still=True)
            tab.wait_for("rows.length > 20")
            os.kill(pid_of("a-1", tmp_path), signal.SIGKILL)
            tab.wait_for("$('events').innerText.includes('a-1\\nis missing')")
            kill_all(run, tmp_path)
        with started("run", "--resume", "--page", "--out", str(tmp_path)) as run:
            tab.open(address(run), is_still=True)
            printed, errors = run.communicate(timeout=2 * LIMIT_S)
            assert run.returncode == 0, errors
        tab.wait_for("$('phase').innerText === 'done' && $('hash').innerText")

        payload = tab.value("now.edges[0].bytes")
        sent = metrics(tmp_path)[-1]["bytes"]
        assert payload == sent["device_up"] + sent["device_down"]
        # In each of a round's 4 steps, 2 devices send a bit per coordinate, and get as much.
        size = math.ceil(summary(tmp_path)["parameters"] / 8)
        assert payload >= ROUNDS * 4 * 2 * 2 * size

        speed = float(re.findall(r"([\d.]+) steps/s", printed)[-1])
        assert float(tab.text("#pace")) == pytest.approx(speed, abs=0.11)

        events = tab.value(EVENTS)
        restart = events.index(["cloud", "has been started again"])
        assert events.index(["a-1", "is missing"]) < restart

        checksum = hashlib.sha256((tmp_path / "model.safetensors").read_bytes()).hexdigest()
        assert tab.text("#hash") == f"SHA-256 of model.safetensors: {checksum}"
