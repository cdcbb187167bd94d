"""Machines on this machine: network namespaces, each with a systemd and an sshd of its own.

Each machine has its own network, processes, users and files: what it writes over this machine's
files stays in memory. A bridge joins them and the lab, from which a test works. Nothing is left
of it all when it is closed; what a killed test left is removed by the next.
"""

from __future__ import annotations

import atexit
import functools
import os
import re
import selectors
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np

from hierfl.process.fork_server import PROCESS_TITLE_PADDING
from tests.support.nodes import warm_start
from tests.support.nodes.harness import ENVIRONMENT, command
from tests.support.waiting.events import LIMIT_S

ROOT = Path(__file__).parents[3]
BOOT = Path(__file__).with_name("boot_host.sh")
COMMAND = Path(__file__).with_name("lab_command.py")
SSHD = "/usr/sbin/sshd"
PATIENCE_S = 600
"""Seconds that a command in the lab may take: three machines share this one."""

CPU_CGROUPS = Path("/sys/fs/cgroup/cpu")
"""Where version 1 of control groups has its controller of the CPU, if it has one."""

NET = "10.213.77"
PORT = 2222

PYTHON = "/opt/image/python"
"""An interpreter on each machine that has hierfl, as an image that is ready has one."""

SSHD_CONFIG = f"""
Port {PORT}
HostKey /etc/lab/host_key
AuthorizedKeysFile /etc/lab/authorized_keys
PidFile none
UsePAM no
StrictModes no
"""
SSHD_UNIT = f"""
[Service]
ExecStart={SSHD} -D -e -f /etc/lab/sshd_config
KillMode=process
[Install]
WantedBy=multi-user.target
"""
SHUTDOWN_UNIT = """
[Unit]
DefaultDependencies=no
Requires=shutdown.target
After=shutdown.target
"""
"""Stops all services as a reboot does, but not systemd, which would go on to unmount disks."""

LIBRARY_VARIABLES = {"LD_LIBRARY_PATH": "/srv/python/lib"} | {
    name: value for name, value in os.environ.items() if name.startswith("OPENBLAS_")
}
"""Services find the interpreter's own library, rather than one that Debian has installed.

Their OpenBLAS takes the CPU for the same kind as the tests' does, or else the hashes would differ.
"""

LIBRARIES = f"""
[Manager]
DefaultEnvironment={" ".join(f"{name}={value}" for name, value in LIBRARY_VARIABLES.items())}
"""

INTERPRETER = f"/srv/python/bin/{Path(sys.executable).resolve().name}"
IMAGE_PATH = "/srv/hierfl:/srv/packages"
IMAGE = f"""#!/bin/sh
export PYTHONPATH={IMAGE_PATH}
if [ -S /srv/warm/socket ] && [ "$1 $2 $3" = "-P -m hierfl" ]; then
  shift
  exec {INTERPRETER} -IS /srv/hierfl/tests/support/machines/lab_node.py "$@"
fi
exec {INTERPRETER} "$@"
"""
PYTHON_COMMAND = """#!/bin/sh
set -e
[ "$1 $2" = "-m venv" ] || exec {interpreter} "$@"
{interpreter} "$@" --without-pip
for folder in "$3"/lib/python*/site-packages; do echo {packages} > "$folder/lab.pth"; done
"""
"""A Python whose venvs see a folder of packages, and the pip in it, since a lab has no index."""


def why_not() -> str | None:
    """Return why there can be no machines here; None if there can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "needs Linux and root, for namespaces"
    for program in (SSHD, "/lib/systemd/systemd", "ssh", "ssh-keygen", "ip", "unshare"):
        if shutil.which(program) is None:
            return f"there is no {program}"
    probe = ["unshare", "-m", "-p", "-f", "-i", "-u", "-C", "true"]
    if subprocess.run(probe, capture_output=True).returncode or not os.access(_cgroups(), os.W_OK):
        return "namespaces or control groups cannot be made"
    return None


class Lab(ExitStack):
    """A bridge, and machines at it.

    Args:
        folder: for keys and configurations.
        names: of the machines; the first has the address NET.1, and so on.
        is_warm: whether hierfl's commands, and the nodes that `PYTHON` runs, are forks of processes
            that have imported PyTorch; see `lab_parent.py`.
        mounts: further folders of this machine that all machines see, as FROM:TO.

    Attributes:
        release_python: the interpreter of another release that runs the lab's commands, or None.
    """

    def __init__(
        self, folder: Path, names: list[str], *, is_warm: bool = False, mounts: Sequence[str] = ()
    ) -> None:
        super().__init__()
        self.folder = folder
        self.release_python: Path | None = None
        self._is_warm = is_warm
        self._mounts = [f"{_start_lab_parent()}:/srv/warm"] if is_warm else []
        self._mounts += mounts
        _sweep()
        self._netns = f"hfl{os.getpid()}-lab"
        try:
            self._build(names)
        except BaseException:
            self.close()
            raise

    def _build(self, names: list[str]) -> None:
        self._add_netns(self._netns)
        _ip("-n", self._netns, "link", "add", "lab", "type", "bridge")
        _ip("-n", self._netns, "address", "add", f"{NET}.254/24", "dev", "lab")
        _ip("-n", self._netns, "link", "set", "lab", "up")
        self.key = self.folder / "id"
        _make_key(self.key)
        self.machines = {
            name: self._machine(name, f"{NET}.{number}") for number, name in enumerate(names, 1)
        }
        for machine in self.machines.values():
            self._accept_host_key(machine)
        self.ssh_config = self.folder / "ssh_config"
        self.ssh_config.write_text(f"Host *\n  UserKnownHostsFile {self.folder / 'known_hosts'}\n")
        for machine in self.machines.values():
            machine.wait("systemctl", "is-active", "--quiet", "lab-sshd")

    def _accept_host_key(self, machine: Machine) -> None:
        with (self.folder / "known_hosts").open("a") as known:
            known.write(f"[{machine.address}]:{PORT} {machine.host_key}")

    def replace_disk(self, name: str) -> Machine:
        """Boot a machine from a new disk, with a new host key, which ssh accepts."""
        old = self.machines[name]
        old.end()
        folder = self.folder / f"{name}-new"
        folder.mkdir()
        admitted = self.key.with_suffix(".pub").read_text()
        netns = f"hfl{os.getpid()}-{name}"
        new = Machine(name, old.address, netns, folder, admitted, self._mounts)
        self.callback(new.end)
        self.machines[name] = new
        self._accept_host_key(new)
        new.wait("systemctl", "is-active", "--quiet", "lab-sshd")
        return new

    def _build_command(self, *arguments: str) -> list[str]:
        if self.release_python is not None:
            hierfl = ["env", "-u", "PYTHONPATH", str(self.release_python), "-P", "-m", "hierfl"]
            return ["ip", "netns", "exec", self._netns, *hierfl, *arguments]
        if self._is_warm:
            return [str(warm_start.shell_python), str(COMMAND), self._netns, *arguments]
        return ["ip", "netns", "exec", self._netns, *command(*arguments)]

    def type_hierfl(self, *arguments: str, cwd: Path, answers: dict[str, str]) -> tuple[int, str]:
        """Run hierfl on a terminal in the lab; return its exit code and all that was shown.

        `answers` has what is typed whenever the output ends with a line that matches a pattern.
        """
        user, terminal = os.openpty()
        process = subprocess.Popen(
            self._build_command(*arguments),
            stdin=terminal,
            stdout=terminal,
            stderr=terminal,
            env=ENVIRONMENT,
            cwd=cwd,
            start_new_session=True,  # away from the terminal of the test itself
        )
        os.close(terminal)
        shown = ""
        self.callback(process.kill)
        with (
            open(user, "r+b", buffering=0) as screen,
            # `select` takes no descriptor above 1023, which a worker reaches in a long run.
            selectors.DefaultSelector() as selector,
            suppress(OSError),
        ):
            selector.register(screen, selectors.EVENT_READ)
            while True:
                if not selector.select(PATIENCE_S):
                    process.kill()
                shown += screen.read(4096).decode(errors="replace")  # fails at the command's end
                for pattern, answer in answers.items():
                    if re.fullmatch(pattern, shown.rpartition("\n")[2]):
                        screen.write(f"{answer}\n".encode())
        return process.wait(LIMIT_S), shown.replace("\r\n", "\n")

    def hierfl(self, *arguments: str, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
        """Run hierfl in the lab."""
        return subprocess.run(
            self._build_command(*arguments),
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            cwd=cwd,
        )

    def start_hierfl(self, *arguments: str, cwd: Path) -> subprocess.Popen[str]:
        """Start hierfl in the lab; its standard output has its errors too."""
        return subprocess.Popen(
            self._build_command(*arguments),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            cwd=cwd,
        )

    def limit_link(self, name: str, rate: str) -> None:
        """Limit a machine's link in both directions, to a rate such as 2mbit."""
        bucket = ["root", "tbf", "rate", rate, "burst", "3kb", "latency", "500ms"]
        for netns, link in ((self._netns, f"to-{name}"), (f"hfl{os.getpid()}-{name}", "eth0")):
            subprocess.run(["tc", "-n", netns, "qdisc", "add", "dev", link, *bucket], check=True)

    def forward_port(self, address: str, port: int, machine: Machine) -> None:
        """Forward a port of a new address to a machine, as a router in front of it would."""
        _ip("-n", self._netns, "address", "add", f"{address}/24", "dev", "lab")
        route = f"{address}:{port}:{machine.address}:{port}"
        # Through another machine, so that the route outlasts a reboot of this one.
        other = next(candidate for candidate in self.machines.values() if candidate is not machine)
        ssh = ["ssh", "-q", "-F", str(self.ssh_config), "-i", str(self.key), "-p", str(PORT)]
        ssh += ["-L", route, other.address, "echo; cat"]
        process = subprocess.Popen(
            ["ip", "netns", "exec", self._netns, *ssh],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self.enter_context(process)
        self.callback(process.kill)
        assert process.stdout.readline()

    def run_in_shell(self, text: str, cwd: Path) -> None:
        """Run a shell command in the lab, which must succeed."""
        path = f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}"  # as in an active venv
        shell = ["ip", "netns", "exec", self._netns, "env", path, "sh", "-c", text]
        subprocess.run(shell, cwd=cwd, stdin=subprocess.DEVNULL, timeout=PATIENCE_S, check=True)

    def _machine(self, name: str, address: str) -> Machine:
        netns, near = f"hfl{os.getpid()}-{name}", f"to-{name}"
        self._add_netns(netns)
        _ip("-n", self._netns, "link", "add", near, "type", "veth", "peer", "eth0", "netns", netns)
        _ip("-n", self._netns, "link", "set", near, "master", "lab", "up")
        _ip("-n", netns, "address", "add", f"{address}/24", "dev", "eth0")
        for link in ("lo", "eth0"):
            _ip("-n", netns, "link", "set", link, "up")
        folder = self.folder / name
        folder.mkdir()
        admitted = self.key.with_suffix(".pub").read_text()
        machine = Machine(name, address, netns, folder, admitted, self._mounts)
        self.callback(machine.end)
        return machine

    def _add_netns(self, name: str) -> None:
        _ip("netns", "add", name)
        self.callback(_ip, "netns", "delete", name)


class Machine:
    """One machine, which has been switched on.

    Attributes:
        name: its name.
        address: its address.
        host_key: what its sshd shows.
        root: its root folder, as seen from here.
    """

    def __init__(
        self, name: str, address: str, netns: str, folder: Path, admitted: str, mounts: list[str]
    ) -> None:
        self.name, self.address = name, address
        seed, mount = folder / "seed", folder / "mount"
        mount.mkdir()
        self._seed(seed, admitted)
        self.host_key = (seed / "etc/lab/host_key.pub").read_text()
        self._cgroup = _cgroups() / netns
        seen = [*_share_python(seed), *mounts]
        namespaces = ["unshare", "-m", "-p", "-f", "-i", "-u", "-C", "--kill-child"]
        boot = [*namespaces, str(BOOT), str(mount), str(seed), name, *seen]
        # Into its control group first, so that this is the root of the new ones.
        enter = f'set -e; echo 0 > "{self._cgroup}/cgroup.procs"; exec "$@"'
        self._log = (folder / "boot.log").open("wb")
        # The disk is mounted for a process of its own, so that it outlasts a reboot but no test.
        hold = 'mount -t tmpfs -o mode=755 tmpfs "$0" && echo && exec sleep infinity'
        mortal = ["setpriv", "--pdeathsig", "KILL"]
        self._disk = subprocess.Popen(
            [*mortal, "unshare", "-m", "sh", "-c", hold, str(mount)], stdout=subprocess.PIPE
        )
        with self._disk.stdout as output:
            assert output.readline(), "the disk cannot be mounted"
        self._boot_command = [*mortal, "sh", "-c", enter, "sh"]
        self._boot_command += ["nsenter", "--mount", "--target", str(self._disk.pid)]
        self._boot_command += ["ip", "netns", "exec", netns, *boot]
        self.switch_on()

    def switch_on(self) -> None:
        """Boot it with the files that it had, and an empty /run."""
        self._cgroup.mkdir()
        self._process = subprocess.Popen(
            self._boot_command, stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log
        )

    def switch_off(self, *, is_orderly: bool = False) -> None:
        """Cut its power; if `is_orderly`, its services are stopped first."""
        if is_orderly:
            self.run("systemctl", "start", "lab-shutdown.target").check_returncode()
        self._process.kill()
        self._process.wait(LIMIT_S)
        _remove_cgroups(self._cgroup)
        _remove_cgroups(CPU_CGROUPS / self._cgroup.name)

    @staticmethod
    def _seed(seed: Path, admitted: str) -> None:
        lab, units = seed / "etc/lab", seed / "etc/systemd/system"
        manager = seed / "etc/systemd/system.conf.d"
        for folder in (lab, units / "multi-user.target.wants", manager):
            folder.mkdir(parents=True)
        _make_key(lab / "host_key")
        (lab / "authorized_keys").write_text(admitted)
        (lab / "sshd_config").write_text(SSHD_CONFIG)
        (units / "lab-sshd.service").write_text(SSHD_UNIT)
        (units / "lab-shutdown.target").write_text(SHUTDOWN_UNIT)
        (manager / "lab.conf").write_text(LIBRARIES)
        (units / "multi-user.target.wants/lab-sshd.service").symlink_to("../lab-sshd.service")
        _write_program(seed / PYTHON.lstrip("/"), IMAGE)
        _write_python_command(seed, "python3", INTERPRETER, "/srv/packages")

    @property
    def pid(self) -> int:
        """Its systemd's process, as seen from here."""
        parent = self._process.pid
        children = Path(f"/proc/{parent}/task/{parent}/children").read_text().split()
        return int(children[0])

    @property
    def root(self) -> Path:
        """Its root folder, as seen from here."""
        return Path(f"/proc/{self.pid}/root")

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command there as root."""
        return subprocess.run(
            ["nsenter", "--target", str(self.pid), "--all", *arguments],
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
        )

    def wait(self, *arguments: str) -> None:
        """Wait until a command there succeeds."""
        until = time.monotonic() + PATIENCE_S
        done = None
        while time.monotonic() < until:
            with suppress(OSError, IndexError):
                done = self.run(*arguments)
                if done.returncode == 0:
                    return
            time.sleep(0.2)
        raise AssertionError(f"{self.name}: {arguments} does not succeed: {done}\n{self._boot()}")

    def show(self, unit: str, what: str) -> str:
        """Return a property of a unit."""
        return self.run("systemctl", "show", "--value", "--property", what, unit).stdout.strip()

    def add_python(
        self, name: str, interpreter: str = INTERPRETER, packages: str = "/srv/packages"
    ) -> None:
        """Give it a `PYTHON_COMMAND` with this name; by default, with the tests' own Python."""
        _write_python_command(self.root, name, interpreter, packages)

    def add_user(self, name: str, password: str = "") -> None:
        """Make a user who may log in and use sudo; with a password, sudo wants it."""
        self.run("useradd", "--create-home", "--shell", "/bin/sh", "--password", "*", name)
        file = self.root / f"etc/sudoers.d/{name}"
        file.write_text(f"{name} ALL=(ALL) {'' if password else 'NOPASSWD: '}ALL\n")
        if password:
            self.run("sh", "-c", f"echo '{name}:{password}' | chpasswd").check_returncode()
        file.chmod(0o440)

    def limit_cpu(self, share: float) -> bool:
        """Give the services that start from now on a share of a core; return whether it works.

        The weight is in proportion too, so that machines keep their order when this one is busy.
        """
        period_us = 10_000
        if (self._cgroup / "cpu.max").exists():
            (self._cgroup / "cpu.max").write_text(f"{round(share * period_us)} {period_us}")
            (self._cgroup / "cpu.weight").write_text(str(round(share * 400)))
            return True
        if not os.access(CPU_CGROUPS, os.W_OK):
            return False
        group = CPU_CGROUPS / self._cgroup.name
        group.mkdir(exist_ok=True)
        (group / "cpu.cfs_period_us").write_text(str(period_us))
        (group / "cpu.cfs_quota_us").write_text(str(round(share * period_us)))
        (group / "cpu.shares").write_text(str(round(share * 4096)))
        (group / "cgroup.procs").write_text(str(self.pid))
        return True

    def _boot(self) -> str:
        return Path(self._log.name).read_text()

    def end(self) -> None:
        """Switch it off at once, and discard its disk."""
        if self._log.closed:
            return
        self._disk.kill()
        self._disk.wait(LIMIT_S)
        self.switch_off()
        self._log.close()


def _share_python(seed: Path) -> list[str]:
    """Return the mounts, as FROM:TO, that put Python, its packages and hierfl into /srv."""
    mounts = [f"{sys.base_prefix}:/srv/python", f"{ROOT}:/srv/hierfl"]
    packages = Path(np.__file__).parents[1]
    (seed / "srv").mkdir()
    if packages.is_relative_to(sys.base_prefix):
        # conda's PyTorch has relative links to libraries outside the folder of packages.
        (seed / "srv/packages").symlink_to("python" / packages.relative_to(sys.base_prefix))
    else:
        mounts.append(f"{packages}:/srv/packages")
    return mounts


@functools.cache
def _start_lab_parent() -> Path:
    """Start `lab_parent.py` for the rest of this process; return the folder of its socket."""
    stack = ExitStack()
    atexit.register(stack.close)
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    # It must find its modules at the same paths as its forks on the machines do.
    steps = []
    for mount in _share_python(folder):
        source, target = mount.rsplit(":", 1)
        steps.append(["mount", "--mkdir", "--rbind", source, f"{folder}{target}"])
    steps.append(["mount", "--rbind", f"{folder}/srv", "/srv"])
    script = " && ".join([*map(shlex.join, steps), 'exec "$@"'])
    environment = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": IMAGE_PATH,
        "FLWR_TELEMETRY_ENABLED": "0",
        **LIBRARY_VARIABLES,
    }
    (folder / "warm").mkdir()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"{folder}/warm/socket")
        listener.listen(64)
        (folder / "warm/socket").chmod(0o666)  # the nodes have a user of their own
        program = [INTERPRETER, "-P", "-m", "tests.support.machines.lab_parent"]
        arguments = [PROCESS_TITLE_PADDING, str(listener.fileno()), _cgroups(), CPU_CGROUPS]
        parent = subprocess.Popen(
            ["unshare", "-m", "sh", "-c", script, "sh", *program, *arguments],
            stdin=subprocess.PIPE,
            env=environment,
            pass_fds=[listener.fileno()],
        )
    stack.enter_context(parent)
    return folder / "warm"


def _sweep() -> None:
    """Remove what is left of a lab whose process was killed; its machines ended with it."""
    for place in (Path("/run/netns"), _cgroups(), CPU_CGROUPS):
        for left in place.glob("hfl*-*"):
            pid = left.name[3:].partition("-")[0]
            if not Path("/proc", pid).exists():
                if place.name == "netns":
                    _ip("netns", "delete", left.name)
                else:
                    _remove_cgroups(left)


def _remove_cgroups(top: Path) -> None:
    """Remove a control group and all in it, as soon as the last of the processes is gone."""
    until = time.monotonic() + LIMIT_S
    for folder, _, _ in os.walk(top, topdown=False):
        _remove_cgroup(Path(folder), until)


def _remove_cgroup(folder: Path, until: float) -> None:
    while True:
        try:
            return folder.rmdir()
        except OSError:
            if time.monotonic() > until:
                raise
            time.sleep(0.02)


def _cgroups() -> Path:
    """Return where version 2 of control groups is mounted."""
    for line in Path("/proc/mounts").read_text().splitlines():
        _, place, kind, *_ = line.split()
        if kind == "cgroup2":
            return Path(place)
    return Path("/nowhere")


def _write_python_command(root: Path, name: str, interpreter: str, packages: str) -> None:
    text = PYTHON_COMMAND.format(interpreter=interpreter, packages=packages)
    _write_program(root / "usr/local/bin" / name, text)


def _write_program(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    file.chmod(0o755)


def _make_key(file: Path) -> None:
    arguments = ["-q", "-t", "ed25519", "-N", "", "-C", file.name, "-f", str(file)]
    subprocess.run(["ssh-keygen", *arguments], check=True)


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True)
