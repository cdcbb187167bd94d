"""A host's `data.root` leads into its copy of the code only if all of its data are there."""

from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.deploy.ssh.host_code import HostCode
from hierfl.deploy.ssh.inventory import read_inventory
from hierfl.deploy.ssh.trials.runner import HostRunner
from tests.support.samples.marked_projects import write_files

FILES = {
    "ward/__init__.py": "load = print",
    "ward/data/a/rows.csv": "rows of a",
    "ward/data/b/rows.csv": "rows of b",
    "hosts.yaml": """
hosts:
  - {name: near, nodes: [cloud, east, a], copy_data: true}
  - {name: far, nodes: [west, b]}
""",
    "tree.yaml": """
data: {root: "ward/data/{name}", dataset: "ward:load", partition: {kind: own}}
edges: [{name: east, devices: [a]}, {name: west, devices: [b]}]
""",
}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hierfl.loader._SEARCH_FOLDERS", [])
    write_files(tmp_path, FILES)


def list_hosts_with_sent_root(*sets: str) -> list[str]:
    config = load_config(Path("tree.yaml"), sets)
    inventory = read_inventory(Path("hosts.yaml"), config)
    code = HostCode(config, inventory, [Path("tree.yaml")])
    return [host.name for host in inventory.hosts if code.point_to_data(host).data]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a/labels.key", "0110"),
        ("a/mesh.yaml", "edges: [{name: e, devices: 2}]"),
        ("a/monday/config.yaml", "format: 4\nrelease: 0.7.0"),
        ("cloud/labels.key", "0110"),
    ],
)
def test_a_file_that_a_guess_withholds_is_missing_until_it_is_named(name, text):
    write_files(Path("ward/data"), {name: text, "cloud/rows.csv": "test rows"})
    assert list_hosts_with_sent_root() == ["far"]
    assert list_hosts_with_sent_root(f"include_files=[ward/data/{name}]") == ["near", "far"]


def test_the_only_file_of_the_cloud_is_missing_too():
    write_files(Path("ward/data"), {"cloud/labels.key": "0110"})
    assert list_hosts_with_sent_root() == ["far"]


def test_a_link_to_the_data_of_another_host_is_missing():
    Path("ward/data/a/more.csv").symlink_to("../b/rows.csv")
    assert list_hosts_with_sent_root() == ["far"]


def test_a_linked_folder_beside_named_data_is_missing():
    Path("ward/data").rename("sites")
    write_files(Path(), {"disk/scan.csv": "more of a"})
    Path("sites/a/scans").symlink_to("../../disk")
    sets = ["data.root=sites/{name}", "include_files=['sites/*/rows.csv']"]
    assert list_hosts_with_sent_root(*sets) == ["far"]


def test_keys_caches_and_empty_folders_are_not_missing():
    files = {".env": "", "__pycache__/x.pyc": "", "login": "-----BEGIN PRIVATE KEY-----\nAA"}
    write_files(Path("ward/data/a"), files)
    Path("ward/data/a/resting").mkdir()
    assert list_hosts_with_sent_root() == ["near", "far"]


def test_the_cloud_does_not_miss_the_data_of_edges_below_its_root():
    Path("ward/data/a").rename("ward/data/east")
    Path("ward/data/b").rename("ward/data/west")
    write_files(Path("ward/data"), {"test.csv": "test rows", "gone/rows.csv": "former rows"})
    assert list_hosts_with_sent_root("data.root=ward/data/{edge}") == ["near", "far"]


@pytest.mark.parametrize("keys", ["", "data: /srv/rows, "])
def test_a_run_names_no_other_root_for_a_host_with_copy_data(keys):
    Path("hosts.yaml").write_text(FILES["hosts.yaml"].replace("copy_data", f"{keys}copy_data"))
    runner = HostRunner(Path("hosts.yaml"), Path("run"), Path("tree.yaml"))
    runner.plan({Path("run"): load_config(Path("tree.yaml"))})
    lines = runner._code_by_folder[Path("run")].describe_other_files()
    assert [line.partition(", data.root")[0] for line in lines if "data.root" in line] == ["On far"]
