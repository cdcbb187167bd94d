"""The drawing of the tree, in a real browser, from constructed events."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from hierfl.cloud.views.base import EdgePresence, EdgeProgress, RoundEvaluated, TrainingStarted
from hierfl.cloud.views.page.endpoint import open_page_endpoint
from hierfl.cloud.views.page.server import LivePageServer
from hierfl.cloud.views.state import RunState
from hierfl.config import make_config
from hierfl.telemetry.progress import CostsMessage, DevicesAttached, DeviceStates, StepDone
from tests.support.machines.browser import CLIPPED_TEXTS, Tab, chromium
from tests.unit.cloud.views.events import FORECAST, evaluated, finished, here, step

pytestmark = pytest.mark.system

SIX = [{"name": "east", "devices": 3}, {"name": "west", "devices": 3}]
HUNDRED = [{"name": f"site{index}", "devices": 25} for index in range(4)]
LONG_NAMES = [f"raspberry-pi-in-the-greenhouse-{index}" for index in range(3)]
REGIONS = [{"name": "north", "edges": SIX}, {"name": "south", "devices": LONG_NAMES}]

LABELS = """[...document.querySelectorAll('#tree .name, #tree .title')].map(label => {
  const box = label.getBoundingClientRect();
  const scale = label.getScreenCTM().a;
  return {name: label.parentNode.dataset.name, text: label.textContent, left: box.left,
    right: box.right, top: box.top, bottom: box.bottom,
    pixels: parseFloat(getComputedStyle(label).fontSize) * scale};
})"""


@pytest.fixture(scope="module")
def tab() -> Iterator[Tab]:
    with chromium() as opened:
        yield opened


@contextmanager
def show_training(
    tab: Tab, folder: Path, edges: list[Any], width: int = 1280, clock: list[float] | None = None
) -> Iterator[RunState]:
    """Open the page of a run in which all nodes train; `clock` holds the time."""
    seconds = clock or [0.0]
    config = make_config({"edges": edges, "failover": {"after": 10}})
    with closing(RunState(config, clock=lambda: seconds[0])) as state:
        page = LivePageServer(state, folder, open_page_endpoint("127.0.0.1:0"))
        state.add_views(page)
        state.handle(TrainingStarted(FORECAST))
        for edge, devices in config.tree.clusters.items():
            state.handle(EdgePresence(edge, True))
            state.handle(EdgeProgress(edge, DevicesAttached(len(devices), len(devices))))
            state.handle(EdgeProgress(edge, StepDone(1, 1, 20.0, len(devices), 1000)))
        tab.open(page.url, width)
        tab.wait_for(f"location.href === {page.url!r} && !!document.querySelector('#tree .node')")
        yield state
        assert tab.complaints == []
        tab.open("about:blank")


def select_node(name: str) -> str:
    return f"document.querySelector('#tree [data-name=\"{name}\"]')"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edges", "width"),
    [(HUNDRED, 400), (SIX, 400), (HUNDRED, 1280), (SIX, 1280), (REGIONS, 400), (REGIONS, 800)],
)
def test_each_name_is_readable(tab: Tab, tmp_path: Path, edges: list[Any], width: int) -> None:
    with show_training(tab, tmp_path, edges, width) as state:
        labels = tab.value(LABELS)
        assert tab.value("document.documentElement.scrollWidth") <= width
    assert sorted(label["name"] for label in labels) == sorted(state.nodes)
    assert len({label["text"] for label in labels}) == len(labels)
    for label in labels:
        assert label["text"] == label["name"] or label["name"] in LONG_NAMES
        assert label["left"] >= 0 and label["right"] <= width and label["pixels"] >= 11.5
    for first_label, second_label in combinations(labels, 2):
        share_columns = (
            first_label["left"] < second_label["right"]
            and second_label["left"] < first_label["right"]
        )
        share_rows = (
            first_label["top"] < second_label["bottom"]
            and second_label["top"] < first_label["bottom"]
        )
        assert not (share_columns and share_rows), (first_label, second_label)


@pytest.mark.slow(cases=None)
@pytest.mark.parametrize("edges", [SIX, HUNDRED, REGIONS], ids=["six", "hundred", "regions"])
@pytest.mark.parametrize("width", [320, 390, 800, 1280, 1920])
def test_no_label_is_clipped(tab: Tab, tmp_path: Path, edges: list[Any], width: int) -> None:
    with show_training(tab, tmp_path, edges, width) as state:
        for edge, (first, second, *_) in state.config.tree.clusters.items():
            state.handle(EdgeProgress(edge, StepDone(1, 2, 1234.5, 3, 25_900_000)))
            states = ((first, "turned away", 0.0, ""), (second, "abstaining", 0.0, ""))
            state.handle(EdgeProgress(edge, DeviceStates(states)))
        for number in (1, 2, 1000):
            metrics = {"a_metric_of_the_user_with_a_very_long_name": -1.2345e-7 * number}
            line = replace(evaluated(number).metrics, figures=metrics, wall_s=4.9 * number)
            state.handle(RoundEvaluated(line))
        tab.wait_for("rows.length === 3 && $('tree').textContent.includes('abstaining')")
        tab.wait_for("$('charts').textContent.includes('1,000') && $('metric').innerText !== '-'")
        notes = tab.value("[...document.querySelectorAll('#tree .note')].map(n => n.textContent)")
        assert "25.9 MB of payload" in notes and "…" not in "".join(notes)
        for axis in range(3):
            tab.value(f"$('axes').children[{axis}].click()")
            assert tab.value(CLIPPED_TEXTS) == []


def test_the_cards_keep_up_with_the_edges_or_name_their_round(tab: Tab, tmp_path: Path) -> None:
    with show_training(tab, tmp_path, SIX) as state:
        sent = {"device_up": 1_000_000, "device_down": 1_000_000, "edge_up": 100_000}
        network = {link: count + 10_000 for link, count in sent.items()}
        first = replace(evaluated(1).metrics, bytes=sent, network_bytes=network)
        state.handle(RoundEvaluated(first))
        for edge in ("east", "west"):
            state.handle(step(edge, 3, 1))  # 1.23 MB each
        tab.wait_for("$('sent').innerText === '2.60 MB' && $('metric').innerText !== '-'")
        assert tab.text("#sent-note") == "with all headers; payload 2.57\N{NO-BREAK SPACE}MB"
        assert tab.text("#round").startswith("round 3 ")
        for note in ("#metric-note", "#loss-note", "#links-round"):
            assert "round 1" in tab.text(note)


def test_slow_and_lost_nodes_and_a_run_that_waits(tab: Tab, tmp_path: Path) -> None:
    clock = [0.0]
    with show_training(tab, tmp_path, SIX, clock=clock) as state:
        assert tab.text("#phase") == "training" and tab.value("$('notice').hidden")
        assert tab.value("document.querySelectorAll('#tree .link.active').length") == 8
        answers = {"east-0": {"answer_s": 0.9}, "east-1": {"answer_s": 0.02}}
        state.handle(EdgeProgress("east", CostsMessage(answers)))
        tab.wait_for(f"{select_node('east-0')}.classList.contains('slow')")
        assert "900 ms" in tab.value(f"{select_node('east-0')}.textContent")

        state.handle(here("east", "east-0"))
        clock[0] = 10.0
        tab.wait_for("$('phase').innerText === 'waiting'")
        assert tab.text("#notice-title") == "Waiting for east-0"
        assert tab.value("document.querySelectorAll('#tree .link.lost').length") == 1
        assert tab.value("document.querySelectorAll('#tree .link.active').length") == 0
        assert "voted" not in tab.value("$('tree').textContent")
        assert "left" not in tab.text("#time") and "east-0" not in tab.text("#costs")
        assert tab.text("#tree-legend").split("\n") == ["waiting", "not connected"]

        # No topology allows such a name; the drawing must not rely on that.
        tab.value("now.edges[1].devices[0].name = '<image href=x>'; drawTree(now)")
        assert tab.value("document.querySelectorAll('#tree image').length") == 0
        tab.value("now.edges[1].devices[0].name = 'west-0'")

        state.handle(finished())
        tab.wait_for("$('notice-title').innerText.includes('accuracy 87.31%')")


def test_a_device_moves_to_another_edge(tab: Tab, tmp_path: Path) -> None:
    device = select_node("west-0")
    with show_training(tab, tmp_path, SIX) as state:
        tab.value(f"window.before = {device}; null")
        state.handle(EdgePresence("west", False))
        state.handle(RoundEvaluated(replace(evaluated(1).metrics, away={"west-0": "east"})))
        tab.wait_for(f"{device}.dataset.parent === 'east'")
        assert tab.value(f"window.before === {device}")  # the same element glides there
        assert "from west" in tab.value(f"{device}.textContent")
        assert "has moved" in tab.text("#tree-legend")


@pytest.mark.slow
def test_of_very_many_devices_those_in_trouble_are_drawn(tab: Tab, tmp_path: Path) -> None:
    with show_training(tab, tmp_path, [{"name": "e", "devices": 1000}]) as state:
        state.handle(EdgeProgress("e", DevicesAttached(999, 1000, ("e-990",))))
        tab.wait_for(f"{select_node('e-990')}?.dataset.state === 'missing'")
        drawn = tab.value("document.querySelectorAll('#tree .device').length")
        assert tab.value("document.querySelector('#tree .more').dataset.name") == f"+{1000 - drawn}"
