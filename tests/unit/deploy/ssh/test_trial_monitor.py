"""What the hosts' reports mean for a trial: its end, its failure, or a lost node."""

from __future__ import annotations

import pytest

from hierfl.config import load_config
from hierfl.deploy.ssh.inventory import RECONNECT_TIMEOUT_S as SILENCE_S
from hierfl.deploy.ssh.ssh import HostUnreachable
from hierfl.deploy.ssh.trials.monitor import TrialMonitor

MACHINES = {"cloud": "hub", "east": "hub", "east-0": "attic", "east-1": "shed"}


def make_monitor(edge: str = "", shown: list[str] | None = None) -> TrialMonitor:
    config = load_config(None, [f"edges=[{{name: east, devices: 2, {edge}}}]"])
    return TrialMonitor(config, MACHINES, ([] if shown is None else shown).append, print)


def report_all_alive(monitor: TrialMonitor, now: float, rounds: str = "") -> None:
    for host in ("hub", "attic", "shed"):
        monitor.handle(host, f"rounds {rounds}", now)


def test_a_trial_is_over_when_all_nodes_have_ended() -> None:
    monitor = make_monitor()
    for process, host in MACHINES.items():
        assert not monitor.is_over(5)
        monitor.handle(host, f"exit {process} success 0", 5)
    assert monitor.is_over(5) and monitor.failure is None


def test_a_node_that_outlives_the_cloud_is_not_waited_for_long() -> None:
    monitor = make_monitor()
    monitor.handle("hub", "exit cloud success 0", 5)
    assert not monitor.is_over(6)
    assert monitor.is_over(60) and monitor.failure is None


@pytest.mark.parametrize(
    ("words", "message", "code"),
    [
        ("exit-code 2", "ended with exit code 2", 2),
        ("signal KILL", "ended with signal SIGKILL", 1),
        ("oom-kill KILL", "ran out of memory (see `memory` in the hosts file)", 1),
        ("", "is gone without an exit status", 1),
    ],
)
def test_the_failure_names_the_first_node_that_did_not_follow_its_parent(words, message, code):
    monitor = make_monitor()
    monitor.handle("shed", "exit east-1 exit-code 3", 1)
    assert not monitor.is_over(1)
    monitor.handle("attic", f"exit east-0 {words}", 2)
    monitor.handle("hub", "exit cloud exit-code 1", 3)
    assert monitor.is_over(3) and monitor.failure is not None
    assert monitor.failure.message == f"east-0 on attic {message}"
    assert (monitor.failure.exit_code, monitor.failure.would_repeat) == (code, False)


def test_a_trial_goes_on_without_a_spare_device_and_records_the_loss() -> None:
    monitor = make_monitor("min_devices: 1")
    monitor.handle("attic", "exit east-0 signal KILL", 2)
    monitor.handle("attic", "exit east-0 signal KILL", 9)  # in a new connection
    assert not monitor.is_over(9)
    assert monitor.losses == ["east-0 on attic ended with signal SIGKILL"]
    monitor.handle("shed", "exit east-1 signal KILL", 10)
    assert monitor.is_over(10) and monitor.failure is not None


def test_a_long_first_round_causes_one_warning_and_no_failure(capsys) -> None:
    monitor = make_monitor()
    report_all_alive(monitor, 1800)
    assert not monitor.is_over(1800)
    report_all_alive(monitor, 2000)
    assert not monitor.is_over(2000) and not monitor.is_over(2001)
    assert capsys.readouterr().out.count("no round has ended") == 1


def test_a_silent_host_fails_the_trial_only_if_no_round_ends() -> None:
    monitor = make_monitor()
    monitor.handle("shed", "rounds", 3 * SILENCE_S)
    monitor.handle("hub", "rounds 4", 1.5 * SILENCE_S)
    assert not monitor.is_over(1.5 * SILENCE_S)
    monitor.handle("hub", "rounds 4", 3 * SILENCE_S)
    assert monitor.is_over(3 * SILENCE_S) and monitor.failure is not None
    assert monitor.failure.message.startswith("attic did not answer")


def test_a_trial_has_not_failed_if_this_machine_is_cut_off() -> None:
    monitor = make_monitor()
    report_all_alive(monitor, 5, "1")
    monitor.handle("hub", "error cannot be reached: no route", 20)
    assert not monitor.is_over(SILENCE_S)
    with pytest.raises(HostUnreachable, match="hub cannot be reached: no route"):
        monitor.is_over(SILENCE_S + 6)
    assert monitor.failure is None


def test_output_is_shown_once_although_each_connection_sends_all() -> None:
    shown = list[str]()
    monitor = make_monitor(shown=shown)
    for line in ("output a", "output a", "error lost", "output a", "output a", "output b"):
        monitor.handle("hub", line, 1)
    assert shown == ["a", "a", "b"]


@pytest.mark.parametrize(
    ("fault", "words", "cause"),
    [
        ("restart", "", "restart of its machine"),
        ("restart", "exit-code 130", "restart of its machine"),
        ("restart", "success TERM", "restart of its machine"),
        ("disk", "", "disk is full"),
    ],
)
def test_a_machines_fault_is_named_and_only_a_restart_is_an_outage(fault, words, cause) -> None:
    monitor = make_monitor()
    monitor.handle("attic", f"fault {fault}", 2)
    monitor.handle("attic", f"exit east-0 {words}", 2)
    assert monitor.failure.message.endswith(cause)
    assert monitor.failure.is_outage == (fault == "restart")
