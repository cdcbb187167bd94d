"""The preview says which data each machine needs, and a host's `data` may name each node."""

from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.config.read import read_config
from hierfl.deploy.ssh.fleet import HostFleet
from tests.support.samples.marked_projects import write_files

NODES = """
security: {insecure: true}
cloud: {address: "127.0.0.1:4700"}
edges: [{name: hall, address: "127.0.0.1:4701", devices: [a, b]}]
"""
OWN = "data: {root: 'logs/{name}', dataset: {csv: {target: y}}, partition: {kind: own}}"


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hierfl.loader._SEARCH_FOLDERS", [])


def write_project(settings: str, data: str = "null") -> None:
    host = f"{{name: hub, python: /opt/python, nodes: [cloud, hall, a, b], data: {data}}}"
    write_files(Path(), {"tree.yaml": settings + NODES, "hosts.yaml": f"hosts: [{host}]"})


@pytest.mark.parametrize(
    ("settings", "data", "line"),
    [
        ("data: {dataset: digits}", "null", "the data of cloud, a, b come with scikit-learn"),
        ("data: {dataset: mnist}", "null", "hierfl data get mnist --data /var/lib/hierfl/data"),
        (OWN, "null", "of b are not copied, and must be in /var/lib/hierfl/logs/b already"),
        (OWN, "'/srv/{edge}-{name}'", "of b are not copied, and must be in /srv/hall-b already"),
        (OWN, "/srv/rows", "of cloud are optional test data in /var/lib/hierfl/logs/cloud"),
    ],
)
def test_the_preview_names_the_data_that_must_be_there(hierfl, settings, data, line) -> None:
    write_project(settings, data)
    assert line in hierfl("deploy", "tree.yaml").out


def test_a_task_of_the_user_may_need_a_built_in_data_set(hierfl) -> None:
    write_project("task: 'weighted:Task'\ndata: {dataset: mnist}")
    Path("weighted.py").write_text("class Task: ...")
    assert "hierfl data get mnist --data /var/lib/hierfl/data" in hierfl("deploy", "tree.yaml").out


def test_the_preview_names_the_data_that_are_copied(hierfl) -> None:
    write_project("data: {root: 'ward/{name}', dataset: 'ward:load', partition: {kind: own}}")
    write_files(Path("ward"), {"__init__.py": "def load(): ...", "a/1.csv": "1", "b/1.csv": "2"})
    assert "of a are copied to /etc/hierfl/code/ward/a" in hierfl("deploy", "tree.yaml").out


def test_each_device_gets_its_own_folder_of_the_hosts_data(hierfl) -> None:
    write_project(OWN, "'/srv/{name}/'")
    (desired,) = HostFleet(load_config(Path("tree.yaml")), Path("hosts.yaml")).desired_states
    assert read_config(desired.topology).data_root("b") == Path("/srv/b")
    assert "all get the folder" not in hierfl("deploy", "tree.yaml").out


def test_other_placeholders_and_those_for_an_app_are_refused(hierfl) -> None:
    write_project(OWN, "'/srv/{nmae}'")
    assert "or {name}, {edge}, {role}" in hierfl("deploy", "tree.yaml").err
    app = Path(__file__).parents[4] / "examples/flower-app"
    write_project(f"app: {{path: {app}}}", "'/srv/{name}'")
    assert '"data/{name}" in app.node_config' in hierfl("deploy", "tree.yaml").err
