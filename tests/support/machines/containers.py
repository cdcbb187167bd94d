"""Container engines, and the manual's commands for them, typed as they are written."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.nodes.harness import ENVIRONMENT
from tests.support.waiting.events import wait_until

ROOT = Path(__file__).parents[3]
PAGES = ("README.md", "docs/tutorial-containers.md", "docs/containers.md")
COMMAND_LIMIT_S = 2400  # building the image takes minutes
WAIT_LIMIT_S = 900
PODMAN_EXIT_LIMIT_S = 60

BESIDE_DOCKER = "iptables -I DOCKER-USER -m physdev --physdev-is-bridged -j ACCEPT"
COMPOSE_IN_IMAGE = (
    'docker run --rm -u root -v "$PWD:$PWD" -w "$PWD" hierfl '
    "compose topology.yaml --page 127.0.0.1:8080 --stay > compose.yaml"
)


def list_documented_commands() -> list[str]:
    """Return the lines of the pages' code blocks, without their comments."""
    blocks = [block for page in PAGES for block in (ROOT / page).read_text().split("```")[1::2]]
    lines = "".join(blocks).replace("\\\n", "").splitlines()
    return [" ".join(line.partition("  # ")[0].split()) for line in lines]


def make_environment() -> dict[str, str]:
    """Return a user's environment, in which no variable of hierfl or Compose is set."""
    prefixes = ("HIERFL_", "COMPOSE_")
    environment = {key: text for key, text in ENVIRONMENT.items() if not key.startswith(prefixes)}
    return environment | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{ENVIRONMENT['PATH']}",
        "DOCKER_BUILDKIT": "0",  # BuildKit asks a registry even for a base that is here
    }


def clone_repository(target: Path) -> Path:
    """Copy the files that a clone would have if the work tree were committed."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    for name in listed.split("\0")[:-1]:
        if os.path.lexists(ROOT / name):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name, follow_symlinks=False)
    return target


def wait_for(condition: Callable[[], object], limit_s: float = WAIT_LIMIT_S) -> None:
    """Wait as long as an engine may take to start its containers."""
    wait_until(condition, limit_s)


@dataclass(frozen=True)
class Engine:
    """An engine with its version of Compose.

    Attributes:
        program: its command.
        compose: the command of Compose.
    """

    program: str
    compose: str

    def is_there(self) -> bool:
        """Whether both are installed, and containers can be started."""
        return self._answers(f"{self.compose} version") and self._answers(f"{self.program} info")

    def _answers(self, command: str) -> bool:
        words = shlex.split(command)
        environment = make_environment()
        if shutil.which(words[0], path=environment["PATH"]) is None:
            return False
        return subprocess.run(words, env=environment, capture_output=True).returncode == 0

    def __call__(self, *arguments: str, fails: bool = False) -> str:
        """Return what a command prints; on both of its channels, if it may fail."""
        done = subprocess.run(
            [self.program, *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT if fails else subprocess.PIPE,
            text=True,
            timeout=COMMAND_LIMIT_S,
        )
        assert fails or done.returncode == 0, f"{shlex.join(arguments)}\n{done.stderr}"
        return done.stdout

    def translate(self, command: str) -> str:
        """Return a command for Docker as the manual says to write it for this engine."""
        command = re.sub(r"^docker compose\b", self.compose, command)
        return re.sub(r"^docker ", f"{self.program} ", command)

    def type(
        self, command: str, cwd: Path, change: Callable[[str], str] = lambda text: text
    ) -> str:
        """Run a command of the manual; return what it prints."""
        assert command in list_documented_commands(), f"the manual does not have: {command}"
        return self.run_in_shell(change(command), cwd)

    def run_in_shell(self, command: str, cwd: Path, fails: bool = False) -> str:
        """Run a command for Docker with this engine; return what it prints. `fails`: it must."""
        text = self.translate(command)
        done = subprocess.run(
            ["bash", "-ec", text],
            cwd=cwd,
            env=make_environment(),
            capture_output=True,
            text=True,
            timeout=COMMAND_LIMIT_S,
            stdin=subprocess.DEVNULL,
        )
        assert bool(done.returncode) == fails, (
            f"{text}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
        )
        return done.stdout + (done.stderr if fails else "")

    @contextmanager
    def type_in_terminal(self, command: str, cwd: Path, output: Path) -> Iterator[Callable]:
        """Run a command of the manual until Ctrl-C ends the block; yield a reader of its output."""
        assert command in list_documented_commands(), f"the manual does not have: {command}"
        with output.open("wb") as file:
            process = subprocess.Popen(
                shlex.split(self.translate(command)),
                cwd=cwd,
                env=make_environment(),
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )

        def read_output() -> str:
            text = output.read_text(errors="replace")
            assert process.poll() is None, f"{command} has ended:\n{text[-3000:]}"
            return text

        try:
            yield read_output
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGINT)
            self._wait_for_interrupted_compose(process, cwd)

    def _wait_for_interrupted_compose(self, process: subprocess.Popen, folder: Path) -> None:
        """Wait until Ctrl-C has stopped a project's containers, and Compose has ended."""
        wait_for(lambda: not Project(self, folder).list_running())
        if self is PODMAN:
            # podman-compose 1.6 now cancels its own clean-up. If that is just starting a process,
            # it never ends (CPython's issue 125502).
            with suppress(subprocess.TimeoutExpired):
                process.wait(PODMAN_EXIT_LIMIT_S)
            process.terminate()
        process.wait(WAIT_LIMIT_S)


DOCKER = Engine("docker", "docker compose")
DOCKER_1 = Engine("docker", "docker-compose")
PODMAN = Engine("podman", "podman-compose")


class Project:
    """The containers that Compose makes in a folder, by their services."""

    def __init__(self, engine: Engine, folder: Path, name: str = "") -> None:
        self.engine = engine
        self.folder = folder
        self._filter = f"--filter=label=com.docker.compose.project={name or folder.name}"

    @contextmanager
    def remove_afterwards(self, down: str = "docker compose down -v") -> Iterator[Project]:
        """Remove the project with its volumes when the block ends; nothing may be left."""
        assert not self.engine("volume", "ls", "-q", self._filter), "this project is somebody's"
        try:
            yield self
        except BaseException:
            for name in self.engine("ps", "-a", "--format={{.Names}}", self._filter).split():
                print(f"--- {name}\n{self.engine('logs', name, fails=True)[-2000:]}")
            raise
        finally:
            self.engine.run_in_shell(down, self.folder)
        assert not self.engine("ps", "-aq", self._filter)
        assert not self.engine("volume", "ls", "-q", self._filter)
        if self.engine is not PODMAN:  # podman-compose keeps the networks that are not internal
            assert not self.engine("network", "ls", "-q", self._filter)

    def type(self, command: str, change: Callable[[str], str] = lambda text: text) -> str:
        return self.engine.type(command, self.folder, change)

    def list_running(self) -> list[str]:
        return self.engine("ps", "-q", self._filter).split()

    def find_id(self, service: str) -> str:
        label = f"--filter=label=com.docker.compose.service={service}"
        (found,) = self.engine("ps", "-aq", self._filter, label).split()
        return found

    def execute(self, service: str, *command: str, fails: bool = False) -> str:
        return self.engine("exec", self.find_id(service), *command, fails=fails)

    def read_log(self, service: str) -> str:
        return self.engine("logs", self.find_id(service), fails=True)

    def wait_for_log(self, service: str, pattern: str) -> None:
        wait_for(lambda: re.search(pattern, self.read_log(service)))

    def inspect(self, service: str, key: str) -> str:
        return self.engine("inspect", "-f", f"{{{{{key}}}}}", self.find_id(service)).strip()

    def get_state(self, service: str) -> str:
        return self.inspect(service, ".State.Status}} {{.State.ExitCode")

    def wait_for_exit(self, *services: str, code: int = 0) -> None:
        for service in services:
            wait_for(lambda service=service: self.get_state(service) == f"exited {code}")

    def list_addresses(self, service: str) -> dict[str, str]:
        """Return a container's addresses by network."""
        (facts,) = json.loads(self.engine("inspect", self.find_id(service)))
        return {
            name.removeprefix(f"{self.folder.name}_"): network["IPAddress"]
            for name, network in facts["NetworkSettings"]["Networks"].items()
        }

    def can_connect(self, service: str, host: str) -> bool:
        """Whether a container can connect to the port of the links in another one."""
        code = f"import socket; socket.create_connection(({host!r}, 9400), 3); print('connected')"
        return "connected" in self.execute(service, "python", "-c", code, fails=True).split()

    def read_privileges(self, service: str) -> tuple[int, int]:
        """Return the user and the permitted capabilities of a container's node."""
        status = Path(f"/proc/{self.inspect(service, '.State.Pid')}/status").read_text()
        values = dict(line.split(":", 1) for line in status.splitlines())
        return int(values["Uid"].split()[0]), int(values["CapPrm"], 16)


def with_engines(*engines):
    return pytest.mark.parametrize(
        "engine", engines, ids=lambda engine: engine.compose, indirect=True
    )


def has_docker_firewall_rules():
    """Docker's rules drop podman's packets even without Compose, and after its daemon has ended."""
    return subprocess.run(["iptables", "-S", "DOCKER-USER"], capture_output=True).returncode == 0
