"""The launcher against real processes: it starts, supervises and leaves nothing behind."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import Mock

import grpc
import pytest

from hierfl.config import load_config
from hierfl.deploy.launcher.local import build_node_command, describe_cut_short, run_local
from hierfl.deploy.launcher.supervisor import (
    EXIT_GRACE_S,
    ORPHAN_GRACE_S,
    ProcessSupervisor,
    compute_exit_grace_s,
)
from hierfl.errors import ConfigError
from hierfl.process.manager import ProcessSpec, describe_exit_code, quote_log_lines
from hierfl.process.ports import PortReservations
from hierfl.process.program import DEFAULT_ENVIRONMENT, RUN_SECRET_VARIABLE
from hierfl.runs.status import format_status, read_status
from tests.unit.deploy.launcher.federation import DEFAULT, LIMIT, Launch


@pytest.mark.medium
def test_a_run_that_ends_well(federation: Launch) -> None:
    run = federation().up()
    run.nodes["cloud"].order("say round 1")
    run.nodes["cloud"].order("complain cloud warns")
    run.nodes["east-0"].order("say device speaks")
    run.nodes["east-0"].order("complain device warns")
    for name in [*DEFAULT[1:], "cloud"]:
        run.nodes[name].order("exit 0")
    assert run.end() == (0, "round 1\n", "")
    assert run.log("cloud") == "cloud warns\n"
    assert run.log("east-0") == "device speaks\ndevice warns\n"
    assert not (run.out / "stopped").exists()


@pytest.mark.slow
def test_nodes_that_linger_after_the_cloud_are_stopped(federation: Launch) -> None:
    run = federation("name=hasty").up()
    run.nodes["west-1"].order("stubborn")
    run.nodes["cloud"].order("exit 0")
    assert run.end() == (0, "", "")
    assert (run.out / "stopped").read_text().split() == ["device"] * 5 + ["edge"] * 2


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "code", "shown", "expected"),
    [
        ("east-1", 3, "device east-1 ended with exit code 3;", 1),
        ("west", 2, "edge west ended with exit code 2;", 2),
        ("east-0", 0, "device east-0 ended with exit code 0 before the run was over;", 1),
        ("cloud", 5, "cloud ended with exit code 5;", 1),
    ],
)
def test_a_node_that_fails_ends_the_run(
    federation: Launch, name: str, code: int, shown: str, expected: int
) -> None:
    run = federation("restart=never", "name=hasty").up()
    run.nodes[name].order("complain what went wrong")
    run.nodes[name].order(f"exit {code}")
    status, _, stderr = run.end()
    assert status == expected
    assert shown in stderr
    assert "  | what went wrong\n" in stderr
    assert str(run.out / "logs" / f"{name}.log") in stderr
    assert "Traceback" not in stderr


@pytest.mark.medium
def test_a_killed_node_is_restarted_four_times_and_then_ends_the_run(federation: Launch) -> None:
    run = federation().up()
    for _ in range(4):
        os.kill(run.nodes["west-2"].pid, signal.SIGKILL)
        assert run.accept().name == "west-2"
    os.kill(run.nodes["west-2"].pid, signal.SIGKILL)
    status, _, stderr = run.end()
    assert status == 1
    assert "device west-2 ended with signal SIGKILL" in stderr


@pytest.mark.medium
def test_a_node_that_is_killed_ends_a_run_without_restarts(federation: Launch) -> None:
    run = federation("restart=never").up()
    os.kill(run.nodes["west-2"].pid, signal.SIGKILL)
    status, _, stderr = run.end()
    assert status == 1
    assert "device west-2 ended with signal SIGKILL" in stderr


@pytest.mark.medium
def test_the_status_of_a_failed_run_lists_the_killed_node(federation: Launch) -> None:
    run = federation("restart=never").up()
    attached = {"state": "attached", "since": 1.0, "why": ""}
    edges = [
        {"name": name, **attached, "devices": [{"name": f"{name}-0", **attached}]}
        for name in ("east", "west")
    ]
    status = {"name": "", "training": True, "round": 1, "rounds": 2, "figures": "", "written": 2.0}
    (run.out / "status.json").write_text(json.dumps({**status, "edges": edges}))
    os.kill(run.nodes["west"].pid, signal.SIGKILL)
    assert run.end()[0] == 1
    lines = format_status(read_status(run.out))[-4:]
    assert [line.split()[1] for line in lines] == ["attached", "attached", "missing", "unknown"]
    assert lines[2].endswith("(ended with signal SIGKILL)")


@pytest.mark.parametrize(
    ("exits", "grace_s"),
    [
        ([("device", -9), ("cloud", 0)], EXIT_GRACE_S),
        ([("edge", -9), ("cloud", 0)], ORPHAN_GRACE_S),
        ([("cloud", 0), ("edge", -9)], ORPHAN_GRACE_S),
        ([("cloud", -9)], ORPHAN_GRACE_S),
    ],
)
@pytest.mark.parametrize("max_restarts", [0, 4])
def test_a_kill_after_the_result_restarts_nothing_and_fails_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exits: list, grace_s: float, max_restarts: int
) -> None:
    monkeypatch.setattr("hierfl.deploy.launcher.supervisor.monotonic", lambda: 0.0)
    commands = {role: ProcessSpec(role, role, [], tmp_path) for role in ("cloud", "edge", "device")}
    processes = Mock(running=[Mock(command=ProcessSpec("device", "orphan", [], tmp_path))])
    ended = [Mock(command=commands[role], exit_code=code) for role, code in exits]
    processes.wait_for_next_exit.side_effect = [*ended, None]
    deaths = Mock()
    supervisor = ProcessSupervisor(
        processes, max_restarts=max_restarts, report_death=deaths, is_over=lambda: True
    )
    supervisor.run([*commands.values()])
    assert supervisor.cut_short == {"orphan", *(role for role, code in exits if code)}
    assert processes.start.call_count == 3 and not deaths.called
    processes.wait_for_next_exit.assert_called_with(grace_s)


def test_a_death_after_the_result_is_told_if_something_may_be_lost(tmp_path: Path) -> None:
    shared = load_config(None, ["edges=[{name: east, devices: 2}]"])
    personal = shared.model_copy(update={"personal": ("head",)})
    assert describe_cut_short(shared, tmp_path, {"east", "east-1"}) == ""
    assert describe_cut_short(personal, tmp_path, {"east"}) == ""
    warning = describe_cut_short(personal, tmp_path, {"east", "east-1"})
    assert warning.startswith("east-1 did not end") and "may lack its own model" in warning
    assert describe_cut_short(shared, tmp_path, {"cloud"}).endswith(f"results to {tmp_path}")


def test_services_stop_from_the_leaves_up(tmp_path: Path) -> None:
    commands = [ProcessSpec(role, role, [], tmp_path) for role in ("cloud", "edge", "device")]
    stopped: list[str] = []
    processes = Mock(running=[Mock(command=command) for command in commands])
    processes.wait_for_next_exit.side_effect = KeyboardInterrupt
    processes.stop = lambda asked: stopped.extend(process.command.role for process in asked)
    with pytest.raises(KeyboardInterrupt):
        ProcessSupervisor(processes, max_restarts=0, endless=True).run(commands)
    assert stopped == ["device", "edge", "cloud"]


@pytest.mark.medium
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_run_stops_the_cloud_and_then_from_the_leaves_up(
    federation: Launch, number: signal.Signals
) -> None:
    run = federation().up()
    run.launcher.send_signal(number)
    status, _, stderr = run.end()
    assert (status, stderr) == (130, "")
    stopped = (run.out / "stopped").read_text().split()
    assert stopped == ["cloud"] + ["device"] * 6 + ["edge"] * 2


@pytest.mark.medium
def test_no_node_outlives_a_killed_launcher(federation: Launch) -> None:
    run = federation().up()
    run.launcher.kill()
    assert all(node.gone() for node in run.nodes.values())


@pytest.mark.slow
def test_no_node_outlives_an_exception_in_the_launcher(federation: Launch) -> None:
    run = federation("name=broken")
    status, _, stderr = run.end()
    assert status == 1
    assert "ZeroDivisionError" in stderr
    run.listener.setblocking(False)
    with pytest.raises(BlockingIOError):  # noqa: PT012
        while True:
            connection, _ = run.listener.accept()
            with connection:
                connection.settimeout(LIMIT)
                while connection.recv(4096):
                    pass


@pytest.mark.slow
def test_a_dead_node_is_started_again(federation: Launch) -> None:
    run = federation("restart=always", "name=hasty").up()
    for _ in range(2):
        before = run.nodes["east-1"]
        os.kill(before.pid, signal.SIGKILL)
        after = run.accept()
        assert (after.name, after.arguments) == ("east-1", before.arguments)
        assert after.pid != before.pid
        assert before.gone()
    run.nodes["cloud"].order("exit 0")
    assert run.end()[0] == 0
    assert run.log("east-1").splitlines() == [
        "--- ended with signal SIGKILL; restarts in 0.2 s",
        "--- ended with signal SIGKILL; restarts in 0.4 s",
    ]


@pytest.mark.medium
@pytest.mark.parametrize("restart", ["always", "on-failure"])
def test_bad_configuration_is_not_tried_again(federation: Launch, restart: str) -> None:
    run = federation(f"restart={restart}").up()
    run.nodes["east-1"].order("exit 2")
    assert run.end()[0] == 2


@pytest.mark.slow
def test_the_arguments_and_environment_of_nodes(federation: Launch) -> None:
    run = federation("edges.west.address=127.0.0.1:4999").up()
    for node in run.nodes.values():
        assert node.session == node.pid
        assert node.environment == DEFAULT_ENVIRONMENT
    arguments = [tuple(node.arguments) for node in run.nodes.values()]
    assert len(set(arguments)) == 1
    assert arguments[0][::2] == ("--set", "--set")
    keys, addresses = zip(*(text.split("=") for text in arguments[0][1::2]), strict=True)
    assert keys == ("cloud.address", "edges.0.address")
    ports = {int(address.removeprefix("127.0.0.1:")) for address in addresses}
    assert len(ports) == 2
    assert 0 not in ports
    run.launcher.terminate()
    assert run.end()[0] == 130


def test_the_command_line_of_a_node(tmp_path: Path) -> None:
    sets = ["--set", "cloud.address=127.0.0.1:7"]
    config = str(tmp_path / "config.yaml")
    start = ["-m", "hierfl"]
    assert build_node_command("device", "a-0", sets, tmp_path) == [
        *start,
        "device",
        config,
        "--name",
        "a-0",
        *sets,
        "--state",
        str(tmp_path / "checkpoints"),
        "--launched",
    ]
    assert build_node_command("cloud", "cloud", sets, tmp_path) == [
        *start,
        "cloud",
        config,
        "--name",
        "cloud",
        *sets,
        "--out",
        str(tmp_path),
        "--launched",
    ]
    assert build_node_command("device", "a-0", [], Path("-x"))[3] == "./-x/config.yaml", "no option"


def test_the_nodes_of_a_run_share_a_secret_that_ps_does_not_show(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs: list[Sequence[ProcessSpec]] = []
    monkeypatch.setattr(ProcessSupervisor, "run", lambda self, commands: runs.append(commands))
    for _ in range(2):
        run_local(load_config(None), out=tmp_path)
    secrets = [{command.environment[RUN_SECRET_VARIABLE] for command in run} for run in runs]
    assert [len(run_secrets) for run_secrets in secrets] == [1, 1] and secrets[0] != secrets[1]
    for secret, run in zip(secrets, runs, strict=True):
        assert len(run) > 2 and not any(secret & {*command.arguments} for command in run)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0"])
def test_a_held_port_is_for_one_grpc_server_at_a_time(host: str) -> None:
    def server(address: str) -> grpc.aio.Server:
        made = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        assert made.add_insecure_port(address) == int(address.rpartition(":")[2])
        return made

    async def check(address: str) -> None:
        for _ in range(3):
            first = server(address)
            await first.start()
            async with grpc.aio.insecure_channel(address) as channel:
                await asyncio.wait_for(channel.channel_ready(), LIMIT)
            with pytest.raises(RuntimeError, match="Failed to bind"):
                server(address)
            await first.stop(None)

    with PortReservations() as ports:
        address = ports.reserve_port("cloud.address", f"{host}:0")
        assert ports.reserve_port("cloud.address", f"{host}:0") != address
        with pytest.raises(OSError, match="in use"), socket.socket() as other:
            other.bind(("0.0.0.0", int(address.rpartition(":")[2])))
        asyncio.run(check(address))


def test_a_fixed_port_is_left_alone_and_a_foreign_host_is_refused() -> None:
    with PortReservations() as ports:
        assert ports.reserve_port("cloud.address", "elsewhere:9000") == "elsewhere:9000"
        with pytest.raises(
            ConfigError, match=r"^edges\.0\.address: 192\.0\.2\.1:0 cannot be bound"
        ):
            ports.reserve_port("edges.0.address", "192.0.2.1:0")


def test_lines_of_a_log() -> None:
    assert quote_log_lines(b"\xff first\n" + b"x" * 500 + b"\nlast\n").splitlines() == [
        "  | \ufffd first",
        "  | " + "x" * 400,
        "  | last",
    ]
    assert quote_log_lines(b"") == "  | (empty)"


@pytest.mark.slow
def test_the_error_names_the_cause_and_not_the_nodes_that_followed(federation: Launch) -> None:
    run = federation().up()
    run.nodes["east-1"].order("complain error: the run has failed: because")
    run.nodes["east-1"].order("exit 3")
    run.nodes["east"].order("exit 3")
    run.nodes["cloud"].order("complain error: because")
    run.nodes["cloud"].order("exit 1")
    code, _, stderr = run.end()
    assert code == 1
    assert "cloud ended with exit code 1" in stderr and "because" in stderr


def test_exit_codes_in_words() -> None:
    assert describe_exit_code(3) == "exit code 3"
    assert describe_exit_code(-9) == "signal SIGKILL"
    assert describe_exit_code(-63) == "signal 63"


@pytest.mark.slow
def test_processes_have_names_that_say_what_they_are(federation: Launch) -> None:
    run = federation().up()
    titles = {
        pid: Path(f"/proc/{pid}/cmdline").read_text().rstrip("\0")
        for pid in (run.nodes["east-1"].pid, run.server())
    }
    node, server = titles.values()
    hub = run.listener.getsockname()[1]
    assert node.startswith(f"local_nodes.py node {run.out} {hub} device east-1 --set cloud.address")
    assert server == "hierfl warm"
    run.launcher.terminate()
    assert run.end()[0] == 130


@pytest.mark.medium
def test_nothing_but_what_is_installed_is_on_the_path_of_a_node(
    federation: Launch,
) -> None:
    run = federation().up()
    for node in run.nodes.values():
        assert not {"", str(run.out), str(Path(__file__).parent)} & {*node.path}
    run.launcher.terminate()
    assert run.end()[0] == 130


def test_the_cloud_gets_longer_to_exit_beside_many_processes() -> None:
    assert compute_exit_grace_s(3, cores=2) == EXIT_GRACE_S
    assert compute_exit_grace_s(12, cores=2) == 3 * EXIT_GRACE_S
