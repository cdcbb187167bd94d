"""The pages of the manual, and their code blocks with the marks that tests/README.md describes."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
PAGES = sorted((ROOT / "docs").rglob("*.md"))
BENCHMARKS = ROOT / "benchmarks" / "README.md"
BENCHMARK_PAGES = sorted(BENCHMARKS.parent.glob("*/README.md"))
MANUAL = [README, BENCHMARKS, ROOT / "CONTRIBUTING.md", ROOT / "EXTENDING.md", *PAGES]

MARKS = {"given", "slow", "long", "not run", "varies"}

_BLOCK = re.compile(r"^(?:<!-- ([^\n]*) -->\n)?```(\w*)\n(.*?)^```", re.DOTALL | re.MULTILINE)
_PROMPT = re.compile(r"^[\w-]+\$ +")


@dataclass(frozen=True)
class Block:
    """A code block.

    Attributes:
        kind: its language; without one, it has commands.
        text: what it shows.
        marks: the marks of the comment above it, each with what follows its colon.
        line: the number of its first line.
    """

    kind: str
    text: str
    marks: dict[str, str]
    line: int

    @property
    def file(self) -> str | None:
        """The file that it is, if its first line is a comment with the name."""
        named = re.match(r"# ([\w./-]+\.(?:py|yaml))\b", self.text)
        return named[1] if named else None

    @property
    def is_for_machines(self) -> bool:
        """Whether its commands have the prompts of machines, on which they run at the same time."""
        return bool(_PROMPT.match(self.text))

    @property
    def commands(self) -> list[str]:
        """Its commands, each in one line, without prompts and comments."""
        lines = re.sub(r"\\\n\s*", "", self.text).splitlines() if self.kind in ("", "sh") else []
        bare = (re.sub(r"(^|\s+)#.*", "", _PROMPT.sub("", line)) for line in lines)
        return [line for line in bare if line]


def blocks(text: str) -> list[Block]:
    """Return the code blocks of a page."""
    found = []
    for block in _BLOCK.finditer(text):
        marks = dict(mark.split(": ", 1) for mark in (block[1] or "").split("; ") if mark)
        assert marks.keys() <= MARKS, marks
        found.append(Block(block[2], block[3], marks, text.count("\n", 0, block.start(3)) + 1))
    return found


def commands(text: str) -> list[str]:
    """Return the commands in the blocks of a page."""
    return [command for block in blocks(text) for command in block.commands]


def without_blocks(text: str) -> str:
    """Return the prose of a page."""
    return _BLOCK.sub("", text)
