"""Which of a project's files and settings each host of a deployment gets."""

from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.deploy.ssh.fleet import HostFleet
from hierfl.deploy.ssh.host_code import HostCode
from hierfl.deploy.ssh.inventory import read_inventory

FILES = {
    "ward/__init__.py": "net = load = print",
    "ward/words.txt": "common words",
    "ward/data/east/a/rows.csv": "rows of a",
    "ward/data/east/b/rows.csv": "rows of b",
    "hosts.yaml": """
hosts:
  - {name: hub, python: /opt/python, nodes: [cloud, east]}
  - {name: near, python: /opt/python, nodes: [a]}
  - {name: far, python: /opt/python, nodes: [b]}
""",
    "tree.yaml": """
model: ward:net
data: {root: "ward/data/{edge}/{name}", dataset: "ward:load", partition: {kind: own}}
meter: {a: plug of a, "*": other plug}
security: {insecure: true}
cloud: {address: "192.0.2.1:4700"}
edges: [{name: east, address: "192.0.2.1:4701", devices: [a, b]}]
""",
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def make_fleet(*sets: str) -> HostFleet:
    return HostFleet(load_config(Path("tree.yaml"), sets), Path("hosts.yaml"))


def list_holders(fleet: HostFleet, text: str) -> list[str]:
    return [
        state.host.name
        for state in fleet.desired_states
        if any(text.encode() in (entry.content or b"") for entry in state.entries)
    ]


def test_a_host_gets_its_own_data_and_meter_and_other_files_are_named(capsys):
    fleet = make_fleet()
    assert list_holders(fleet, "common words") == ["hub", "near", "far"]
    assert [list_holders(fleet, f"rows of {name}") for name in "ab"] == [["near"], ["far"]]
    assert list_holders(fleet, "plug of a") == ["hub", "near"]
    assert list_holders(fleet, "other plug") == ["hub", "far"]
    fleet.print_desired_state(None, None, units=False)
    assert "words.txt" in capsys.readouterr().out


def test_data_of_a_built_in_reader_move_only_if_the_host_reads_them_from_the_code():
    reader = "data.dataset={csv: {target: y}}"
    assert list_holders(make_fleet(reader), "rows of") == []
    hosts = FILES["hosts.yaml"].replace("[a]", "[a], data: /etc/hierfl/code/ward/data/east/a")
    Path("hosts.yaml").write_text(hosts)
    assert list_holders(make_fleet(reader), "rows of") == ["near"]


def test_a_folder_of_several_hosts_devices_stays_here(capsys):
    fleet = make_fleet("data.root=ward/data/{edge}")
    assert list_holders(fleet, "rows of") == []
    fleet.print_desired_state(None, None, units=False)
    assert "put {name} into data.root" in capsys.readouterr().out


def test_an_empty_class_folder_among_the_code_reaches_its_own_host():
    Path("ward/data/east/b/resting").mkdir()
    assert [
        (state.host.name, entry.mode, entry.content)
        for state in make_fleet().desired_states
        for entry in state.entries
        if entry.path.endswith("b/resting")
    ] == [("far", 0o755, None)]


def test_a_setting_of_the_server_app_is_named_since_devices_see_it():
    app = "app={path: ward, node_config: {cloud: {db-password: marker, size: 3}}}"
    config = load_config(None, [app, "edges=[{name: east, devices: [a, b]}]"])
    hosts = read_inventory(Path("hosts.yaml"), config)
    warning = HostCode(config, hosts, []).describe_other_files()[-1]
    assert "Every host gets db-password of" in warning and "marker" not in warning


def test_a_loader_s_root_leads_to_the_data_that_were_sent():
    fleet = make_fleet()
    assert list_holders(fleet, "root: /etc/hierfl/code/ward/data/{edge}/{name}") == ["near", "far"]
    paths = [entry.path for entry in fleet.desired_states[1].entries]
    assert "/etc/hierfl/code/ward/data/east/a/rows.csv" in paths


@pytest.mark.parametrize("cause", ["own folder", "linked part"])
def test_a_root_that_misses_the_sent_data_gets_a_warning(cause, capsys):
    if cause == "own folder":
        Path("hosts.yaml").write_text(FILES["hosts.yaml"].replace("[a]", "[a], data: /srv/rows"))
    else:
        Path("disk").mkdir()
        Path("ward/data/east/a/scans").symlink_to(Path("disk").absolute())
    fleet = make_fleet()
    assert list_holders(fleet, "root: /etc/hierfl/code") == ["far"]
    fleet.print_desired_state(None, None, units=False)
    assert "warning: on near, data.root does not lead" in capsys.readouterr().out


def test_a_readme_does_not_lead_a_host_away_from_its_own_data():
    Path("ward/data/east/a/rows.csv").rename("ward/data/east/a/README.md")
    assert list_holders(make_fleet(), "root: /etc/hierfl/code") == ["far"]


def test_devices_that_would_share_the_folder_of_their_host_get_a_warning():
    host = "{name: hub, python: /opt/python, nodes: [cloud, east, a, b], data: /home/pi/data}"
    Path("hosts.yaml").write_text(f"hosts: [{host}]")
    config = load_config(Path("tree.yaml"))
    code = HostCode(config, read_inventory(Path("hosts.yaml"), config), [])
    assert any("a, b all get the folder /home/pi" in line for line in code.describe_other_files())
