"""In a real browser, the live page shows the present state alone, from constructed events."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from hierfl.cloud.status import StatusFileWriter
from hierfl.cloud.views.base import (
    EdgePresence,
    EdgeProgress,
    RoundEvaluated,
    RunFinished,
    TrainingStarted,
)
from hierfl.cloud.views.page.endpoint import HttpEndpoint, open_page_endpoint
from hierfl.cloud.views.page.server import (
    LivePageServer,
    NodeControls,
    serve_finished_page,
    serve_page_between_runs,
)
from hierfl.cloud.views.state import RunState
from hierfl.config import Config, make_config
from hierfl.findings import Finding
from hierfl.records.metrics import DeviceShare
from hierfl.records.status import find_status
from hierfl.runs.device_shares import describe_unheard_data
from hierfl.runs.result_warnings import ResultWarnings
from hierfl.telemetry.progress import DevicesAttached
from tests.support.machines.browser import CLIPPED_TEXTS, Tab, chromium
from tests.unit.cloud.views.events import CONFIG, FORECAST, costing, evaluated, finished, here, step

pytestmark = [pytest.mark.system, pytest.mark.medium]

ALL_TEXT = "document.querySelector('main').textContent"
DISABLED = "[...document.querySelectorAll('.act :is(button, select)')].map(one => one.disabled)"
POINTS_AND_TICKS = """[...document.querySelectorAll('#charts svg')].map(chart => ({
  points: [...chart.querySelector('polyline').points].map(point => [point.x, point.y]),
  lines: [...chart.querySelectorAll('.grid')].map(line => line.y1.baseVal.value),
  labels: [...chart.querySelectorAll('text.end')].map(label => label.textContent),
  last: [...chart.querySelectorAll('text.mid:not(.label)')].at(-1).textContent,
}))"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Tab]:
    with chromium() as opened:
        yield opened


@pytest.fixture
def tab(browser: Tab) -> Iterator[Tab]:
    yield browser
    browser.open("about:blank")
    browser.wait_for("location.href === 'about:blank'")
    assert [line for line in browser.complaints if "exceptionDetails" in line] == []


@pytest.fixture
def endpoint() -> Iterator[HttpEndpoint]:
    opened = open_page_endpoint("127.0.0.1:0")
    with opened.listener:
        yield opened


@contextmanager
def serve(
    endpoint: HttpEndpoint,
    folder: Path,
    tab: Tab | None = None,
    config: Config = CONFIG,
    controls: NodeControls | None = None,
    width: int = 1280,
) -> Iterator[RunState]:
    """Serve the page of a run, and open it if there is a tab."""
    folder.mkdir(exist_ok=True)
    with closing(RunState(config, clock=lambda: 1.0)) as state:
        page = LivePageServer(state, folder, endpoint.duplicate(), controls)
        state.add_views(page)
        if tab is not None:
            tab.open(page.url, width, is_still=True)
            tab.wait_for("now !== null")
        yield state


def train(state: RunState, rounds: int) -> None:
    state.handle(TrainingStarted(FORECAST))
    for edge in ("east", "west"):
        for event in (EdgePresence(edge, True), here(edge), step(edge, rounds, 4)):
            state.handle(event)
    for number in range(1, rounds + 1):
        state.handle(evaluated(number, 0.97 * number / rounds))


def write_result(folder: Path) -> None:
    (folder / "config.yaml").write_text(CONFIG.to_yaml())
    (folder / "summary.json").write_text(json.dumps(finished().summary.to_json()))
    (folder / "report.html").write_text("<p>the report")


@pytest.mark.parametrize("is_finished", [True, False])
def test_a_tab_of_the_former_run_shows_the_same_as_a_new_tab(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path, is_finished: bool
) -> None:
    with serve(endpoint, tmp_path / "1", tab) as state:
        train(state, 3)
        state.handle(costing("east", "east-0"))
        shares = {"east-0": DeviceShare(4, 1.0, 0.5)}
        state.handle(RoundEvaluated(replace(evaluated(4).metrics, device_shares=shares)))
        tab.wait_for("$('metric').innerText === '81.23 %'")
        state.failure = "It was interrupted."
        if is_finished:
            state.handle(RunFinished(replace(finished().summary, faults={"restarts": 1})))
    tab.wait_for("isOver()")
    config = make_config({"name": "second", "edges": [{"name": "north", "devices": 1}]})
    with serve(endpoint, tmp_path / "2", config=config) as state:
        tab.wait_for("$('name').innerText === 'second'")
        assert [tab.text(card) for card in ("#metric", "#loss", "#pace", "#sent")] == ["-"] * 4
        assert tab.text("#links") == tab.text("#charts") == "No round is done yet."
        kept = sorted(tab.value(ALL_TEXT))
        shown = tab.value("document.querySelector('.columns').innerText")
        tab.reload()
        tab.wait_for("now !== null")
        assert tab.value("document.querySelector('.columns').innerText") == shown
        # The nodes of the drawing may be in another order.
        assert sorted(tab.value(ALL_TEXT)) == kept


def test_a_tab_of_a_finished_run_asks_for_the_address_with_another_token(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path
) -> None:
    controls = {"kill": lambda node: "was killed"}  # so each run has a token
    with serve(endpoint, tmp_path / "1", tab, controls=controls) as state:
        state.handle(RunFinished(replace(finished().summary, faults={"restarts": 1})))
    with serve(endpoint, tmp_path / "2", controls=controls):
        tab.wait_for("$('notice-title').innerText === 'This tab needs the new address'")
        assert "survived" not in tab.text("#notice") and tab.value(DISABLED) == [True, True]


def test_the_edges_of_a_killed_cloud_are_missing_as_in_the_status(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path
) -> None:
    with serve(endpoint, tmp_path, tab) as launcher:
        train(launcher, 1)
        tab.wait_for("$('quorum').innerText === '6 of 6 devices connected'")
        launcher.record_death(["cloud"], "ended with signal SIGKILL", is_final=False)
        tab.wait_for("$('quorum').innerText === '0 of 6 devices connected'")
        cloud = RunState(CONFIG)
        cloud.add_replica(launcher)
        with StatusFileWriter(cloud, tmp_path):
            cloud.update(EdgeProgress("cloud", DevicesAttached(1, 2, ("west",))))
        tab.wait_for("$('quorum').innerText === '3 of 6 devices connected'")
        status = find_status(tmp_path / "status.json")
        assert status and [edge["state"] for edge in status["edges"]] == ["attached", "missing"]
        assert tab.value("now.edges.map(edge => edge.state)") == ["voting", "missing"]


@pytest.mark.parametrize("is_finished", [True, False])
def test_the_buttons_end_with_the_run_and_return_with_the_next(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path, is_finished: bool
) -> None:
    controls = dict.fromkeys(("kill", "cut", "restore"), lambda node: "was killed")
    with serve(endpoint, tmp_path, tab, controls=controls) as state:
        tab.value("$('node').value = 'west-1'")
        train(state, 1)
        tab.wait_for("rows.length === 1")
        tab.value("$('actions').firstChild.click()")
        tab.wait_for("$('said').innerText.trim() === 'west-1: was killed'")
        if is_finished:
            state.handle(finished())
            tab.wait_for("$('phase').innerText === 'done'")
            assert tab.value(DISABLED) == [True] * 4
    tab.wait_for("!isConnected")
    assert tab.value(DISABLED) == [True] * 4 and tab.text("#said") == "The run has ended."
    config = make_config({"edges": [{"name": "north", "devices": 1}]})
    with serve(endpoint, tmp_path, config=config, controls=controls):
        tab.wait_for("isConnected")
        assert tab.value(DISABLED) == [False] * 4 and tab.text("#said") == ""
        assert tab.value("[...$('node').options].map(one => one.value)") == [
            "north",
            "north-0",
            "cloud",
        ]
        tab.call("Network.enable")
        tab.call("Network.setBlockedURLs", urls=["*/control?*"])
        tab.value("$('actions').lastChild.click()")
        tab.wait_for("$('said').innerText === 'The run has not answered.'")
        tab.call("Network.setBlockedURLs", urls=[])


def test_the_page_that_stays_has_the_edges_payload_and_links_only_while_it_is_served(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path
) -> None:
    with serve(endpoint, tmp_path, tab) as state, StatusFileWriter(state, tmp_path):
        train(state, 2)
        state.handle(finished())
    write_result(tmp_path)
    with serve_finished_page(CONFIG, endpoint.duplicate(), tmp_path):
        tab.wait_for("$('downloads').children.length === 1")
        assert tab.value("$('downloads').firstChild.pathname") == "/report.html"
        assert tab.value("$('tree').textContent").count("done1.23 MB of payload") == 2
        assert "80,000 parameters" in tab.text("#what")
    tab.wait_for("$('downloads').children.length === 0")
    assert tab.text("#phase") == "done"


def test_a_pause_claims_no_connections_and_notices_a_lost_cloud(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path
) -> None:
    write_result(tmp_path)
    with endpoint.listener, serve_page_between_runs(CONFIG, endpoint, tmp_path, "run 2"):
        tab.open(endpoint.format_url(""), is_still=True)
        tab.wait_for("now.phase === 'paused'")
        assert tab.text("#quorum") == ""
    tab.wait_for("$('notice-title').innerText === 'The cloud does not answer'")


def test_the_training_loss_is_never_shown_as_the_loss(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path
) -> None:
    with serve(endpoint, tmp_path, tab) as state:
        state.handle(TrainingStarted(FORECAST))
        state.handle(RoundEvaluated(replace(evaluated(3).metrics, figures={})))
        tab.wait_for("rows.length === 1 && !!document.querySelector('#charts .legend')")
        assert (tab.text("#metric"), tab.text("#loss")) == ("-", "-")
        assert tab.text("#loss-note") == "not evaluated, training 0.5 after round 3"
        assert "train" in tab.text("#charts .legend")
        state.handle(evaluated(4))
        state.handle(RoundEvaluated(replace(evaluated(5).metrics, figures={}, train_loss=9.0)))
        tab.wait_for("rows.length === 3")
        assert tab.text("#loss") == "0.4568"
        assert tab.text("#loss-note") == "after round 4, training 0.5"


def test_a_resumed_run_has_its_round_before_the_first_step(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path
) -> None:
    lines = [json.dumps(evaluated(number).metrics.to_json()) + "\n" for number in range(1, 8)]
    (tmp_path / "metrics.jsonl").write_text("".join(lines))
    with serve(endpoint, tmp_path, tab) as state:
        assert tab.text("#round") == "round 7 of 10"
        state.handle(TrainingStarted(FORECAST, 3.5))
        tab.wait_for("now.phase === 'training'")
        assert (tab.text("#round"), tab.text("#pace")) == ("round 7 of 10", "8.0")
        assert tab.value("$('share').style.width") == "70%"


@pytest.mark.parametrize("made_up", [0.0, 0.25])
def test_the_share_of_a_warning_is_in_the_table(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path, made_up: float
) -> None:
    shares = {
        "east-0": DeviceShare(123, 0.123, 0.5, made_up),
        "west-0": DeviceShare(999, 1.0, 0.5),
    }
    warning = describe_unheard_data(CONFIG, shares, {})
    share = "37%" if made_up else "12%"
    with serve(endpoint, tmp_path, tab, width=390) as state:
        ResultWarnings(tmp_path, print).add(Finding("data", warning))
        state.handle(RoundEvaluated(replace(evaluated(1).metrics, device_shares=shares)))
        tab.wait_for("!$('share-card').hidden")
        assert f"only {share} of the steps" in tab.text("#warnings")
        assert tab.text("#shares tr:has(td)").split()[-2] == share


def test_each_axis_reaches_beyond_its_values(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path
) -> None:
    with serve(endpoint, tmp_path, tab) as state:
        train(state, 19)
        tab.wait_for("document.querySelector('#charts polyline')?.points.length === 19")
        accuracy, _ = tab.value(POINTS_AND_TICKS)
        assert accuracy["labels"][-1] == "100%"
        for index, last in enumerate(("20", "10 s")):
            tab.value(f"$('axes').children[{index}].click()")
            for chart in tab.value(POINTS_AND_TICKS):
                lines = chart["lines"]
                assert all(min(lines) <= y <= max(lines) for _, y in chart["points"])
                assert chart["last"] == last


@pytest.mark.parametrize("width", [320, 390])
def test_a_phone_shows_the_whole_cause_of_a_failure(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path, width: int
) -> None:
    path = "/home/someone/projects/greenhouse/runs/a_run_with_a_long_name/logs/west-1.log"
    with serve(endpoint, tmp_path, tab, width=width) as state:
        train(state, 2)
        state.record_death(["west-1"], f"cannot read {path}; see {path} and {path}", is_final=True)
        state.failure = (
            f'device west-1 has failed:\n  File "{path}", line 7\n    {"^" * 90}\n'
            f"  RuntimeError:{' ' * 60}the sensor is gone"
        )
    tab.wait_for("$('phase').innerText === 'stopped'")
    tab.picture(tmp_path / "failure.png")
    assert tab.text("#notice-lines").endswith("the sensor is gone")
    assert tab.value("$('events').scrollHeight <= $('events').clientHeight")
    assert tab.value(CLIPPED_TEXTS) == []
    assert tab.value("document.documentElement.scrollWidth") <= width


def test_a_single_fault_is_in_the_singular(
    tab: Tab, endpoint: HttpEndpoint, tmp_path: Path
) -> None:
    faults = {"reconnects": 1, "restarts": 1, "late": 2}
    with serve(endpoint, tmp_path, tab) as state:
        state.handle(RunFinished(replace(finished().summary, faults=faults)))
        tab.wait_for("$('phase').innerText === 'done'")
        assert tab.text("#survived") == "survived: 1 reconnect, 1 restart, 2 late"
        assert "faults: 1 reconnect, 1 restart, 2 late" in tab.text("#summary")
