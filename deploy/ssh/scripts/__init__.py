"""The shell scripts that run as root on hosts. Each begins with its arguments and its output."""

from __future__ import annotations

import base64
import re
import shlex
from collections import defaultdict
from functools import cache
from pathlib import Path

_SOURCE_PATTERN = re.compile(r"^\. \./(\w+\.sh)$", re.MULTILINE)


def build_script_call(name: str, *arguments: object) -> str:
    """Return the text with which `RemoteShell.run_as_root` runs a script of this folder."""
    return f"set -- {shlex.join(map(str, arguments))}\n{read_script(name)}"


@cache
def read_script(name: str) -> str:
    """Return a script with the files that it sources, since hosts have none of them."""
    text = Path(__file__).with_name(name).read_text(encoding="utf-8")
    return _SOURCE_PATTERN.sub(lambda match: read_script(match[1]), text)


def group_lines(output: str) -> defaultdict[str, list[str]]:
    """Return the rest of each line of a script's output, by the line's first word.

    Only a line feed ends a line, as for sed. Any other line break is text, as in a node's log.
    """
    lines = defaultdict[str, list[str]](list)
    for line in filter(None, output.split("\n")):
        kind, _, rest = line.partition(" ")
        lines[kind].append(rest)
    return lines


def decode_lines(output: str) -> list[str]:
    """Return the texts that a script has printed as lines of base64."""
    return [base64.b64decode(line).decode(errors="replace") for line in output.split("\n")[:-1]]
