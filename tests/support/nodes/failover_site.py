"""A federation with certificates whose nodes are started by hand, and can be hurt one by one."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hierfl.config import load_config
from hierfl.process.ports import PortReservations
from tests.support.nodes.harness import ENVIRONMENT, command, hierfl, summary
from tests.support.nodes.warm_runs import make_node_command
from tests.support.samples import tiny
from tests.support.waiting.events import LIMIT_S, wait_until
from tests.truth import commuters

WAIT_S = 4 * LIMIT_S

PACED_TASK = '''
import os, time
from hierfl.learning.training.tasks import Classification

class Paced(Classification):
    """Halts while a file `halt` exists, and is slow while a file `slow` exists."""

    def loss(self, model, batch):
        while model.training and os.path.exists("halt"):
            time.sleep(0.05)
        if model.training and os.path.exists("slow"):
            time.sleep(0.02)
        return super().loss(model, batch)
'''


class Cable:
    """Forwards the connections of a port on this machine to another one, unless it is cut."""

    def __init__(self, target):
        host, port = target.split(":")
        self._target = (host, int(port))
        self._server = socket.create_server(("127.0.0.1", 0))
        self._sockets = []
        self._is_cut = False
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self):
        self._is_cut = True
        for connection in self._sockets:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def mend(self):
        self._is_cut = False

    def close(self):
        self.cut()
        with suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        for open_socket in (self._server, *self._sockets):
            open_socket.close()

    def _accept(self):
        while True:
            try:
                near, _ = self._server.accept()
            except OSError:
                return
            try:
                if self._is_cut:
                    raise ConnectionError
                far = socket.create_connection(self._target)
            except OSError:
                near.close()
                continue
            self._sockets += [near, far]
            for ends in ((near, far), (far, near)):
                ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._copy, args=ends, daemon=True).start()

    @staticmethod
    def _copy(source, sink):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


class Site:
    """The processes of a topology in a folder; the devices compute slowly until `finish`."""

    def __init__(self, folder: Path, ports: PortReservations):
        self.folder = folder
        self.running = {}
        self.cables = []
        self.run = folder / "run"
        self._ports = ports

    def configure(self, text, task="paced:Paced"):
        """Write the topology, with a free port for each PORT, and make its certificates."""
        while "PORT" in text:
            text = text.replace("PORT", repr(self._ports.reserve_port("", "127.0.0.1:0")), 1)
        (self.folder / "paced.py").write_text(PACED_TASK)
        for module in (tiny, commuters):  # a model folder takes its modules from one folder
            shutil.copy(module.__file__, self.folder)
        (self.folder / "slow").touch()
        topology = self.folder / "t.yaml"
        text = f"task: {task}\n{text}" if task else text
        topology.write_text(f"name: t\nsecurity: {{certs: certs}}\n{text}")
        made = hierfl("certs", "t.yaml", "--out", "certs", cwd=self.folder)
        assert made.returncode == 0, made.stderr
        self.config = load_config(topology)

    def lay_cable(self, parent):
        """Return a cable to a parent, and the option with which a child uses it."""
        cable = Cable(self.config.address_of(parent))
        self.cables.append(cable)
        return cable, f"--set={self.config.tree.key_of(parent)}.address={cable.address}"

    def start(self, *names, options=()):
        make_command = make_node_command if self.config.repeat else command
        for name in names:
            role = self.config.tree.roles.get(name, "device")
            own = "--out=run" if role == "cloud" else f"--name={name}"
            state = () if role == "cloud" else ("--state=state",)
            with (self.folder / f"{name}.log").open("ab") as log:
                self.running[name] = subprocess.Popen(
                    make_command(role, "t.yaml", own, *state, *options),
                    cwd=self.folder,
                    stdout=log,
                    stderr=log,
                    stdin=subprocess.DEVNULL,
                    env=ENVIRONMENT,
                    start_new_session=True,
                )

    def restart(self, name):
        """Start a node again; the training halts until the node is connected to its parent."""
        before = self.read(f"{name}.log").count("connected to")
        with self.halted():
            self.start(name)
            self.wait(lambda: self.read(f"{name}.log").count("connected to") > before)

    @contextmanager
    def halted(self):
        (self.folder / "halt").touch()
        yield
        (self.folder / "halt").unlink()

    def send(self, name, signal_number):
        os.killpg(self.running[name].pid, signal_number)

    def kill(self, *names):
        for name in names:
            if self.running[name].poll() is None:
                self.send(name, signal.SIGKILL)
            self.running.pop(name).wait(LIMIT_S)

    def read(self, file):
        path = self.folder / file
        return path.read_text() if path.exists() else ""

    def read_lines(self, file):
        """Return the complete lines of a file of the run folder."""
        text = self.read(self.run / file)
        return [json.loads(line) for line in text.split("\n")[:-1]]

    def wait(self, is_so: Callable[[], object]):
        def check():
            cloud = self.running.get("cloud")
            has_ended = cloud is not None and cloud.poll() is not None
            assert is_so() or not has_ended, self.read("cloud.log")
            return is_so()

        wait_until(check, WAIT_S)

    def wait_for_round(self, is_wanted):
        """Wait for a new line of metrics.jsonl that is wanted."""
        known = len(self.read_lines("metrics.jsonl"))
        self.wait(lambda: any(map(is_wanted, self.read_lines("metrics.jsonl")[known:])))

    def finish(self, devices=None):
        """Let the run end; check that all processes do, and that the devices have the model."""
        (self.folder / "slow").unlink()
        assert self.running["cloud"].wait(WAIT_S) == 0, self.read("cloud.log")
        for name, process in self.running.items():
            assert process.wait(WAIT_S) == 0, self.read(f"{name}.log")
        for device in devices or self.config.tree.devices:
            assert self.read_model_hash(device) == summary(self.run)["model_sha256"], device

    def read_model_hash(self, node):
        return json.loads(self.read(f"state/{node}.model/model.json"))["model_sha256"]

    def check_replay(self):
        """Copy the edges' and regions' records into the run folder, and replay the run."""
        for record in (self.folder / "state").glob("*/*.jsonl"):
            target = self.run / "checkpoints" / record.parent.name
            if target.exists():
                (target / record.name).write_bytes(record.read_bytes())
        again = hierfl("replay", str(self.run), cwd=self.folder, timeout=WAIT_S)
        assert again.returncode == 0, again.stdout + again.stderr
        assert f"model {summary(self.run)['model_sha256']}: the same bits" in again.stdout

    def list_moves(self, device):
        events = self.read_lines("events.jsonl")
        return [
            event["what"]
            for event in events
            if event["node"] == device and "moved" in event["what"]
        ]


@contextmanager
def open_site(folder: Path) -> Iterator[Site]:
    with PortReservations() as ports:
        site = Site(folder, ports)
        try:
            yield site
        finally:
            site.kill(*site.running)
            for cable in site.cables:
                cable.close()
