"""One owner at a time: real processes, real signals."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest

from hierfl.errors import RunFailed
from hierfl.runs.locks import find_lock_holder as running
from hierfl.runs.locks import hold_lock
from tests.support.suite.effort import cases

LIMIT_S = 60

HOLD = """
import os, subprocess, sys
from pathlib import Path
from hierfl.runs.locks import hold_lock
with hold_lock(Path(sys.argv[1]), "the run"):
    if sys.argv[2] == "starts":
        subprocess.Popen(["cat"], close_fds=False)  # what is started has no part in it
    if sys.argv[2] == "forked" and os.fork():
        os._exit(0)
    print("owned", flush=True)
    sys.stdin.read()
"""


def holder(file: Path, how: str = "") -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(file), how],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[3],
    )
    return process


def test_the_error_names_the_owner_of_a_lock(tmp_path: Path) -> None:
    file = tmp_path / ".lock"
    with holder(file) as first:
        assert first.stdout is not None and first.stdout.readline() == "owned\n"
        with pytest.raises(RunFailed) as caught, hold_lock(file, "the run"):
            pass
        assert caught.value.message == f"the run is in use by process {first.pid}"
        assert caught.value.exit_code == 1
        first.communicate("", timeout=LIMIT_S)
    with hold_lock(file, "the run"):
        pass


def test_the_lock_is_a_plain_flock_with_the_owners_id(tmp_path: Path) -> None:
    file = tmp_path / ".lock"
    with file.open("w", encoding="utf-8") as earlier:
        json.dump({"pid": 7, "host": socket.gethostname()}, earlier)
        earlier.flush()
        fcntl.flock(earlier, fcntl.LOCK_EX)
        assert running(file) == 7
        with pytest.raises(RunFailed, match="process 7"), hold_lock(file, "the run"):
            pass
    with hold_lock(file, "the run"), file.open(encoding="utf-8") as earlier:
        assert json.load(earlier)["pid"] == os.getpid()
        with pytest.raises(BlockingIOError):
            fcntl.flock(earlier, fcntl.LOCK_SH | fcntl.LOCK_NB)
    assert running(file) is None


def test_looking_at_a_lock_keeps_nobody_out(tmp_path: Path) -> None:
    """Another process may look at it, and for that takes it, at any moment."""
    file, over = tmp_path / ".lock", Event()
    file.touch()

    def look() -> None:
        while not over.wait(0.001):
            running(file)

    with ThreadPoolExecutor(2) as pool:
        lookers = [pool.submit(look) for _ in range(2)]
        try:
            for _ in range(cases(200)):
                with hold_lock(file, "the run"):
                    pass
        finally:
            over.set()
        assert [looker.result() for looker in lookers] == [None, None]


@pytest.mark.parametrize("how", ["", "starts"])
def test_a_killed_owner_owns_nothing(how: str, tmp_path: Path) -> None:
    file = tmp_path / ".lock"
    with holder(file, how) as first:
        assert first.stdout is not None and first.stdout.readline() == "owned\n"
        first.send_signal(signal.SIGKILL)
        first.wait(LIMIT_S)
        with hold_lock(file, "the run"):
            pass
        assert first.stdin is not None
        first.stdin.close()


def test_the_lock_is_held_by_forked_processes(tmp_path: Path) -> None:
    file = tmp_path / ".lock"
    with holder(file, "forked") as first:
        assert first.stdout is not None
        assert first.stdout.readline() == "owned\n"
        first.wait(LIMIT_S)
        with pytest.raises(RunFailed), hold_lock(file, "the run"):
            pass
        assert first.stdin is not None
        first.stdin.close()
        assert first.stdout.read() == ""  # the child has ended
    with hold_lock(file, "the run"):
        pass


def test_an_owner_that_is_about_to_end_is_waited_for(tmp_path: Path) -> None:
    file = tmp_path / ".lock"
    with holder(file) as first:
        assert first.stdout is not None and first.stdout.readline() == "owned\n"
        first.kill()
        with hold_lock(file, "the run", wait=LIMIT_S):
            assert json.loads(file.read_text())["pid"] == os.getpid()


def test_a_lock_is_also_exclusive_within_one_process(tmp_path: Path) -> None:
    file = tmp_path / ".lock"
    with hold_lock(file, "it"):
        with pytest.raises(RunFailed, match=str(os.getpid())), hold_lock(file, "it"):
            pass
        assert json.loads(file.read_text()) == {"pid": os.getpid(), "host": socket.gethostname()}
    with hold_lock(file, "it"):
        pass
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("words", "who"),
    [
        (b'{"pid": 7, "host": "far\\u001b[2J"}', r"process 7 on 'far\x1b[2J'"),
        (b"", "another process"),
        (b"\xff\xfe", "another process"),
        (b"[]", "another process"),
        (b'{"pid": "x", "host": 1}', "another process"),
        (b"9" * 5000, "another process"),
    ],
)
def test_a_held_lock_is_refused_with_any_content_of_its_file(
    words: bytes, who: str, tmp_path: Path
) -> None:
    file = tmp_path / ".lock"
    with hold_lock(file, "it"):
        file.write_bytes(words)
        with pytest.raises(RunFailed) as caught, hold_lock(file, "it"):
            pass
    assert caught.value.message == f"it is in use by {who}"


@pytest.mark.parametrize("number", [errno.ENOLCK, errno.EOPNOTSUPP])
def test_a_file_system_without_locks_is_warned_of(
    number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def flock(handle: int, how: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, "flock", flock)
    with hold_lock(tmp_path / ".lock", "it"):
        assert "it cannot be locked on this file system" in caplog.text


def test_without_locks_the_file_names_the_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of one on another machine it is unknown whether it has been killed."""

    def flock(handle: int, how: int) -> None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(fcntl, "flock", flock)
    file = tmp_path / ".lock"
    with hold_lock(file, "it"):
        assert running(file) == os.getpid()
        with pytest.raises(RunFailed, match=f"process {os.getpid()}"), hold_lock(file, "it"):
            pass
        assert running(file) == os.getpid()
        said = json.loads(file.read_text())
    assert running(file) is None
    with subprocess.Popen([sys.executable, "-c", ""]) as ended:
        pass
    file.write_text(json.dumps(said | {"pid": ended.pid}))
    assert running(file) is None
    file.write_text(json.dumps(said | {"pid": ended.pid, "host": "far"}))
    assert running(file) == 0
    with pytest.raises(RunFailed, match="on 'far'") as caught, hold_lock(file, "it"):
        pass
    assert str(caught.value.hint).endswith(f"delete {file}.")
