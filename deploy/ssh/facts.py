"""The current state of a host."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, field

from hierfl.deploy.ssh.desired_state import FOLDER, DesiredState
from hierfl.deploy.ssh.ssh import Remote
from hierfl.deploy.ssh.units import ROLES, unit_file
from hierfl.errors import RunFailed


@dataclass
class HostFacts:
    """The state of a host.

    Attributes:
        user: whether the nodes' user exists.
        limits_memory: whether systemd can limit the memory of units.
        python: the version of hierfl in the host's own interpreter; None: not asked.
        package: the fingerprint of the package that is installed in the venv.
        entries: path -> hash of the content, mode and owner, for the desired entries.
        held: the files in the folders of certificates and of the user's own code.
        strays: unit files that should not exist.
        code: the folders in which the units on the host run.
        topology: the text of its topology; "": it has none.
        runs: the run folder of the cloud's unit; "": there is none.
        started: unit -> the fingerprint with which it was started; "" if it was stopped, or has
            failed for good.
    """

    user: bool = False
    limits_memory: bool = False
    python: str | None = None
    package: str = ""
    entries: dict[str, str] = field(default_factory=dict)
    held: list[str] = field(default_factory=list)
    strays: list[str] = field(default_factory=list)
    code: set[str] = field(default_factory=set)
    topology: str = ""
    runs: str = ""
    started: dict[str, str] = field(default_factory=dict)


def survey(remote: Remote, needs: DesiredState) -> HostFacts:
    """Return the state of a host, without changing it.

    Raises:
        RunFailed: if it cannot be reached, or `python` of hosts.yaml has no hierfl.
    """
    found, hashes = HostFacts(), dict[str, str]()
    for line in remote.root(_script(needs)).splitlines():
        kind, _, rest = line.partition(" ")
        first, _, last = rest.rpartition(" ")
        match kind:
            case "user" | "limits_memory":
                setattr(found, kind, True)
            case "python" | "package" | "runs":
                setattr(found, kind, rest)
            case "topology":
                found.topology += f"{rest}\n"
            case "hash":
                hashes[last] = first.rstrip()
            case "entry":
                found.entries[last] = f"{hashes.get(last, FOLDER)} {first}"
            case "held":
                found.held.append(rest)
            case "stray":
                found.strays.append(rest)
            case "code":
                found.code.add(rest)
            case "started":
                found.started[last] = first
            case "ended" if first != "0":
                found.started[last] = ""
    if needs.host.python is not None and found.python is None:
        raise RunFailed(
            f"{needs.host.python} has no hierfl",
            f"It is this host's `python` in hosts.yaml. Without that key, a venv is created in "
            f"{needs.host.paths.venv}.",
        )
    return found


def _script(needs: DesiredState) -> str:
    host, asked = needs.host, "import hierfl; print('python', hierfl.__version__)"
    python = "" if host.python is None else f"{host.python} -c {shlex.quote(asked)} || true"
    paths = " ".join(entry.path for entry in needs.entries)  # there may be thousands
    own = {entry.path for entry in needs.entries}
    strays = " ".join(file for file in map(unit_file, ROLES) if file not in own)
    return f"""
cd /
id -u {host.user} >/dev/null 2>&1 && echo user
if grep -qsw memory /sys/fs/cgroup/cgroup.controllers || grep -qs '^memory.*1$' /proc/cgroups
then echo limits_memory; fi
{python}
if {host.paths.venv}/bin/python -c 'import hierfl' 2>/dev/null; then
  if [ -f {host.paths.stamp} ]; then echo package $(cat {host.paths.stamp}); fi
fi
echo {paths} | xargs sha256sum 2>/dev/null | sed 's/^/hash /'
echo {paths} | xargs stat -L -c 'entry %a %U %n' 2>/dev/null || true
find {host.paths.certs} {host.paths.code} -type f -printf 'held %p\\n' 2>/dev/null || true
for path in {" ".join(map(unit_file, ROLES))}; do
  if [ -f $path ]; then sed -n 's/^WorkingDirectory=/code /p' $path; fi
done
if [ -f {host.paths.topology} ]; then sed 's/^/topology /' {host.paths.topology}; fi
if [ -f {unit_file("cloud")} ]; then
  sed -n 's/^ExecStart=.* --out \\([^ ]*\\).*/runs \\1/p' {unit_file("cloud")}
fi
for path in {strays}; do if [ -f $path ]; then echo stray $path; fi; done
for path in {host.paths.started}/*; do
  if [ -f $path ]; then
    unit=${{path##*/}}
    echo started $(cat $path) $unit
    case $(systemctl show --value --property=ActiveState $unit.service) in inactive | failed)
      echo ended $(systemctl show --value --property=ExecMainStatus $unit.service) $unit
    esac
  fi
done
"""
