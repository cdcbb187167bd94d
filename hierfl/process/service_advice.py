"""Advice for the owner of a deployed node, who types commands on another machine.

The owner cannot add an option to a node's command, copy a key by hand, or start a node: all that
is the work of `hierfl deploy`.
"""

from __future__ import annotations

import re

from hierfl.errors import HierflError
from hierfl.process.container_advice import IGNORED_FILE_ADVICE, MISSING_FILE_PATTERN
from hierfl.process.program import is_deployed_service

APPLY_COMMAND = "`hierfl deploy TOPOLOGY --apply`"
FETCH_COMMAND = "`hierfl deploy fetch TOPOLOGY --out DIR`"

NEW_RUN_ADVICE = "To set it aside and start over, run `hierfl deploy train TOPOLOGY --fresh`."

_ADVICE_BY_PATTERN = {
    r"data\.root": "On this machine, `data` in hosts.yaml takes the place of data.root.",
    r"--set |in (the|its) topology": f"Change keys in your topology, and run {APPLY_COMMAND}.",
    r"--page\b": "--page is `page` in hosts.yaml.",
    r"hierfl certs": f"Run `hierfl certs` beside your topology; {APPLY_COMMAND} copies the files.",
    r"hierfl data get": "Run `hierfl data get` on this machine, as the nodes' user, with --data "
    "STATE/data.",
    r"pip install": f"Name the package in your project's requirements, and run {APPLY_COMMAND}.",
    r"\b[Ss]tart\b[^.]*\bagain\b": f"systemd starts nodes again; so does {APPLY_COMMAND}.",
}


def choose_advice(by_hand: str, deployed: str) -> str:
    """Return the advice for a node that is started by hand, or for a deployed one."""
    return deployed if is_deployed_service() else by_hand


def find_missing_file_advice(text: str) -> str:
    """Return advice if a deployed node's error is about a missing file or module; else ""."""
    if is_deployed_service() and MISSING_FILE_PATTERN.search(text):
        return f"{IGNORED_FILE_ADVICE} After a change, run {APPLY_COMMAND}."
    return ""


def add_service_advice(error: HierflError) -> HierflError:
    """Return an error whose hint says, on a deployed node, how to follow its advice there."""
    text = f"{error.message}\n{error.hint or ''}"
    lines = []
    if is_deployed_service() and "hierfl deploy" not in text:
        lines = [line for pattern, line in _ADVICE_BY_PATTERN.items() if re.search(pattern, text)]
    if "include_files" not in text:
        lines.append(find_missing_file_advice(text))
    error.hint = "\n".join(filter(None, [error.hint, *lines])) or None
    return error
