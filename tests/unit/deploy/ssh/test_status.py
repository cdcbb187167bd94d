"""`hierfl deploy status` says whether a federation is well."""

from __future__ import annotations

import json
import os
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from hierfl.deploy.ssh.hub_times import convert_times, parse_zone
from hierfl.deploy.ssh.unit_state import UnitState
from hierfl.process.service_advice import NEW_RUN_ADVICE
from hierfl.runs.locks import hold_lock
from hierfl.units import format_time
from hierfl.version import __version__
from tests.unit.deploy.ssh.shelf import describe_model, write_file, write_program

STATUS = ("deploy", "status", "tree.yaml")
KILLED = """A process of this unit has been killed by the OOM killer.
hierfl-device@pi-2.service: Failed with result 'oom-kill'.
Started hierfl-device@pi-2.service.
"""
WORSE = {"metric": "accuracy", "former": 0.9, "new": 0.6}


@pytest.fixture
def trained(shelf):
    shelf.finish_run(1, describe_model("a"))
    shelf.write_pause(1)
    return shelf


def test_a_federation_that_is_well(trained, hierfl) -> None:
    trained.store_model("pi-1", "pi-1.model", describe_model("a"))
    assert hierfl(*STATUS, "--check") == (
        0,
        """site is well.

run           run 1: finished, round 40 of 40
model in use  accuracy 90.00% (run 1, round 7)
next run      run 2, which begins at 03:00:00

hub   hierfl-cloud        active (running)
hub   hierfl-edge@hall    active (running)
pi-1  hierfl-device@pi-1  active (running)
pi-2  hierfl-device@pi-2  active (running)
""",
        "",
    )
    facts = json.loads(hierfl(*STATUS, "--json").out)
    assert facts["is_well"] and facts["model"]["metrics"] == {"accuracy": 0.9}
    assert (facts["run"]["number"], facts["run"]["round"]) == (1, 40)
    assert [node["state"]["condition"] for node in facts["nodes"]] == ["running"] * 4


def test_the_model_in_use_may_be_many_runs_old(shelf, hierfl) -> None:
    shelf.finish_run(8, describe_model("a"), best=0.8)
    shelf.finish_run(9, describe_model("b", "a"), best=0.9)
    for run in range(10, 15):
        shelf.finish_run(run, describe_model(f"c{run}", "a", "b"), 0.6, worse_than_former=WORSE)
    done = hierfl(*STATUS, "--check")
    assert done.code == 0 and "accuracy 90.00% (run 9, round 7)" in done.out
    assert "run 14: finished" in done.out and "worse than the last one" in done.out


def test_a_failed_run_needs_the_owner_until_a_round_has_ended(trained, hierfl) -> None:
    (trained.runs / "1/pause.json").unlink()
    run = trained.begin_run(2)
    failure = write_file(run / "logs/failure.txt", "log.csv is empty\nAdd rows.\n")
    os.utime(failure, (time.time() - 60,) * 2)
    assert hierfl(*STATUS).code == 0
    done = hierfl(*STATUS, "--check")
    assert done.code == 1 and "- Run 2 has failed: log.csv is empty\n  Add rows.\n" in done.out
    assert "accuracy 90.00% (run 1" in done.out

    failure.rename(run / "logs/former-failure.txt")  # the cloud tries again
    with hold_lock(run / ".lock", "the run"):
        assert hierfl(*STATUS, "--check").code == 1
        trained.write_status(2, 3)
        write_file(run / "metrics.jsonl", "{}")
        done = hierfl(*STATUS, "--check")
    assert done.code == 0 and "run 2: running, round 3 of 40, accuracy 50.00%" in done.out
    assert "last failure  run 2, " in done.out


def test_a_node_that_is_killed_again_and_again_is_not_running(trained, hierfl) -> None:
    trained.set_unit("pi-2", "hierfl-device@pi-2", KILLED, NRestarts=57)
    done = hierfl(*STATUS, "--check")
    assert done.code == 1 and "Raise `memory`" in done.out
    assert done.out.endswith("keeps failing, after 57 restarts: killed for lack of memory\n")


@pytest.mark.parametrize(
    ("properties", "log", "age_s", "condition", "cause"),
    [
        ({"NRestarts": "1"}, KILLED, 5, "running", ""),
        ({"NRestarts": "3"}, KILLED, 7200, "restarting", "killed for lack of memory"),
        ({"NRestarts": "3"}, KILLED, 90_000, "running", ""),
        ({"NRestarts": "3"}, "error: no edge\n", 7200, "running", ""),
        (
            {"NRestarts": "3"},
            "error: no edge\n  Start it.\nok",
            9,
            "restarting",
            "no edge\nStart it.",
        ),
        ({"SubState": "auto-restart", "Result": "oom-kill"}, "", 9e5, "restarting", "killed for"),
        (
            {"NRestarts": "2"},
            f"{KILLED}KeyError: 'x'\nFailed with result 'exit-code'.\nerror: later",
            9,
            "restarting",
            "KeyError: 'x'",
        ),
        ({"ActiveState": "inactive", "ExecMainStatus": "130"}, "", 9, "stopped", ""),
        ({"ActiveState": "inactive"}, "", 9, "done", ""),
    ],
)
def test_the_condition_of_a_unit(properties, log, age_s, condition, cause) -> None:
    usual = {"ActiveState": "active", "Deployed": "yes", "ExecMainStartTimestampMonotonic": "1"}
    state = UnitState.from_properties(usual | properties, log.splitlines(), age_s)
    assert state.condition == condition
    assert state.cause.startswith(cause) and bool(state.cause) == bool(cause)


def test_a_missing_node_and_a_silent_cloud_need_the_owner(trained, hierfl) -> None:
    trained.write_pause(1, absent={"pi-2": "its \x1b[2J data"}, written=time.time() - 900)
    done = hierfl(*STATUS, "--check")
    assert done.code == 1 and "- pi-2 is missing since" in done.out
    assert "The cloud has not responded since" in done.out
    assert "; pi-2 is missing since " in done.out and "(its \\x1b[2J data)" in done.out


def test_a_node_may_take_a_while_to_connect_after_a_run(trained, hierfl) -> None:
    trained.write_pause(1, absent={"pi-2": ""}, since=time.time() + 600)
    done = hierfl(*STATUS, "--check")
    assert done.code == 0 and "; pi-2 is missing since " in done.out


def test_devices_may_exit_only_after_a_single_run(shelf, hierfl) -> None:
    shelf.set_unit("pi-1", "hierfl-device@pi-1", ActiveState="inactive", SubState="dead")
    assert "pi-1: stopped.\n  Start: hierfl deploy start tree.yaml" in hierfl(*STATUS).out
    shelf.run_once_only()
    shelf.finish_run(".", {"model_sha256": "a"})
    shelf.write_status(".", 40, absent={"pi-1": ""})
    done = hierfl(*STATUS, "--check")
    assert done.code == 0 and "accuracy 90.00% (round 7)" in done.out


def test_a_model_that_the_hub_has_lost_is_named_until_it_goes_on(trained, hierfl) -> None:
    old = describe_model("z", "x", "y")
    trained.store_model("pi-1", "pi-1.kept-z0000000", old)
    trained.store_model("pi-2", "pi-2.model", old)
    done = hierfl(*STATUS, "--check")
    assert done.code == 1 and "model z0000000 (3 runs" in done.out and "pi-1, pi-2" in done.out
    assert "tree.yaml --apply --set start_from=results/nodes/pi-1.kept-z0000000" in done.out
    write_file(trained.folder / "hub/config/code/start_from.json", old)
    done = hierfl(*STATUS, "--check")
    assert done.code == 0 and "the hub goes on from model z0000000" in done.out
    trained.finish_run(2, describe_model("b", "x", "y", "z"))
    assert hierfl(*STATUS, "--check").code == 0


def test_a_model_that_nodes_store_before_the_hub_is_not_lost(trained, hierfl) -> None:
    trained.begin_run(2, 40)
    trained.store_model("pi-2", "pi-2.model", describe_model("b", "a"))
    assert json.loads(hierfl(*STATUS, "--json").out)["kept_models"] == []


def test_a_machine_that_is_off_is_tried_once_and_the_others_are_shown(trained, hierfl) -> None:
    trained.switch_off("pi-1")
    done = hierfl(*STATUS, "--json")
    assert done.code == 1 and "pi-1: error: cannot be reached" in done.err
    facts = json.loads(done.out)
    assert facts["model"]["run"] == 1 and facts["nodes"][2]["state"] is None
    assert sorted((trained.folder / "logins").read_text().split()) == ["hub", "pi-1", "pi-2"]


def test_all_machines_log_in_at_once(shelf, hierfl, monkeypatch) -> None:
    """No login goes on before the last one has begun."""
    monkeypatch.setattr("hierfl.deploy.ssh.ssh.LOGIN_WAS_DROPPED.is_set", lambda: False)
    for number in range(37):
        shelf.add_host(f"spare-{number}")
    ssh = shelf.folder / "bin/ssh"
    barrier = 'until [ "$(wc -l < "$SHELF/logins")" = 40 ]; do sleep 0.2; done'
    write_program(ssh, ssh.read_text().replace("if [ -e", f"{barrier}\nif [ -e"))
    assert hierfl(*STATUS).code == 0


def test_another_federation_is_not_taken_for_this_one(trained, hierfl) -> None:
    write_file(trained.folder / "hub/config/topology.yaml", "name: '101'\n")
    done = hierfl(*STATUS)
    assert done.code == 0 and "hub: this machine has the federation 101, not site" in done.out
    assert "accuracy" not in done.out


def test_a_stopped_single_run_is_not_well(shelf, hierfl) -> None:
    shelf.run_once_only()
    shelf.begin_run(".", 12)
    shelf.set_unit("hub", "hierfl-cloud", ActiveState="inactive")
    shelf.set_unit("pi-1", "hierfl-device@pi-1", ActiveState="inactive", UnitFileState="disabled")
    done = hierfl(*STATUS, "--check")
    assert done.code == 1 and "- cloud, pi-1: stopped." in done.out


def test_a_cloud_that_neither_trains_nor_waits_is_not_well(shelf, hierfl) -> None:
    run = shelf.finish_run(1, describe_model("a"))
    write_program(shelf.folder / "hub/bin/cut", "echo 9000.5")  # its uptime
    shelf.set_unit("hub", "hierfl-cloud", ExecMainStartTimestampMonotonic=1)
    assert hierfl(*STATUS, "--check").code == 0
    os.utime(run, (1, 1))
    assert "The cloud has not responded since" in hierfl(*STATUS).out


def test_a_node_that_is_turned_away_is_shown_with_the_reason(shelf, hierfl) -> None:
    """Its unit is active all the same."""
    shelf.finish_run(9, describe_model("a"))
    file = shelf.begin_run(10) / "status.json"
    shelf.write_status(10, 1, absent={"pi-2": "its data cannot be used"})
    file.write_text(file.read_text().replace("missing", "turned away"))
    done = hierfl(*STATUS, "--check")
    absence = done.out.partition("active (running); pi-2 is ")[2]
    assert done.code == 1
    assert absence.startswith("turned away since") and absence.endswith("cannot be used)\n")


def test_a_run_that_waits_for_an_exited_device_is_not_well(shelf, hierfl) -> None:
    shelf.run_once_only()
    run = shelf.begin_run(".")
    shelf.set_unit("pi-1", "hierfl-device@pi-1", ActiveState="inactive", SubState="dead")
    with hold_lock(run / ".lock", "the run"):
        shelf.write_status(".", 40, absent={"pi-1": ""}, since=time.time() + 600)
        assert hierfl(*STATUS, "--check").code == 0  # it has just left, at the run's end
        shelf.write_status(".", 0, absent={"pi-1": ""})
        done = hierfl(*STATUS, "--check")
    assert done.code == 1 and "- pi-1: exited, although the run is not finished." in done.out


def test_a_machines_sleep_does_not_count_as_a_nodes_age(trained, hierfl) -> None:
    started_us = round(time.monotonic() * 1e6)
    properties = {"NRestarts": 40, "ExecMainStartTimestampMonotonic": started_us}
    trained.set_unit("pi-1", "hierfl-device@pi-1", **properties)
    write_program(trained.folder / "pi-1/bin/cut", f"echo {started_us / 1e6 + 3603}")  # its uptime
    write_program(trained.folder / "pi-1/venv/bin/python", "echo 3600.0")
    assert "pi-1: failing again and again" in hierfl(*STATUS).out


@pytest.mark.parametrize(
    ("zone", "on_hub", "in_utc"),
    [
        ("Asia/Kolkata", "at 2027-01-05 03:00:00", "2027-01-04T21:30"),
        ("Europe/Berlin", "at 2027-03-28 03:00:00", "2027-03-28T01:00"),  # summer time has begun
        ("Pacific/Auckland", "until 03:00:00", "2027-01-04T14:00"),  # it is 5 January there
    ],
)
def test_the_hubs_times_are_given_in_this_machines_zone(zone, on_hub, in_utc) -> None:
    rules = Path("/usr/share/zoneinfo", zone)
    if not rules.exists():
        pytest.skip("there are no time zones")
    now = datetime(2027, 1, 4, 12, tzinfo=UTC)
    offset = now.astimezone(ZoneInfo(zone)).strftime("%z")
    hub_zone = parse_zone(now.timestamp(), offset, rules.read_bytes())
    expected = format_time(datetime.fromisoformat(f"{in_utc}Z").timestamp())
    assert convert_times(on_hub, hub_zone, now.timestamp()) == f"{on_hub.split()[0]} {expected}"
    for damaged in (b"", rules.read_bytes()[:-3]):
        assert parse_zone(now.timestamp(), "+0100", damaged).utcoffset(None) == timedelta(hours=1)


def test_the_next_run_is_shown_in_this_machines_zone(trained, hierfl) -> None:
    write_program(trained.folder / "hub/bin/date", 'TZ=EAST-14 exec /bin/date "$@"')
    trained.write_pause(1, awaited=["run 2, which begins at 2031-01-05 03:00:00"])
    due = datetime(2031, 1, 4, 13, tzinfo=UTC).timestamp()
    assert f"which begins at {format_time(due)}\n" in hierfl(*STATUS).out


def test_a_nodes_advice_gets_the_owners_arguments(trained, hierfl) -> None:
    write_file(trained.begin_run(2) / "logs/failure.txt", f"it does not fit\n{NEW_RUN_ADVICE}")
    Path("tree.yaml").rename("my tree.yaml")
    text = hierfl("deploy", "status", "my tree.yaml").out
    assert "`hierfl deploy train 'my tree.yaml' --fresh`" in text


@pytest.mark.parametrize(
    ("release", "remedy"),
    [
        ("0.12.0", "Upgrade: hierfl deploy tree.yaml --apply"),
        ("99.0.0", "Install hierfl 99.0.0 on this computer."),
    ],
)
def test_another_release_is_a_problem_if_the_machines_differ(trained, hierfl, release, remedy):
    trained.set_release("pi-2", release)
    done = hierfl(*STATUS, "--check")
    assert done.code == 1 and "The machines have different releases" in done.out
    assert f"hierfl {release} is on pi-2, and {__version__} on this computer. {remedy}" in done.out

    trained.set_release("pi-1", release)
    trained.set_release("hub", release)
    done = hierfl(*STATUS, "--check")
    assert done.code == 0 and f"hierfl {release} is on hub, pi-1" in done.out and remedy in done.out
