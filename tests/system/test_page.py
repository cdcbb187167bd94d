"""`hierfl run --page`: seen in a real browser during a run of real processes."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from hierfl.cloud.views.page.endpoint import open_page_endpoint
from hierfl.cloud.views.page.server import LivePageServer, serve_page, serve_page_between_runs
from hierfl.cloud.views.state import RunState
from hierfl.config import Config, load_config, make_config
from tests.support.machines.browser import Tab, chromium
from tests.support.nodes.harness import TINY, address, hierfl, metrics, started, summary
from tests.support.nodes.saboteur import pid_of
from tests.support.nodes.warm_runs import make_node_command
from tests.support.waiting.events import LIMIT_S

pytestmark = pytest.mark.system

BYTES = dict.fromkeys(("device_up", "device_down", "edge_up", "edge_down"), 0)
ROUNDS = ["--set", "algorithm.rounds=1000000", "--set", "restart=always"]


def shown_figures(tab: Tab) -> tuple[int, str, str]:
    """The last round whose figures the page shows, its accuracy and its loss."""
    number, accuracy, loss = tab.value(  # in one expression, since rounds arrive meanwhile
        "[rows[rows.length - 1].round, $('metric').innerText, $('loss').innerText]"
    )
    return int(number), accuracy, loss


@pytest.mark.slow
def test_a_browser_sees_the_run_a_killed_device_and_a_killed_cloud(tmp_path: Path) -> None:
    out = tmp_path / "run"
    with chromium() as tab, started("run", *TINY, *ROUNDS, "--page", "--out", str(out)) as run:
        url = address(run)
        tab.open(url, is_still=True)
        tab.wait_for("rows.length > 3")
        tab.wait_for("now.phase === 'training' && $('tree').textContent.includes('voted')")

        number, accuracy, loss = shown_figures(tab)
        line = metrics(out)[number - 1]
        assert accuracy == f"{line['accuracy']:.2%}".replace("%", " %")
        assert float(loss) == pytest.approx(line["loss"], rel=1e-3)
        payload, row = tab.value("[rows[2][PAYLOAD], rows[2].round]")
        assert payload == sum(metrics(out)[row - 1]["bytes"].values())

        os.kill(pid_of("west-1", out), signal.SIGKILL)
        tab.wait_for("$('events').innerText.includes('west-1\\nended with signal SIGKILL;')")
        tab.wait_for("$('events').innerText.includes('west-1\\nis missing')")
        tab.wait_for("$('events').innerText.includes('west-1\\nis back')")

        tab.reload()
        tab.wait_for("rows.length > 3")
        assert tab.value("rows[0].round") == 1
        assert "west-1\nis missing" in tab.text("#events")

        before = tab.value("rows[rows.length - 1].round")
        os.kill(pid_of("cloud", out), signal.SIGKILL)
        tab.wait_for(f"rows[rows.length - 1].round > {before + 3}")
        assert tab.value("rows.every((row, i) => i === 0 || row.round > rows[i - 1].round)")
        assert tab.complaints == []
        run.send_signal(signal.SIGINT)
        run.wait(LIMIT_S)
        tab.wait_for("$('phase').innerText === 'stopped'")


@pytest.mark.slow
def test_a_browser_stays_between_two_runs(tmp_path: Path) -> None:
    config, endpoint = load_config(None, ["repeat={every: 24h}"]), open_page_endpoint("127.0.0.1:0")
    rows = [dict(round=i, steps=i, wall_s=i, train_loss=9.0, bytes=BYTES) for i in (1, 2, 3)]
    (tmp_path / "metrics.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    with chromium() as tab:
        with closing(RunState(config)) as state:
            serve_page(state, tmp_path, endpoint.duplicate())
            tab.open(endpoint.format_url(""))
            tab.wait_for("rows.length === 3")
        with serve_page_between_runs(config, endpoint, tmp_path, "run 2, which begins at 03:00"):
            tab.wait_for("now && now.phase === 'paused'")
            assert "waiting for run 2, which begins at 03:00" in tab.text("#awaited")
            assert tab.value("rows.map(row => row.round)") == [1, 2, 3]
        (tmp_path / "2").mkdir()
        with closing(RunState(config)) as state:
            serve_page(state, tmp_path / "2", endpoint.duplicate())
            tab.wait_for("now.phase !== 'paused' && rows.length === 0")
        assert all('"source": "network"' in line for line in tab.complaints)  # between the pages


@pytest.mark.slow
@pytest.mark.timeout(4 * LIMIT_S)
def test_a_browser_stays_while_runs_follow_each_other(tmp_path: Path) -> None:
    """On a busy machine, a run takes a while: the next one must not begin at once."""
    sets = ["--set", "repeat={every: 50s}", "--set", "algorithm.rounds=3", "--set", "name=garden"]
    sets += ["--set", "task=tests.support.samples.held_task:HeldTask"]
    out = tmp_path / "runs"
    hold = tmp_path / "hold"
    with (
        chromium() as tab,
        started(
            "run",
            *TINY,
            *sets,
            "--page",
            f"--out={out}",
            make_command=make_node_command,
            HOLD=str(hold),
        ) as run,
    ):
        tab.open(address(run))
        tab.wait_for("now && now.phase === 'paused'")
        assert "waiting for run 2, which begins at" in tab.text("#awaited")
        assert tab.value("rows.map(row => row.round)") == [1, 2, 3]
        hold.touch()  # otherwise the run may end before the browser has found its page
        tab.wait_for("now.phase === 'training' || now.phase === 'done'")
        hold.unlink()
        tab.wait_for("$('awaited').innerText.includes('run 3')")
        assert tab.text("#events").count("accuracy") == 2
        assert all('"source": "network"' in line for line in tab.complaints)  # between two runs
        run.send_signal(signal.SIGINT)
        run.wait(LIMIT_S)


@contextmanager
def shown(folder: Path, config: Config, rows: list[dict[str, Any]]) -> Iterator[Tab]:
    """The page of a run that has these lines in metrics.jsonl."""
    (folder / "metrics.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    with closing(RunState(config)) as state:
        page = LivePageServer(state, folder, open_page_endpoint("127.0.0.1:0"))
        state.add_views(page)
        with chromium() as tab:
            tab.open(page.url)
            tab.wait_for(f"run !== null && rows.length === {len(rows)}")
            yield tab
            assert tab.complaints == []


def test_between_two_evaluations_the_page_shows_the_last_one(tmp_path: Path) -> None:
    rows = [dict(round=i, steps=i, wall_s=i, train_loss=9.0, bytes=BYTES) for i in (1, 2, 3)]
    rows[1] |= {"loss": 0.5, "accuracy": 0.25}
    with shown(tmp_path, load_config(None, ["evaluate.every=2"]), rows) as tab:
        assert (tab.text("#metric"), tab.text("#loss")) == ("25.00 %", "0.5")
        tab.wait_for("$('charts').innerText.includes('accuracy')")


REGION = {"name": "north", "rounds": 1, "edges": [{"name": "east", "devices": 1}]}


@pytest.mark.parametrize(
    ("keys", "sent", "links"),
    [
        ({"app": {"path": "."}, "edges": [{"name": "p"}]}, {"edge_up": 0}, "devices to cloud\n5 B"),
        (
            {"edges": [REGION]},
            {"edge_up": 6, "region_down": 7},
            "devices to edges\n5 B\nedges to cloud or region\n6 B\ncloud to regions\n7 B",
        ),
    ],
)
def test_each_link_with_a_payload_is_shown(
    tmp_path: Path, keys: dict[str, Any], sent: dict[str, int], links: str
) -> None:
    row = {"round": 1, "steps": 1, "wall_s": 1, "bytes": {**BYTES, "device_up": 5, **sent}}
    with shown(tmp_path, make_config(keys), [row]) as tab:
        assert tab.text("#links") == links


@pytest.mark.slow
def test_the_end_of_a_run_stays_on_the_screen_at_any_width_and_theme(tmp_path: Path) -> None:
    out = tmp_path / "run"
    rounds = ["--set", "algorithm.rounds=300", "--page", "--out", str(out)]
    with chromium() as tab, started("run", *TINY, *rounds) as run:
        url = address(run)
        tab.open(url, is_still=True)
        tab.wait_for("rows.length > 0")
        _, errors = run.communicate(timeout=3 * LIMIT_S)  # 300 rounds, on a busy machine too
        assert run.returncode == 0, errors
        tab.wait_for("$('phase').innerText === 'done'")
        assert summary(out)["model_sha256"] in tab.text("#summary")
        assert re.search(r"with all headers; payload \d", tab.text("#sent-note"))
        assert re.search(r"instead of .* \(\d+x\)", tab.text("#links"))
        assert tab.value("rows[rows.length - 1].round") == 300
        for width in (390, 1280):
            for theme in ("light", "dark"):
                tab.call(
                    "Emulation.setEmulatedMedia",
                    features=[{"name": "prefers-color-scheme", "value": theme}],
                )
                tab.call(
                    "Emulation.setDeviceMetricsOverride",
                    width=width,
                    height=800,
                    deviceScaleFactor=1,
                    mobile=width < 600,
                )
                assert tab.value("document.documentElement.scrollWidth") <= width
                tab.picture(tmp_path / f"{width}-{theme}.png")
        assert tab.complaints == []


@pytest.mark.slow
@pytest.mark.skipif(
    os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")),
    reason="a testbed needs root and iproute2",
)
@pytest.mark.timeout(600)  # two runs of 300 rounds
def test_the_page_kills_a_device_and_cuts_a_link_and_the_bits_stay(tmp_path: Path) -> None:
    rounds = [
        *TINY,
        "--set",
        "algorithm.rounds=300",
        "--set",
        "edges.0.devices=2",
        "--set",
        "edges.1.devices=1",
        "--set",
        "quorum.heartbeat=1",
        "--set",
        "quorum.step_timeout=120",
    ]
    out = tmp_path / "run"
    options = ["--testbed", "netns", "--page", "--controls", "--set", "restart=always"]
    with chromium() as tab, started("run", *rounds, *options, "--out", str(out)) as run:
        url = address(run)
        assert "?token=" in url
        tab.open(url, is_still=True)
        tab.wait_for("rows.length > 3 && !$('controls').hidden")
        press(tab, "kill", "west-0")
        tab.wait_for("$('said').innerText.trim() === 'west-0: was killed'")
        tab.wait_for("$('events').innerText.includes('west-0\\nis back')")
        press(tab, "cut", "east")
        tab.wait_for("$('events').innerText.includes('east\\nis missing')")
        press(tab, "restore", "east")
        tab.wait_for("$('events').innerText.includes('east\\nis back')")
        tab.picture(tmp_path / "controls.png")
        _, errors = run.communicate(timeout=3 * LIMIT_S)  # 300 rounds, on a busy machine too
        assert run.returncode == 0, errors
        tab.wait_for("$('phase').innerText === 'done'")
    done = hierfl("run", *rounds, "--set", "runtime=memory", "--out", str(tmp_path / "memory"))
    assert done.returncode == 0, done.stderr
    assert summary(out)["model_sha256"] == summary(tmp_path / "memory")["model_sha256"]


def press(tab: Tab, action: str, node: str) -> None:
    tab.value(f"$('node').value = {node!r}")
    buttons = "[...document.querySelectorAll('.act button')]"
    tab.value(f"{buttons}.find(button => button.innerText === {action!r}).click()")
