"""The fork server: imports large packages once, then forks a launcher's programs. Linux only.

Importing torch takes seconds and a hundred megabytes per process. A forked process finds the
modules imported, and shares their memory. In all other respects it behaves like a new process: no
user code has been imported, random generators are seeded anew, and it exits in the same way.

The server (`hierfl warm` in `ps`) has one thread. Its standard input is a socket, from which it
reads JSON requests:

    {"import": [MODULE or MODULE:FUNCTION, ...]}    import modules; call the functions
    {"program": [MODULE, ...], "folder": FOLDER}    import the packages that modules in FOLDER need
    {"listen": FOLDER}                              accept other callers at a socket in FOLDER
    {"arguments": [...], ...}                       fork a program, see `ForkRequest`

A fork request carries four descriptors: a connection, and the program's standard input, output and
error. The caller sends signal numbers over the connection and receives the exit code; closing the
connection kills the program. `deploy/flower/warm_call.py` connects to the socket in FOLDER and
sends the same request with only the three streams, since it has a connection already.

If the launcher or the fork server dies, the kernel kills all forked programs.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import json
import os
import selectors
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypedDict, cast

from setproctitle import setproctitle

from hierfl.encoding import format_path
from hierfl.process import preimport
from hierfl.process.heap import unfreeze_heap
from hierfl.process.program import build_python_command, detach_stdin, run_python_arguments

MAX_REQUEST_BYTES = 1 << 18

MAX_SERVER_EXIT_S = 10.0

PROCESS_TITLE_PADDING = " " * 4096
"""The server's last argument, which makes room for long process titles.

setproctitle writes a title over the memory of the arguments.
"""

SOCKET_NAME = "socket"
"""The file name of the socket at which callers other than the launcher send fork requests."""


class ForkRequest(TypedDict):
    """Describes a Python program that the fork server should start.

    Attributes:
        arguments: the command line after `python -P`.
        environment: all environment variables, except those that imported packages have set.
        folder: the working folder.
        namespace: the network namespace; "": the launcher's.
    """

    arguments: Sequence[str]
    environment: Mapping[str, str]
    folder: str
    namespace: str


# -- the launcher's end ----------------------------------------------------------------------------


class ForkedProgram:
    """The launcher's handle on a forked program, with the same methods as `PythonProgram`."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection

    def wait(self) -> int:
        """Wait for the program to exit; return its exit code, or -N if signal N killed it."""
        with self._connection, suppress(ConnectionError):
            if code := self._connection.recv(16):
                return int(code)
        return -signal.SIGKILL  # the server died, so the kernel has killed the program

    def request_stop(self) -> None:
        """Ask the program to end."""
        self._send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the program."""
        self._send_signal(signal.SIGKILL)

    def _send_signal(self, number: int) -> None:
        with suppress(OSError):  # it has ended
            self._connection.send(str(int(number)).encode())


class ForkServer:
    """The launcher's handle on the fork server; `fork_program` restarts a server that died.

    Args:
        environment: the environment variables of the server.
    """

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment
        self._setup_requests: list[Mapping[str, Any]] = []
        self._start_server()

    def _start_server(self) -> None:
        self._control_socket, server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with server_end:
            command = [*build_python_command("fork_server"), PROCESS_TITLE_PADDING]
            self._process = subprocess.Popen(
                command, stdin=server_end.fileno(), env=self._environment, start_new_session=True
            )
        for request in self._setup_requests:
            self._send_request(request)

    def send_setup_request(self, request: Mapping[str, Any]) -> None:
        """Ask the fork server to import modules, or to listen at a socket.

        The request is remembered, and sent again automatically if the fork server is restarted.
        """
        self._setup_requests.append(request)
        self._send_request(request)

    def _send_request(self, request: Mapping[str, Any], descriptors: Sequence[int] = ()) -> None:
        with suppress(OSError):  # `ForkedProgram.wait` reports a dead server
            socket.send_fds(self._control_socket, [json.dumps(request).encode()], descriptors)

    def fork_program(self, request: ForkRequest, output: tuple[int, int]) -> ForkedProgram:
        """Fork a program, given the descriptors of its standard output and standard error."""
        if self._process.poll() is not None:
            self.close()
            self._start_server()
        launcher_end, server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with server_end, open(os.devnull, "rb") as devnull:
            self._send_request(request, [server_end.fileno(), devnull.fileno(), *output])
        return ForkedProgram(launcher_end)

    def close(self) -> None:
        """Kill the fork server, and thereby all programs that it has forked."""
        self._process.kill()
        self._process.wait()
        # A child that has taken over as the server dies a moment later, and so closes its end.
        with self._control_socket, suppress(OSError):
            self._control_socket.settimeout(MAX_SERVER_EXIT_S)
            self._control_socket.recv(1)


# -- the server ------------------------------------------------------------------------------------

PR_SET_PDEATHSIG = 1

CLONE_NEWNET = 0x40000000
NETNS_DIR = Path("/var/run/netns")
"""The folder in which `ip netns` creates a file per namespace."""

ForkedTask = Callable[[], None]
"""The function that a process runs after it has been forked."""


class ForkServerLoop:
    """The event loop of the fork server: handles requests, and reports the exits of programs."""

    def __init__(self, control: socket.socket) -> None:
        self._initial_environment = {**os.environ}
        self._pids: dict[socket.socket, int] = {}  # the pid of each caller's program
        self._selector = selectors.PollSelector()  # a key's data is its handler
        # SIGCHLD writes a byte to this socket pair, which wakes the selector. Python does that
        # only for signals with a handler, hence the empty one.
        wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._wakeup_writer.setblocking(False)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        self._enable_signal_wakeup()
        self._register_socket(control, self._handle_launcher_request)
        self._register_socket(wakeup_reader, self._reap_children)

    def serve(self) -> ForkedTask:
        """Serve until the launcher exits. Returns only in a forked process, with its task."""
        while True:
            for key, _ in self._selector.select():
                # An earlier handler of this batch may have closed the socket, and its descriptor
                # number may belong to a new socket already.
                is_open = self._selector.get_map().get(key.fd) is key
                if is_open and (task := key.data(key.fileobj)):
                    return cast(ForkedTask, task)

    def _enable_signal_wakeup(self) -> None:
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)

    def _register_socket(
        self, sock: socket.socket, handler: Callable[[socket.socket], ForkedTask | None]
    ) -> None:
        self._selector.register(sock, selectors.EVENT_READ, handler)

    def _handle_launcher_request(self, control: socket.socket) -> ForkedTask | None:
        packet, descriptors, _, _ = socket.recv_fds(control, MAX_REQUEST_BYTES, 4)
        if not packet:
            os._exit(0)  # the kernel kills all that was forked
        request = json.loads(packet)
        if "import" in request:
            with _keep_cuda_uninitialized():
                preload_modules(request["import"])
            gc.freeze()  # a collection in a fork would write to the memory that is shared
        elif "program" in request:
            self._preimport_packages(request["program"], request["folder"])
        elif "listen" in request:
            self._register_socket(_open_listener(Path(request["listen"])), self._accept_caller)
        else:
            self._register_socket(
                caller := socket.socket(fileno=descriptors[0]), self._handle_caller_packet
            )
            return self._fork_program(caller, request, descriptors[1:])
        return None

    def _preimport_packages(self, program: Sequence[str], folder: str) -> None:
        """Import the packages that a program needs, and that can be imported before a fork.

        An import cannot be undone, so a forked child tries the imports. If all are fork-safe, the
        child takes over as the server. Otherwise the attempt is repeated without the unsafe one.
        """
        modules = preimport.find_leading_imports(program, Path(folder))
        while modules := [name for name in modules if name not in sys.modules]:
            parent = os.getpid()
            if (pid := os.fork()) == 0:
                _die_with_parent(parent)
                if unsafe_number := preimport.import_until_fork_unsafe(modules):
                    os._exit(unsafe_number)
                # From Python 3.12 on, asyncio clears the wakeup descriptor in each forked child.
                # Without it, the new server would never notice that a program has exited.
                self._enable_signal_wakeup()
                gc.freeze()
                return
            code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            if code <= 0:  # the child was killed, or served until the launcher exited
                return
            del modules[code - 1]

    def _accept_caller(self, listener: socket.socket) -> None:
        self._register_socket(listener.accept()[0], self._handle_caller_packet)

    def _handle_caller_packet(self, caller: socket.socket) -> ForkedTask | None:
        """Start or signal a caller's program; kill the program if the caller has disconnected."""
        try:
            packet, descriptors, _, _ = socket.recv_fds(caller, MAX_REQUEST_BYTES, 3)
        except ConnectionError:
            packet = b""
            descriptors = []
        if caller in self._pids:  # not reaped yet, so the pid cannot have been reused
            os.kill(self._pids[caller], int(packet or signal.SIGKILL))
        elif packet:
            return self._fork_program(caller, json.loads(packet), descriptors)
        if not packet:
            self._disconnect_caller(caller)
        return None

    def _fork_program(
        self, caller: socket.socket, request: ForkRequest, descriptors: Sequence[int]
    ) -> ForkedTask | None:
        parent = os.getpid()
        try:
            pid = os.fork()
        except OSError as error:  # there are too many processes
            os.write(descriptors[2], f"it cannot be started: {error.strerror}\n".encode())
            self._disconnect_caller(caller, 1)
        else:
            if pid == 0:
                # Keep the variables that imported packages have set: they are not imported again.
                variables = dict(os.environ.items() - self._initial_environment.items())
                self._release_server_resources()
                return partial(_run_forked_program, parent, request, variables, descriptors)
            self._pids[caller] = pid
        for descriptor in descriptors:
            os.close(descriptor)
        return None

    def _release_server_resources(self) -> None:
        """Close the server's sockets and reset its signal handling, in a forked process."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self._wakeup_writer.close()
        for key in self._selector.get_map().values():
            cast(socket.socket, key.fileobj).close()

    def _reap_children(self, wakeup_reader: socket.socket) -> None:
        wakeup_reader.recv(4096)
        callers = {pid: caller for caller, pid in self._pids.items()}
        with suppress(ChildProcessError):
            # Signals are merged, so one SIGCHLD may stand for several exits.
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] in callers:
                    self._disconnect_caller(callers[ended[0]], os.waitstatus_to_exitcode(ended[1]))

    def _disconnect_caller(self, caller: socket.socket, code: int = -signal.SIGKILL) -> None:
        """Send a caller the exit code of its program, and close the connection."""
        self._pids.pop(caller, None)
        self._selector.unregister(caller)
        with caller, suppress(OSError):  # the caller may have disconnected
            caller.send(str(code).encode())


@contextmanager
def _keep_cuda_uninitialized() -> Iterator[None]:
    """Let `torch.cuda.is_available()` ask NVML within the block, so that forks can still use CUDA.

    NVML also counts GPUs whose driver is too old, so forked programs must not inherit the setting.
    """
    variable = "PYTORCH_NVML_BASED_CUDA_CHECK"
    is_set_by_user = variable in os.environ
    os.environ.setdefault(variable, "1")
    try:
        yield
    finally:
        if not is_set_by_user:
            os.environ.pop(variable, None)


def preload_modules(references: Sequence[str]) -> None:
    """Import modules, given as `MODULE`, or `MODULE:FUNCTION` to call a function; ignore errors."""
    for reference in references:
        module, _, function = reference.partition(":")
        with suppress(Exception):  # the process that needs it reports the error
            imported = importlib.import_module(module)
            if function:
                getattr(imported, function)()


def _open_listener(folder: Path) -> socket.socket:
    """Listen at a socket in a folder, which only this user should be able to enter."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    (folder / SOCKET_NAME).unlink(missing_ok=True)
    # The kernel limits a socket's path to 107 bytes, so bind through the folder's descriptor.
    folder_descriptor = os.open(folder, os.O_RDONLY)
    listener.bind(f"/proc/self/fd/{folder_descriptor}/{SOCKET_NAME}")
    os.close(folder_descriptor)
    listener.listen(64)
    return listener


# -- a forked process ------------------------------------------------------------------------------


def _run_forked_program(
    parent_pid: int, request: ForkRequest, variables: Mapping[str, str], descriptors: Sequence[int]
) -> None:
    """Set up streams, environment and folder in a forked process, and run the program."""
    os.setsid()
    _die_with_parent(parent_pid)
    for target, descriptor in enumerate(descriptors):
        os.dup2(descriptor, target)
        os.close(descriptor)
    # Python's own streams remember whether they were files, and would seek in a pipe.
    sys.stdin = open(0, encoding="locale", closefd=False)  # noqa: SIM115
    sys.stdout, sys.stderr = (
        open(number, "w", 1, "utf-8", "backslashreplace", closefd=False)  # noqa: SIM115
        for number in (1, 2)
    )
    os.environ.clear()
    os.environ.update({**variables, **request["environment"]})
    os.chdir(request["folder"])
    gc.enable()
    reseed_generators()
    setproctitle(format_process_title(request["arguments"]))
    if request["namespace"]:
        # This affects only the current thread and later ones, so it must precede the program.
        enter_network_namespace(request["namespace"])
    run_python_arguments(request["arguments"])


def reseed_generators() -> None:
    """Seed the random generators of packages as in a new process.

    `os.fork` seeds Python's global generator, and GPU generators are seeded at their first use.
    """
    for generator in preimport.unseeded_generators:
        generator.seed()
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()


def enter_network_namespace(namespace: str) -> None:
    """Move this thread, and all threads and processes that it starts, into a network namespace.

    Raises:
        OSError: the namespace does not exist, or the process lacks the permission.
    """
    with open(NETNS_DIR / namespace, "rb") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET) != 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), namespace)


def _die_with_parent(parent_pid: int) -> None:
    """Let the kernel kill this process, which was just forked, when its parent dies."""
    _set_parent_death_signal(signal.SIGKILL)
    if os.getppid() != parent_pid:  # the parent died before the signal was requested
        os._exit(1)


def _set_parent_death_signal(number: signal.Signals) -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(number), 0, 0, 0)


def format_process_title(arguments: Sequence[str]) -> str:
    r"""Return the name that `ps` shows for a forked process.

    >>> format_process_title(["-m", "hierfl", "device", "tree.yaml", "--name", "east-0"])
    'hierfl device tree.yaml --name east-0'
    >>> format_process_title(["-m", "hierfl", "run", os.fsdecode(b"M\xfcller.yaml")])
    'hierfl run M\\xfcller.yaml'
    """
    program, *others = arguments[1:] if arguments[0] == "-m" else arguments
    return format_path(" ".join([Path(program).name, *others]))  # it must be valid Unicode


def main(arguments: Sequence[str]) -> None:
    """Run the fork server for the launcher at standard input; in a fork, run the program."""
    setproctitle("hierfl warm")
    _set_parent_death_signal(signal.SIGCONT)  # a stopped process must continue to see the end
    # Collections would leave holes in memory pages, which forked processes would fill and thereby
    # copy.
    gc.disable()
    atexit.register(unfreeze_heap)
    run_task = ForkServerLoop(socket.socket(fileno=detach_stdin())).serve()
    run_task()
