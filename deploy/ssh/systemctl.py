"""The verbs start, stop, status and logs, for the units on one host."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from hierfl.deploy.ssh.apply import Say
from hierfl.deploy.ssh.desired_state import DesiredState
from hierfl.deploy.ssh.ssh import Remote
from hierfl.runs.lines import summary
from hierfl.runs.repeated import worse_text
from hierfl.runs.status import FILE, PAUSE, absent, parsed

LINES = 20
"""Lines shown of each node's log."""


def _turn(verb: str, remote: Remote, needs: DesiredState, say: Say) -> None:
    """Start the units that are not running, or stop all; they start again at the next boot."""
    if needs.units:
        remote.root(f"systemctl {verb} {' '.join(unit.service for unit in needs.units)}")
    status(remote, needs, say)


def status(
    remote: Remote, needs: DesiredState, say: Say, absent: Mapping[str, str] | None = None
) -> None:
    """Report the state of each unit, and what `absent_at_cloud` has returned of its nodes."""
    properties = "--property=ActiveState --property=SubState --property=Result"
    script = [
        f"echo {unit.name} $(systemctl show {properties} --value {unit.service})"
        for unit in needs.units
    ]
    nodes = {unit.name: unit.identities for unit in needs.units}
    width = max((len(unit.name) for unit in needs.units), default=0)
    for line in remote.root("\n".join(script)).splitlines():
        name, result, active, sub = (*line.split(), "", "", "")[:4]
        failed = f", {result}" if active == "failed" else ""
        say(f"{name:{width}}  {active} ({sub}{failed})")
        for node in nodes.get(name, ()):
            if absent and node in absent:
                say(f"{name:{width}}  {node} is {absent[node]}")


def absent_at_cloud(remote: Remote, runs: str, say: Say) -> dict[str, str]:
    """Report how the last run is, and return the nodes that take no part; see `absent`.

    Args:
        remote: the cloud's host.
        runs: the cloud's run folder there.
        say: receives the lines.
    """
    script = f"""
cd {runs} 2>/dev/null || exit 0
cd "./$(ls | grep -x '[0-9][0-9]*' | sort -n | tail -n 1)"
for file in {FILE} {PAUSE} summary.json; do
  if [ -f $file ]; then tr -d '\\n' < $file; fi
  echo
done
"""
    texts = (*remote.root(script).split("\n"), "", "")
    run, pause, results = parsed(texts[0]), parsed(texts[1]), summary(texts[2].encode())
    if worse := (results or {}).get("worse_than_former"):
        say(f"the last run: {worse_text(worse)}")
    return absent(run or {"edges": []}, pause)


def logs(remote: Remote, needs: DesiredState, say: Say) -> None:
    """Show the last lines of each unit's log."""
    for unit in needs.units:
        options = f"--lines {LINES} --no-pager --output cat"
        for line in remote.root(f"journalctl --unit {unit.service} {options}").splitlines():
            say(f"{unit.node}: {line}")


VERBS: dict[str, Callable[[Remote, DesiredState, Say], None]] = {
    "start": partial(_turn, "start"),
    "stop": partial(_turn, "stop"),
    "status": status,
    "logs": logs,
}
