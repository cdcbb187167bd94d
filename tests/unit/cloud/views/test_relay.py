"""Events on their way from the cloud's process to the launcher's."""

from __future__ import annotations

import stat
import threading
from multiprocessing.connection import Listener
from pathlib import Path

import pytest

from hierfl.cloud.views.background import MAX_QUEUED_EVENTS, BackgroundView
from hierfl.cloud.views.base import EdgeProgress, Event, Listening, TrainingStarted, View
from hierfl.cloud.views.relay import connect_event_sender, receive_events
from hierfl.cloud.views.state import RunState
from hierfl.telemetry.progress import DevicesAttached, DeviceStates
from tests.unit.cloud.views.events import CONFIG, FORECAST, evaluated, finished, here, step

EVENTS: list[Event] = [
    Listening("127.0.0.1:1"),
    here("east", "east-1"),
    TrainingStarted(FORECAST),
    step("east", 1, 1),
    evaluated(1),
    finished(),
]


class Kept(View):
    def __init__(self) -> None:
        self.events: list[Event] = []

    def handle(self, event: Event) -> None:
        self.events.append(event)


def test_events_of_successive_clouds_arrive_unchanged() -> None:
    kept = Kept()
    with receive_events(kept) as address:
        assert stat.S_IMODE(Path(address).parent.stat().st_mode) == 0o700
        for _ in range(2):
            link = connect_event_sender(address)
            for event in EVENTS:
                link.handle(event)
            link.close()
    assert kept.events == 2 * EVENTS
    assert not Path(address).exists()


def test_the_launcher_has_the_clouds_state_and_its_views_see_no_more() -> None:
    kept = Kept()
    cloud = RunState(CONFIG, date=lambda: 1.0)
    launcher = RunState(CONFIG, [kept], date=lambda: 1.0)
    with receive_events(launcher) as address:
        cloud.add_replica(connect_event_sender(address))
        cloud.update(EdgeProgress("cloud", DevicesAttached(1, 2, ("west",))))
        cloud.update(EdgeProgress("cloud", DeviceStates((("east", "late", 1.0, "1 round"),))))
        cloud.handle(here("east"))
        cloud.close()
    assert [edge.state and edge.state.state for edge in launcher.edges] == ["late", "missing"]
    assert kept.events == [here("east")]


def test_the_folder_of_temporary_files_has_a_long_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = tmp_path / "é" / ("x" * 100)
    place.mkdir(parents=True)
    monkeypatch.setattr("tempfile.tempdir", str(place))
    kept = Kept()
    with receive_events(kept) as address:
        link = connect_event_sender(address)
        link.handle(finished())
        link.close()
    assert kept.events == [finished()]


@pytest.mark.medium
def test_the_cloud_never_waits_for_a_stalled_reader(tmp_path: Path) -> None:
    with Listener(str(tmp_path / "stuck"), family="AF_UNIX") as listener:
        link = connect_event_sender(str(listener.address))
        # Nothing reads, so a call that waited for the reader would never return.
        for number in range(20 * MAX_QUEUED_EVENTS):
            link.handle(step("east", 1, number))
        assert isinstance(link, BackgroundView)
        assert link._queue.qsize() <= MAX_QUEUED_EVENTS // 2 + 1
        link.handle(finished())
        assert link._queue.queue[-1] == finished()  # there is room for what is no step


def test_the_receiver_ends_without_any_sender() -> None:
    others = set(threading.enumerate())
    with receive_events(View()):
        (receiver,) = (
            thread for thread in set(threading.enumerate()) - others if thread.name == "events"
        )
    assert not receiver.is_alive()
