"""What a deployment does to a host: here this machine, in folders of the test's own."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from hierfl.config import Cloud, Config, Edge, load_config
from hierfl.config.sections import Algorithm, Repeat, Security
from hierfl.deploy.ssh import journal, units
from hierfl.deploy.ssh.apply import apply_desired_state
from hierfl.deploy.ssh.desired_state import DesiredHostState
from hierfl.deploy.ssh.fleet import HostFleet
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.package import InstallPackage
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.errors import RunFailed
from tests.support.machines.local_host import CONFIG

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to users")


def told(host: InventoryHost, config: Config = CONFIG) -> list[str]:
    """Deploy to a host whose packages are ready; return what was said."""
    said: list[str] = []
    apply_desired_state(RemoteShell(host, None), DesiredHostState(config, host), said.append)
    # These lines depend on the machine that runs the tests.
    return [line for line in said if not re.search("limits no memory|outlast|power saving", line)]


def test_a_folder_may_be_a_link_to_another_disk(host: InventoryHost, tmp_path: Path) -> None:
    disk, state = tmp_path / "disk", Path(host.paths.state)
    (disk / "runs").mkdir(parents=True)
    state.symlink_to(disk)
    assert f"{state}/nodes created" in told(host)
    assert state.is_symlink() and (state / "runs").is_dir()
    assert (disk.owner(), (disk / "nodes").owner()) == ("root", "nobody")
    assert told(host) == ["nothing to change"]


@pytest.mark.medium
def test_files_of_nodes_are_given_to_their_new_user(host: InventoryHost, tmp_path: Path) -> None:
    told(host)
    checkpoint = Path(host.paths.state, "nodes", "0123abcd" * 4, "pi.1.state")
    checkpoint.parent.mkdir(parents=True)
    checkpoint.touch()
    (ledger := Path(host.paths.nodes, "pi.privacy.json")).touch()
    subprocess.run(["chown", "-R", host.user, host.paths.nodes], check=True)
    (foreign := Path(host.paths.nodes, "notes.txt")).touch()
    other = host.model_copy(update={"user": "daemon"})
    assert "hierfl-device@pi restarted" in told(other)
    assert {path.owner() for path in (checkpoint, ledger, *checkpoint.parents[:3])} == {"daemon"}
    log = (tmp_path / "bin" / "systemctl.log").read_text()
    assert log.count("stop hierfl-device@pi.service\n") == 1
    assert told(other) == ["nothing to change"]

    told(other.model_copy(update={"nodes": ()}))
    told(host)
    assert checkpoint.owner() == host.user and foreign.owner() == "root"


def test_another_deployment_on_the_machine_is_not_damaged(
    host: InventoryHost, tmp_path: Path
) -> None:
    told(host)
    paths = host.paths.model_copy(update={"config": str(tmp_path / "other")})
    second = host.model_copy(update={"paths": paths})
    with pytest.raises(RunFailed, match=f"the units of a deployment in {host.paths.config}"):
        told(second)
    told(host.model_copy(update={"nodes": ()}))
    assert "hierfl-device@pi started" in told(second)


@pytest.mark.medium
def test_another_federations_nodes_are_not_replaced(host: InventoryHost, tmp_path: Path) -> None:
    """Except for the same federation with another name, which is a new run."""
    told(host)
    renamed = CONFIG.model_copy(update={"name": "second"})
    assert "hierfl-device@pi restarted" in told(host, renamed)
    school = Edge(name="school", devices=("pupil",))
    other = CONFIG.model_copy(update={"name": "third", "edges": (school,)})
    with pytest.raises(RunFailed, match="nodes of another federation, second"):
        told(host.model_copy(update={"nodes": ("pupil",)}), other)
    with pytest.raises(RunFailed, match="nodes of another federation, second"):
        told(host.model_copy(update={"nodes": ()}), other)


def test_another_federation_with_the_same_roles_is_refused(host: InventoryHost) -> None:
    hub = host.model_copy(update={"nodes": ("cloud",)})
    told(hub)
    other = CONFIG.model_copy(update={"name": "second", "cloud": Cloud(address="127.0.0.1:4800")})
    with pytest.raises(RunFailed, match=f"nodes of another federation, {CONFIG.name}"):
        told(hub, other)
    larger = CONFIG.model_copy(update={"edges": (Edge(name="east", devices=("pi", "new")),)})
    assert "hierfl-cloud restarted" in told(hub, larger)


def test_runs_that_follow_each_other_stay_together(host: InventoryHost) -> None:
    """Also those in a folder that is named after their configuration."""
    at_cloud, runs = host.model_copy(update={"nodes": ("cloud",)}), Path(host.paths.state, "runs")
    told(at_cloud)
    before = re.search(r"--out (\S+)", Path(units.get_unit_file_path("cloud")).read_text())
    assert before is not None
    Path(before[1], "1").mkdir(parents=True)
    nightly = CONFIG.model_copy(update={"repeat": Repeat(at="03:00")})
    told(at_cloud, nightly)
    assert (runs / CONFIG.name / "1").is_dir() and not Path(before[1]).exists()
    longer = nightly.model_copy(update={"algorithm": Algorithm(rounds=99)})
    told(at_cloud, longer)
    assert [run.name for run in runs.iterdir()] == [CONFIG.name]


@pytest.mark.parametrize(("code", "again"), [(0, False), (130, True)])
def test_a_node_that_was_stopped_is_started(
    code: int, again: bool, host: InventoryHost, tmp_path: Path
) -> None:
    """Code 0 means that its run is over."""
    told(host)
    systemctl = f'case "$*" in *ExecMainStatus*) echo {code} ;; *) echo inactive ;; esac'
    (tmp_path / "bin" / "systemctl").write_text(f"#!/bin/sh\n{systemctl}\n")
    assert (told(host) != ["nothing to change"]) == again


def test_many_files_are_compared_by_one_process(host: InventoryHost, tmp_path: Path) -> None:
    told(host)
    calls = (tmp_path / "bin" / "stat.log").read_text().splitlines()
    (call,) = [line for line in calls if "/dev/vcio" not in line and "%T" not in line]
    assert call.count(host.paths.config) > 3


def test_a_script_may_be_longer_than_an_argument(host: InventoryHost) -> None:
    """It names each certificate of a process with thousands of devices."""
    script = f": {'/etc/hierfl/certs/pi-1.crt ' * 10_000}\ncat"
    assert RemoteShell(host, None).run_as_root(script, b"input") == "input"
    with pytest.raises(RunFailed, match="no such file"):
        RemoteShell(host, None).run_as_root("echo no such file >&2; false; echo wrong >&2")
    with pytest.raises(RunFailed, match="ended with exit code 3"):
        RemoteShell(host, None).run_as_root("exit 3")


SUDO = """
case "$1" in
-n) shift; [ -f "$(dirname "$0")/free" ] && exec "$@"; echo "a password is required" >&2; exit 1 ;;
-S) shift 3; read -r given; [ "$given" = "two words" ] && exec "$@"; echo "wrong" >&2; exit 1 ;;
esac
"""


def test_sudo_gets_its_password_only_where_it_wants_one(
    host: InventoryHost, tmp_path: Path
) -> None:
    for name, text in (("id", "echo 1000"), ("sudo", SUDO)):
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    with pytest.raises(RunFailed, match=r"a password is required\n.*--ask-sudo"):
        RemoteShell(host, None).run_as_root("cat", b"data")
    with pytest.raises(RunFailed, match="wrong"):
        RemoteShell(host, None, "no").run_as_root("cat", b"data")
    assert RemoteShell(host, None, "two words").run_as_root("cat", b"data") == "data"
    (tmp_path / "bin" / "free").touch()
    for password in ("", "two words"):
        assert RemoteShell(host, None, password).run_as_root("cat", b"data") == "data"


def test_an_interrupt_ends_the_commands_on_all_hosts(
    tmp_path: Path, host: InventoryHost, capfd: pytest.CaptureFixture[str]
) -> None:
    """SIGTERM is raised as KeyboardInterrupt, too."""
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)  # SIGINT would end xdist
    interrupt = 'case "$*" in *"-- a "*) sleep 0.3; kill -USR1 $PPID ;; esac'
    (tmp_path / "bin" / "ssh").write_text(f"#!/bin/sh\n{interrupt}\nexec sleep 3600\n")
    hosts = tmp_path / "hosts.yaml"
    hosts.write_text("hosts: [{name: a, nodes: [pi]}, {name: b, nodes: [east]}]")
    east, open_ = Edge(name="east", address="b:4701", devices=("pi",)), Security(insecure=True)
    fleet = HostFleet(CONFIG.model_copy(update={"edges": (east,), "security": open_}), hosts)
    with pytest.raises(KeyboardInterrupt):  # without waiting for ssh, which outlasts the test
        fleet.run_verb("start")
    signal.signal(signal.SIGUSR1, before)
    assert capfd.readouterr() == ("", "")


def test_the_command_that_is_shown_can_be_repeated(host: InventoryHost) -> None:
    given = host.model_copy(update={"port": 2222, "identity": Path("my key")})
    remote = RemoteShell(given, None)
    assert str(remote) == "ssh -p 2222 -i 'my key' -o IdentitiesOnly=yes -- here"


@pytest.mark.slow
def test_a_venv_without_pip_is_completed(host: InventoryHost, tmp_path: Path) -> None:
    """As one that was created before the package python3-venv was installed."""
    host = host.model_copy(update={"user": "root"})  # the tests' Python may be in root's home
    venv = Path(host.paths.venv)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    put_program(tmp_path, "python3", f'exec "{sys.executable}" "$@"')
    package = InstallPackage("none-1-py3-none-any.whl", b"not a wheel", b"")
    with pytest.raises(RunFailed, match=r"none-1-py3-none-any\.whl"):  # from pip
        apply_desired_state(RemoteShell(host, None), DesiredHostState(CONFIG, host), print, package)
    assert list(venv.glob("lib/python*/site-packages/pip"))
    assert (venv / "not-made-by-hierfl").exists()


def put_program(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
    (tmp_path / "bin" / name).chmod(0o755)


def test_on_a_pi_the_user_joins_the_group_of_its_sensors(
    host: InventoryHost, tmp_path: Path
) -> None:
    put_program(tmp_path, "usermod", f'echo "$*" >> {tmp_path}/usermod.log')
    told(host)
    assert not (tmp_path / "usermod.log").exists()
    on_a_pi = 'case "$*" in *vcio*) echo video; exit 1;; esac; PATH=/usr/bin:/bin exec stat "$@"'
    put_program(tmp_path, "stat", on_a_pi)
    assert "hierfl-device@pi restarted" in told(host)
    assert (tmp_path / "usermod.log").read_text() == "--append --groups video nobody\n"
    groups = 'if [ "$1" = -nGz ]; then printf "%s\\0" {}; else echo 0; fi'
    put_program(tmp_path, "id", groups.format("nogroup 'video editors'"))
    assert "hierfl-device@pi restarted" in told(host)
    put_program(tmp_path, "id", groups.format("nogroup video"))
    assert told(host) == ["nothing to change"]


def test_a_device_gets_the_extra_and_the_files_of_its_encoder(
    host: InventoryHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    network = tmp_path / "project/nets/small"
    network.mkdir(parents=True)
    for name in ("config.json", "model.safetensors", "README.md"):
        (network / name).write_text(name)
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)
    Path(host.paths.venv, "bin").mkdir(parents=True)
    answer = "case $* in *version_info*) echo 3.14 /bin/true ;; esac"
    put_program(tmp_path, "recorder", f'{answer}; echo "$*" >> {tmp_path}/python.log')
    Path(host.paths.venv, "bin/python").symlink_to(tmp_path / "bin/recorder")
    Path("hierfl-1-py3-none-any.whl").touch()
    listed = [host.model_dump(mode="json", exclude_unset=True)]
    Path("hosts.yaml").write_text(yaml.safe_dump({"hosts": listed}))

    def deploy(encoder: str) -> Config:
        data = CONFIG.data.model_copy(update={"encoder": encoder})
        edges = (Edge(name="east", address="127.0.0.1:4701", devices=("pi",)),)
        fleet = HostFleet(
            CONFIG.model_copy(update={"data": data, "edges": edges}), Path("hosts.yaml")
        )
        fleet.apply_to_hosts(Path("hierfl-1-py3-none-any.whl"), None)
        return load_config(Path(host.paths.topology))

    for given in (str(network), "nets/small"):
        copy = Path(host.paths.code, deploy(given).data.encoder)
        assert copy.is_relative_to(host.paths.code)
        assert sorted(os.listdir(copy)) == ["config.json", "model.safetensors"]
    assert "none-any.whl[pretrained]\n" in (tmp_path / "python.log").read_text()

    network.rename(network.with_name("gone"))  # the host may have the only copy now
    deploy("nets/small")
    assert (copy / "model.safetensors").read_text() == "model.safetensors"


@pytest.mark.medium
def test_a_pi_keeps_its_journal_while_it_has_nodes(host: InventoryHost) -> None:
    settings = Path(journal.SETTINGS_FILE)
    told(host)
    assert not settings.exists()
    Path(journal.PI_VOLATILE_FILE).touch()
    assert told(host) == ["the journal is now kept on the card, up to 64 MiB"]
    assert settings.read_text() == "[Journal]\nStorage=persistent\nSystemMaxUse=64M\n"
    assert told(host) == ["nothing to change"]
    told(host.model_copy(update={"nodes": ()}))
    assert not settings.exists()


def test_data_and_keys_of_the_last_deployment_leave_the_code(host: InventoryHost) -> None:
    code = {"study/nets.py": b""}
    earlier = code | {"study/certs/ca.key": b"1", "study/data/pi/x": b"2", "study/data/b/x": b"3"}
    remote = RemoteShell(host, None)
    apply_desired_state(
        remote, DesiredHostState(CONFIG, host, earlier, data={"study/cat": None}), print
    )
    desired = DesiredHostState(
        CONFIG, host, code, data={"study/data/pi/x": b"2", "study/dog": None}
    )
    apply_desired_state(remote, desired, print)
    study = Path(host.paths.code, "study")
    assert sorted(path.name for path in study.rglob("*")) == ["data", "dog", "nets.py", "pi", "x"]
    own = study / "data/pi/x"
    assert (own.owner(), own.stat().st_mode & 0o777) == (host.user, 0o400)
