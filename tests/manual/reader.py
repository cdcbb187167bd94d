"""A reader of the manual, who types the blocks of a page in their order."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import yaml

from tests.manual.given import give
from tests.manual.pages import Block, blocks
from tests.support.machines.ports import reserve_address
from tests.support.nodes import warm_start
from tests.unit.conftest import Run

SHORT = ["runtime=memory", "algorithm.rounds=1", "algorithm.edge_steps=2"]
SMALL = [*SHORT, "data.dataset=digits", "model=mlp"]
"""The keys that shorten a run, and an experiment."""

LIMIT_S = 900

REST = {
    "model": "mlp",
    "data": {"dataset": "digits"},
    "edges": [{"name": "house", "devices": ["pi-1", "pi-2"]}],
}
"""What a part of a topology is tried with."""


class Reader:
    """Types blocks in the current folder.

    Args:
        hierfl: the command line within this process.
        in_a_hurry: whether slow blocks are left out, and runs are shortened and made in this
            process. Otherwise a shell gets each command as it is written.
    """

    def __init__(self, hierfl: Run, in_a_hurry: bool) -> None:
        self.hierfl, self.in_a_hurry = hierfl, in_a_hurry
        self.names: dict[str, Any] = {}  # of the page's Python
        self.printed: str | None = None  # by the last block; None: it was not run

    def read(self, page: str) -> None:
        """Do what the blocks of a page say, and fail if that fails."""
        for block in blocks(page):
            try:
                self._follow(block)
            except Exception as error:
                error.add_note(f"in the block at line {block.line} of the page")
                raise

    def _follow(self, block: Block) -> None:
        for name in filter(None, block.marks.get("given", "").split(", ")):
            give(name)
        printed, self.printed = self.printed, None
        is_slow = bool({"slow", "long"} & block.marks.keys())
        if "not run" in block.marks or block.kind == "math" or (is_slow and self.in_a_hurry):
            return
        shortened = self.in_a_hurry or "long" in block.marks
        if block.file:
            write(Path(block.file), block.text)
        elif block.kind == "yaml":
            self._try_keys(yaml.safe_load(block.text))
        elif block.kind == "python":
            exec(compile(block.text, "a block", "exec"), self.names)
        elif block.kind == "text":
            if printed is not None:
                with_numbers = not shortened and "varies" not in block.marks
                assert is_shown(block.text, printed, with_numbers), printed
        elif block.is_for_machines:
            with _on_this_machine():
                self.printed = _shell(block.commands)
        else:
            assert block.commands, f"nothing runs {block.kind}: mark it `not run`, with the reason"
            self.printed = "".join(self._type(line, shortened) for line in block.commands)

    def _try_keys(self, keys: dict[str, Any]) -> None:
        """Check a part of a topology. With data of its own, it must give a metric."""
        if "data" in keys and not {"dataset", "root"} & keys["data"].keys():
            keys = keys | {"data": REST["data"] | keys["data"]}  # the default needs a download
        Path("part.yaml").write_text(yaml.safe_dump(REST | keys))
        self._type("hierfl validate part.yaml", True)
        if "data" in keys:
            out = tempfile.mkdtemp(dir=".")
            self._type(f"hierfl run part.yaml --out {out}", True)
            assert '"loss"' in Path(out, "metrics.jsonl").read_text()

    def _type(self, line: str, shortened: bool) -> str:
        """Run a command, and return what it prints."""
        line = re.sub(r"--page [\d.]+:\d+", "--page 127.0.0.1:0", line)
        program, *words = shlex.split(line)
        if program == "cd":
            os.chdir(*words)
            return ""
        if not shortened or program != "hierfl" or {"|", ">"} & {*words}:
            return _shell([line])
        done = self.hierfl(*_shorten(words))
        assert done.code == 0, f"{line}\n{done.out}{done.err}"
        return done.out + done.err


def write(file: Path, text: str) -> None:
    """Write a file. In one of YAML that is there, replace these keys."""
    if file.suffix == ".yaml" and file.exists():
        text = yaml.safe_dump(yaml.safe_load(file.read_text()) | yaml.safe_load(text))
    file.write_text(text)


def _shorten(words: list[str]) -> list[str]:
    """Return the arguments of a command that ends within a second or so."""
    keys = {"run": SHORT, "compare": SMALL, "sweep": SMALL, "tune": SMALL}.get(words[0], [])
    words = [re.sub(r"rounds=\d+", "rounds=1", word) for word in words]  # also in variants
    varied = {word.partition("=")[0] for word in words}
    sets = [word for key in keys if key.partition("=")[0] not in varied for word in ("--set", key)]
    return [*words, *sets, *(["--seeds", "1"] if words[0] == "compare" else [])]


def _shell(lines: Sequence[str]) -> str:
    """Run commands at the same time, and return what they print."""
    folders = [warm_start.shell_command.parent, Path(sys.executable).parent, os.environ["PATH"]]
    path = os.pathsep.join(map(str, folders))
    with tempfile.TemporaryFile("a+") as output:
        started = [
            subprocess.Popen(
                ["bash", "-eo", "pipefail", "-c", line],
                env={**os.environ, "PATH": path},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            for line in lines
        ]
        try:
            codes = [process.wait(LIMIT_S) for process in started]
        finally:
            for process in started:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait()
        output.seek(0)
        printed = output.read()
    assert not any(codes), f"{lines}\n{printed}"
    return printed


@contextlib.contextmanager
def _on_this_machine() -> Iterator[None]:
    """Replace the addresses in the reader's topologies by free ports of this machine, meanwhile."""
    written = {file: file.read_text() for file in Path().glob("*.yaml")}
    for file, text in written.items():
        file.write_text(
            re.sub(r'address: "[^"]+"', lambda _: f'address: "{reserve_address()}"', text)
        )
    yield
    for file, text in written.items():
        file.write_text(text)


def is_shown(shown: str, printed: str, with_numbers: bool) -> bool:
    """Whether the lines that a page shows are printed in this order; `...` stands for anything."""

    def plain(text: str) -> str:
        return " ".join((text if with_numbers else re.sub(r"\d[\d.,]*\d|\d", "0", text)).split())

    lines = iter(map(plain, printed.splitlines()))
    patterns = (re.escape(plain(line)).replace(r"\.\.\.", ".*") for line in shown.splitlines())
    return all(any(re.fullmatch(pattern, line) for line in lines) for pattern in patterns)
