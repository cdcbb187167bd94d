"""Boards take part in federations whose nodes run with what `deploy` and `compose` generate.

Folders stand for the hosts and containers: no unit is installed, and no image is built.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml

from hierfl.deploy.containers.compose import render_compose_file
from hierfl.deploy.ssh.desired_state import DesiredHostState
from hierfl.deploy.ssh.fleet import HostFleet
from hierfl.deploy.ssh.units import get_cloud_run_folder, get_unit_file_path
from tests.support.boards.board_site import Site, make_keys
from tests.support.nodes.harness import metrics

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack)
    for log in sorted(tmp_path.glob("*/*.log")):  # shown if the test has failed
        print(f"--- {log}\n{log.read_text()[-3000:]}")


def install_host(site: Site, nodes: list[str]) -> DesiredHostState:
    """Write the files that `deploy` would copy to a host, other than its units."""
    paths = {name: str(site.home / "host" / name) for name in ("venv", "config", "state")}
    host = {"name": "hub", "python": sys.executable, "nodes": nodes, "paths": paths}
    (site.home / "hosts.yaml").write_text(yaml.safe_dump({"hosts": [host]}))
    (desired,) = HostFleet(site.config, site.home / "hosts.yaml")._hosts.values()
    for entry in desired.entries:
        path = Path(entry.path)
        if path.is_relative_to(site.home):
            (path if entry.content is None else path.parent).mkdir(parents=True, exist_ok=True)
            if entry.content is not None:
                path.write_bytes(entry.content)
                path.chmod(entry.mode)
    return desired


def test_boards_join_the_units_of_deploy(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """b-1 has the folder of `hierfl micro`; b-2 is a small Pi with a unit of its own."""
    site.configure("deploy", make_keys(site), tls=True)
    desired = install_host(site, ["cloud", "shed", "b-1", "b-2"])
    monkeypatch.chdir(desired.host.paths.code)
    contents = {entry.path: entry.content for entry in desired.entries}
    for unit in desired.units:
        text = contents[get_unit_file_path(unit.role)].decode().replace("%i", unit.node)
        (command,) = re.findall(r"^ExecStart=\S+ -P (.*)", text, re.MULTILINE)
        if unit.node != "b-1":
            site.start_python(unit.role, unit.node, shlex.split(command))
    site.finish(site.start_board("b-1"))

    site.out = Path(get_cloud_run_folder(site.config, desired.host))
    site.wait((site.out / "summary.json").exists)
    assert site.has_model("b-1") and metrics(site.out)[-1]["accuracy"] > 0.6
    site.wait(lambda: site.has_model(f"{desired.host.paths.state}/nodes/b-2.board"))


def move_out_of_container(service: dict[str, Any], root: Path, hosts: dict[str, str]) -> list[str]:
    """Return a service's command, with its mounts below `root` and this machine's addresses."""
    for volume in service["volumes"]:
        source, target, *_ = volume.split(":")
        place = root / target.lstrip("/")
        place.parent.mkdir(parents=True, exist_ok=True)
        if "/" in source:
            place.symlink_to(Path(source).resolve())
    words = [re.sub("(^|=)/", rf"\1{root}/", word) for word in service["command"]]
    return [re.sub(r"[\w.]+:940\d$", lambda found: hosts[found[0]], word) for word in words]


def test_real_boards_join_the_services_of_compose(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.configure("compose", make_keys(site), tls=True)
    monkeypatch.chdir(site.home)
    published = "edges.0.gateway.address=192.0.2.20:4702"  # the services replace it by their own
    services = yaml.safe_load(render_compose_file(site.topology, [published]))["services"]
    assert [*services] == ["cloud", "shed"]
    (port,) = services["shed"]["ports"]
    cloud = site.config.cloud.address
    edge = site.config.edges[0]
    for name, own_address in (("cloud", cloud), ("shed", edge.address)):
        hosts = {"0.0.0.0:9400": own_address, "cloud:9400": cloud, "shed:9400": edge.address}
        hosts[port.replace("192.0.2.20:4702", "0.0.0.0")] = edge.gateway.address
        command = move_out_of_container(services[name], site.home / f"{name}-root", hosts)
        site.start_python(command[0], name, ["-m", "hierfl", *command])
    site.finish(site.start_board("b-1"), site.start_board("b-2"))

    site.out = site.home / "cloud-root/state" / site.config.name
    site.wait((site.out / "summary.json").exists)
    assert site.has_model("b-1") and site.has_model("b-2")
    assert metrics(site.out)[-1]["accuracy"] > 0.6  # the most frequent class has 0.38
