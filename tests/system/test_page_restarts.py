"""In a real browser, an open tab stays true while real runs and nodes end and start again."""

from __future__ import annotations

import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from hierfl.runs.status import read_status
from tests.support.machines.browser import CLIPPED_TEXTS, Tab, chromium
from tests.support.machines.ports import reserve_address
from tests.support.nodes.harness import TINY, address, started
from tests.support.nodes.saboteur import pid_of
from tests.support.waiting.events import LIMIT_S, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(600)]

ENDLESS = "algorithm.rounds=1000000"


def make_options(*sets: str) -> list[str]:
    return [*TINY, *(word for text in sets for word in ("--set", text))]


def press(tab: Tab, action: str, node: str) -> None:
    tab.value(f"$('node').value = {node!r}")
    tab.value(f"[...$('actions').children].find(one => one.innerText === {action!r}).click()")


def test_a_tab_follows_runs_that_are_interrupted_fail_and_finish(tmp_path: Path) -> None:
    page = ["--page", reserve_address()]
    edges = "edges=[{name: a, devices: 1}]"
    first = tmp_path / "first"
    with chromium() as tab:
        options = make_options(edges, ENDLESS, "restart=never")
        with started("run", *options, *page, "--out", str(first)) as run:
            tab.open(address(run), 390, is_still=True)
            tab.wait_for("rows.length > 3")
            run.send_signal(signal.SIGINT)
            run.wait(LIMIT_S)
        tab.wait_for("$('phase').innerText === 'stopped' && !isConnected")

        tab.value("window.seen = new Set(); setInterval(() => seen.add(now.round), 20)")
        with started("run", "--resume", *page, "--out", str(first)) as run:
            tab.wait_for(f"now.phase === 'training' && rows.length > {tab.value('rows.length')}")
            assert tab.value("Math.min(...seen)") > 3
            os.kill(pid_of("a-0", first), signal.SIGKILL)
            run.wait(LIMIT_S)
        tab.wait_for("$('notice-lines').innerText.includes('SIGKILL') && !isConnected")
        tab.picture(tmp_path / "failed.png")
        assert tab.value(CLIPPED_TEXTS) == []

        # The runtime has no bearing on the page, and this one starts fastest.
        held = "task=tests.support.samples.held_task:HeldTask"
        options = make_options(edges, "algorithm.rounds=5", "runtime=memory", "name=second", held)
        hold = tmp_path / "hold"
        hold.touch()  # otherwise the run may end before the browser has found its page
        with started("run", *options, *page, f"--out={tmp_path / '2'}", HOLD=str(hold)) as run:
            tab.wait_for("$('name').innerText === 'second'")
            hold.unlink()
            run.communicate(timeout=LIMIT_S)
        tab.wait_for("$('phase').innerText === 'done' && rows.length === 5")


@pytest.mark.skipif(
    os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")),
    reason="a testbed needs root and iproute2",
)
def test_a_cloud_that_is_cut_off_and_killed_has_no_edges_and_the_end_is_final(
    tmp_path: Path,
) -> None:
    edges = "edges=[{name: east, devices: 1}, {name: west, devices: 1}]"
    options = make_options(edges, "algorithm.rounds=60", "quorum.heartbeat=1", "restart=always")
    options += ["--testbed", "netns", "--page", "--controls", "--out", str(tmp_path)]
    with chromium() as tab, started("run", *options) as run:
        tab.open(address(run), is_still=True)
        tab.wait_for("rows.length > 1 && $('quorum').innerText === '2 of 2 devices connected'")
        killed = read_status(tmp_path)["pid"]
        press(tab, "cut", "cloud")
        tab.wait_for("$('said').innerText.includes('link cut')")
        press(tab, "kill", "cloud")
        wait_until(lambda: (now := read_status(tmp_path))["pid"] != killed and now["address"])
        status = read_status(tmp_path)
        tab.wait_for("now.phase === 'waiting'")
        assert [edge["state"] for edge in status["edges"]] == ["missing", "missing"]
        assert tab.value("now.edges.map(edge => edge.state)") == ["missing", "missing"]
        assert tab.text("#quorum") == "0 of 2 devices connected"
        assert tab.text("#notice-title") == "Waiting for east, west"
        tab.picture(tmp_path / "cut.png")

        press(tab, "restore", "cloud")
        device = pid_of("west-0", tmp_path)
        tab.wait_for("$('phase').innerText === 'done'")
        assert tab.value("[...$('actions').children].every(button => button.disabled)")
        with suppress(ProcessLookupError):  # it is about to exit
            os.kill(device, signal.SIGKILL)
        _, errors = run.communicate(timeout=LIMIT_S)
        assert run.returncode == 0, errors
        tab.picture(tmp_path / "done.png")
    assert "restarts in" not in (tmp_path / "logs" / "west-0.log").read_text()
