"""A process ends as Python does, unless it has run only hierfl's code."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from hierfl.process.manager import ProcessManager, ProcessSpec
from tests.unit.process.child_scripts import end, script

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks programs"),
    pytest.mark.cold_start,
]

PACKAGE = """
import os

class Registry:
    '''A class is part of a cycle, so only the garbage collector frees what it holds.'''

class Log:
    def __del__(self, open=os.open, write=os.write, flags=os.O_WRONLY | os.O_CREAT):
        write(open("result", flags), b"whole")
"""

START = """
import atexit, ctypes, functools, logging, os, sys, threading, weakref
import package
libc = ctypes.CDLL(None)
write = functools.partial(package.Log.__del__, None)
"""

WRITERS = {
    "open file": "file = open('result', 'w')\nfile.write('whole')",
    "file in a package": "package.Registry.file = file = open('result', 'w')\nfile.write('whole')",
    "file of C": (
        "libc.fopen.restype = ctypes.c_void_p\n"
        "libc.fputs(b'whole', ctypes.c_void_p(libc.fopen(b'result', b'w')))"
    ),
    "atexit": "atexit.register(write)",
    "file opened at exit": (
        "def late():\n    package.file = open('result', 'w')\n    package.file.write('whole')\n"
        "atexit.register(late)"
    ),
    "finalizer": "log = package.Log()",
    "finalizer in a module": "package.log = package.Log()",
    "finalizer in a class": "package.Registry.log = package.Log()",
    "finalizer in a cycle": "log = package.Log()\nlog.itself = log",
    "finalizer in garbage": "log = package.Log()\nlog.itself = log\ndel log",
    "weakref.finalize": "weakref.finalize(package.Registry, write)",
    "weak reference": (
        "package.held = package.Registry()\nsys.kept = package\n"
        "sys.reference = weakref.ref(package.held, package.Log.__del__)\n"
        "ctypes.pythonapi.Py_IncRef(ctypes.py_object(sys.reference))"
    ),
    "generator": (
        "def rows(write):\n    try:\n        yield\n    finally:\n        write()\n"
        "package.rows = rows(write)\nnext(package.rows)"
    ),
    "thread": (
        "threading.Thread(target=lambda: (threading.main_thread().join(), write())).start()"
    ),
    "logging": (
        "from logging.handlers import MemoryHandler\n"
        "target = logging.FileHandler('result')\ntarget.terminator = ''\n"
        "logging.root.addHandler(MemoryHandler(9, target=target))\nlogging.warning('whole')"
    ),
}
"""Programs that leave it to their end to write the file `result`."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a package, and with a stand-in for PyTorch, which loads at once."""
    folder = tmp_path_factory.mktemp("site")
    (folder / "package.py").write_text(PACKAGE)
    (folder / "torch.py").write_text(
        "class default_generator:\n    seed = staticmethod(lambda: None)"
    )
    return folder


@pytest.fixture(scope="module")
def processes(site: Path) -> Iterator[ProcessManager]:
    with ProcessManager(["package", "torch"], {"PYTHONPATH": str(site)}) as started:
        yield started


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.some(4)
@pytest.mark.parametrize("writer", WRITERS)
def test_no_byte_is_lost(processes: ProcessManager, tmp_path: Path, writer: str) -> None:
    processes.start(script(tmp_path, START + WRITERS[writer]))
    process = end(processes)
    assert (process.exit_code, process.format_log_tail()) == (0, "  | (empty)")
    assert (tmp_path / "result").read_text() == "whole"


@pytest.mark.medium
def test_a_command_skips_the_teardown_unless_it_has_run_own_code(
    site: Path, tmp_path: Path
) -> None:
    (site / "witness.py").write_text("import package\npackage.Registry.log = package.Log()")
    (tmp_path / "fails.py").write_text("raise ValueError('no such algorithm')")
    (tmp_path / "tree.yaml").write_text("edges: [{name: east, devices: 1}]")
    with ProcessManager(["witness", "hierfl.cli"], {"PYTHONPATH": str(site)}) as processes:
        for algorithm, is_torn_down in (("unknown", False), ("fails:Mine", True)):
            command = f"-m hierfl edge tree.yaml --name east --set algorithm.name={algorithm}"
            processes.start(ProcessSpec("edge", "east", command.split(), tmp_path / "log"))
            process = end(processes)
            assert process.exit_code == 2
            assert algorithm in process.format_log_tail()
            assert (tmp_path / "result").exists() is is_torn_down


@pytest.mark.medium
def test_a_sitecustomize_is_own_code(site: Path, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(START + WRITERS["atexit"])
    environment = {**os.environ, "PYTHONPATH": f"{tmp_path}:{site}"}
    subprocess.run([sys.executable, "-m", "hierfl", "--version"], check=True, env=environment)
    assert (tmp_path / "result").read_text() == "whole"


def test_the_exit_code_and_unfinished_lines_arrive(
    processes: ProcessManager, tmp_path: Path
) -> None:
    text = "libc.setvbuf(ctypes.c_void_p.in_dll(libc, 'stdout'), None, 0, 99)\n"
    text += "print('Python', end=' ')\nlibc.printf(b'and C ')\nsys.exit(7)"
    processes.start(script(tmp_path, START + text))
    process = end(processes)
    assert process.exit_code == 7
    assert sorted(process.format_log_tail().split()) == ["C", "Python", "and", "|"]


@pytest.mark.parametrize("writer", ["file in a package", "finalizer in a cycle"])
def test_a_script_that_calls_hierfl_loses_nothing(site: Path, tmp_path: Path, writer: str) -> None:
    launch = "from hierfl.process.teardown import run_and_exit\nrun_and_exit(lambda: 0)"
    text = f"import sys\nsys.path.append({str(site)!r}){START}{WRITERS[writer]}\n{launch}"
    subprocess.run([sys.executable, "-c", text], check=True)
    assert (tmp_path / "result").read_text() == "whole"


@pytest.mark.slow
def test_programs_end_cleanly_with_the_real_pytorch(tmp_path: Path) -> None:
    (tmp_path / "package.py").write_text(PACKAGE)
    imports = ["package", "torch", "hierfl.learning.runtime.torch_settings:preload_optimizer"]
    train = "import torch\ntorch.ones(3, requires_grad=True).sum().backward()\n"
    with ProcessManager(imports, {"PYTHONPATH": str(tmp_path)}) as processes:
        for writer in ("atexit", "file in a package", "finalizer in a class", "generator"):
            processes.start(script(tmp_path, START + train + WRITERS[writer]))
            process = end(processes)
            assert (process.exit_code, process.format_log_tail()) == (0, "  | (empty)")
            assert (tmp_path / "result").read_text() == "whole"
            (tmp_path / "result").unlink()


def test_an_object_of_an_inherited_package_is_finalized(site: Path, tmp_path: Path) -> None:
    (site / "tracker.py").write_text("import package\nlog = package.Log()")
    with ProcessManager(["tracker"], {"PYTHONPATH": str(site)}) as processes:
        processes.start(script(tmp_path, ""))
        assert end(processes).exit_code == 0
    assert (tmp_path / "result").read_text() == "whole"


@pytest.mark.skipif(not shutil.which("cc"), reason="there is no C compiler")
def test_the_destructor_of_an_unknown_library_runs(
    processes: ProcessManager, tmp_path: Path
) -> None:
    (tmp_path / "own.c").write_text(
        "#include <stdio.h>\n"
        '__attribute__((destructor)) void save(void) { fputs("whole", fopen("result", "w")); }'
    )
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "own.so", "own.c"], check=True)
    processes.start(script(tmp_path, "import ctypes\nctypes.CDLL('./own.so')"))
    assert end(processes).exit_code == 0
    assert (tmp_path / "result").read_text() == "whole"
