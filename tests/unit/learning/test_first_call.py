"""The user's code at a first start: one process of a machine goes first."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

import pytest

PROGRAM = """
import os, sys, time
from pathlib import Path
from hierfl.learning.runtime.first_call import first_call_lock

name, fails = sys.argv[1], len(sys.argv) > 2
cache, notes = Path("cache"), Path("notes")

def note(text):
    with notes.open("a") as file:
        file.write(f"{name} {text}\\n")

with first_call_lock("fetch"):
    if not cache.exists():
        note("fetches")
        with cache.open("w") as file:  # as simple programs do it
            for _ in range(5):
                file.write("x")
                file.flush()
                time.sleep(0.1)
        if fails:
            cache.unlink()
            sys.exit("no connection")
    note(f"reads {cache.read_text()}")
"""


@pytest.mark.medium
@pytest.mark.parametrize("fails", [False, True])
def test_others_wait_until_the_first_has_the_file(
    fails: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))

    def start(*arguments: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-c", PROGRAM, *arguments]
        return subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.DEVNULL)

    first = start("first", "fails") if fails else start("first")
    end = time.monotonic() + 60
    while not (tmp_path / "cache").exists() and first.poll() is None and time.monotonic() < end:
        time.sleep(0.01)
    others = [start(name) for name in "ab"]
    assert [process.wait(60) for process in (first, *others)] == [int(fails), 0, 0]
    lines = (tmp_path / "notes").read_text().splitlines()
    assert [line for line in lines if "reads" in line and not line.endswith("xxxxx")] == []
    assert sum("fetches" in line for line in lines) == 1 + fails


WAITING_PROGRAM = """
import subprocess, sys, time
from pathlib import Path
from hierfl.learning.runtime import first_call
from hierfl.process import idleness

first_call.MAX_IDLE_S = 0.5
first_call.POLLS_BEFORE_WARNING = 20
idleness.MAX_IDLE_BYTES_PER_S *= 60  # the same bytes in the shorter time
activity = sys.argv[1]

with first_call.first_call_lock("load"):
    if activity == "second":
        Path("second").touch()
        sys.exit()
    print("inside", flush=True)
    if activity == "child":
        subprocess.run([sys.executable, "-c", "input()"], check=True)
    while not (Path("second").exists() or Path("stop").exists()):
        if activity == "write":
            Path("download").write_bytes(bytes(10_000))
        if activity != "compute":
            time.sleep(0.1)
    print("overtaken" if Path("second").exists() else "first")
"""


@pytest.mark.medium
@pytest.mark.skipif(sys.platform == "darwin", reason="macOS does not count a process's bytes")
@pytest.mark.parametrize(
    "activity",
    [
        "wait",
        "write",
        *(pytest.param(case, marks=pytest.mark.slow) for case in ("compute", "child")),
    ],
)
def test_others_stop_waiting_only_for_an_idle_process(
    activity: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))
    command = [sys.executable, "-c", WAITING_PROGRAM]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*command, activity], cwd=tmp_path, text=True, **pipes) as first:
        try:
            assert first.stdout.readline() == "inside\n"
            with subprocess.Popen([*command, "second"], cwd=tmp_path, text=True, **pipes) as second:
                try:
                    if activity != "wait":
                        assert "waiting for another process" in second.stderr.readline()
                        (tmp_path / "stop").touch()
                    result, _ = first.communicate("\n", timeout=60)
                    assert second.wait(60) == 0
                finally:
                    second.kill()
        finally:
            first.kill()
    assert result == ("overtaken\n" if activity == "wait" else "first\n")


def test_without_a_cache_folder_nobody_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from hierfl.learning.runtime.first_call import first_call_lock

    (tmp_path / "file").write_text("")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    with first_call_lock("a test's code"):
        pass
    with pytest.raises(ZeroDivisionError), first_call_lock("other code"):
        1 / 0  # noqa: B018
