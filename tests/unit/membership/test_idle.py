"""The times at which a child calls between runs, followed over days of virtual time."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace

import pytest

from hierfl.cli import refusals
from hierfl.config import load_config
from hierfl.errors import PeerRefused
from hierfl.link.admission_watch import report_admission
from hierfl.link.channel_options import make_channel_options, make_server_options
from hierfl.membership import idle
from hierfl.membership.retries import RetrySchedule

DAY_S = 86400
HEARTBEAT_S = idle.IDLE_HEARTBEAT_S


def list_calls(compute_delay: Callable[[float], float], seconds: float) -> list[float]:
    times = [0.0]
    while times[-1] < seconds:
        times.append(times[-1] + max(compute_delay(times[-1]), 1.0))
    return times


@pytest.mark.parametrize("due", [60, 1000, 4 * 3600 + 31, DAY_S])
def test_a_connection_is_confirmed_rarely_but_just_before_the_run(due: int) -> None:
    calls = list_calls(lambda now: idle.compute_check_delay_s(due - now), due)
    assert any(due - 30 <= at <= due - 15 for at in calls) and len(calls) <= 10


def test_an_absent_parent_is_called_rarely_but_each_second_before_the_run() -> None:
    schedule = RetrySchedule(0.0, math.inf, HEARTBEAT_S)
    calls = list_calls(lambda now: schedule.compute_idle_delay(now, [DAY_S - now]), 2 * DAY_S)
    assert len(calls) < 2 * 270
    assert sum(DAY_S - 30 <= at <= DAY_S for at in calls) >= 30


def test_a_refused_node_backs_off_over_its_restarts_until_a_run_succeeds(tmp_path, monkeypatch):
    pauses = []
    clock = SimpleNamespace(time=lambda: sum(pauses), sleep=pauses.append)
    monkeypatch.setattr(refusals, "time", clock)
    config = load_config(None)
    marker = tmp_path / "state/pi.refused"
    attempts = []
    while clock.time() < 2 * DAY_S:
        attempts.append(clock.time())
        with pytest.raises(PeerRefused), refusals.back_off_while_refused(config, "pi", marker):
            raise PeerRefused("its certificate is revoked")
        clock.sleep(10)
    assert len(attempts) < 35 and sum(at > DAY_S for at in attempts) <= 7
    with refusals.back_off_while_refused(config, "pi", marker):
        pass
    assert not marker.exists()


@pytest.fixture
def old_refusal(tmp_path, monkeypatch):
    """A marker of a week ago, and the pauses of a clock that stands at 02:00."""
    now = time.mktime((2030, 1, 15, 2, 0, 0, 0, 0, -1))
    pauses = []
    monkeypatch.setattr(refusals, "time", SimpleNamespace(time=lambda: now, sleep=pauses.append))
    marker = tmp_path / "pi.refused"
    marker.write_text(str(int(now - 7 * DAY_S)))
    return marker, pauses


def test_an_admission_forgets_earlier_refusals(old_refusal):
    marker, pauses = old_refusal
    config = load_config(None)
    with suppress(PeerRefused), refusals.back_off_while_refused(config, "pi", marker):
        report_admission("pi")
        assert not marker.exists()
        raise PeerRefused("it has another configuration")
    assert not pauses


@pytest.mark.parametrize(("repeat", "pause"), [("{at: '03:00'}", 3570), ("{every: 10min}", 270)])
def test_no_pause_of_a_refused_node_lasts_beyond_the_next_run(old_refusal, repeat, pause):
    marker, pauses = old_refusal
    config = load_config(None, [f"repeat={repeat}"])
    with pytest.raises(PeerRefused), refusals.back_off_while_refused(config, "pi", marker):
        raise PeerRefused("it has another configuration")
    assert pauses == [pause]


def test_one_key_restores_the_heartbeat_of_a_run() -> None:
    heartbeat = idle.get_idle_heartbeat_s(load_config(None, ["quorum.idle_heartbeat=10"]))
    assert make_channel_options(1, 10.0, None, heartbeat) == make_channel_options(1, 10.0)
    assert make_server_options(1, 10.0, 1, heartbeat) == make_server_options(1, 10.0, 1)
