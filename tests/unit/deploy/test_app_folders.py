"""The folders, data and devices that a Flower app gets from `deploy` and from `compose`."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from hierfl.config import load_config
from hierfl.deploy.containers.compose import render_compose_file
from hierfl.deploy.ssh.apply import apply_desired_state
from hierfl.deploy.ssh.desired_state import DesiredHostState
from hierfl.deploy.ssh.fleet import HostFleet
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.shipping.project_files import list_project_files

APP = Path(__file__).parents[3] / "examples/deployed-app/app"
TOPOLOGY = Path("tree.yaml")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("data/a", "data/b", "data/test", "certs"):
        Path(name).mkdir(parents=True)
    node_config = {"scans": "data/{name}", "b": {"token": "b/secret"}, "cloud": {"x": "data/test"}}
    tree = {
        "app": {"path": str(APP), "node_config": node_config},
        "edges": [{"name": "east", "devices": ["a", "b"]}],
    }
    TOPOLOGY.write_text(yaml.dump(tree))


def test_a_container_gets_its_own_data_and_a_volume_to_work_in():
    text = render_compose_file(TOPOLOGY, [])
    tree = yaml.safe_load(text)
    for name, folders in {"a": ["a"], "b": ["b"], "cloud": ["test"], "east": []}.items():
        service = tree["services"][name]
        data = [mount for mount in service["volumes"] if mount.startswith("./data")]
        assert data == [f"./data/{folder}:/work/data/{folder}:ro" for folder in folders]
        assert f"{name}-work:{service['working_dir']}" in service["volumes"]
        assert f"{name}-work" in tree["volumes"]
    assert "Nothing is mounted for token of b" in text and "secret" not in text


@pytest.mark.some(2)
@pytest.mark.parametrize("value", [".", "..", "/", "/tmp", "/etc/passwd", "certs", "x" * 999])
def test_keys_and_folders_of_the_system_are_not_data(value):
    usual = yaml.safe_load(render_compose_file(TOPOLOGY, []))["services"]
    found = yaml.safe_load(render_compose_file(TOPOLOGY, [f"app.node_config.y={value}"]))
    assert found["services"]["a"]["volumes"] == usual["a"]["volumes"]


def test_with_internet_a_device_still_shares_no_network_with_the_cloud():
    tree = yaml.safe_load(render_compose_file(TOPOLOGY, [], internet=True))
    networks = {name: {*service["networks"]} for name, service in tree["services"].items()}
    external = {name for name, keys in tree["networks"].items() if not keys.get("internal")}
    assert {name for name in networks if networks[name] & external} == {"setup", "cloud", "a", "b"}
    assert not networks["a"] & networks["cloud"]


def test_a_topology_in_the_app_s_folder_is_not_copied_with_it(capsys):
    shutil.copytree(APP, ".", dirs_exist_ok=True)
    Path("hosts.yaml").write_text("hosts: [{name: hub, nodes: [cloud], python: /opt/python}]")
    addresses = ["cloud.address=127.0.0.1:4700", "edges.east.address=127.0.0.1:4701"]
    config = load_config(TOPOLOGY, ["app.path=.", *addresses])
    HostFleet(config, Path("hosts.yaml"), topology=TOPOLOGY).print_desired_state(None, None, True)
    shown = capsys.readouterr().out
    assert "/model.py" in shown and "/tree.yaml" not in shown and "/hosts.yaml" not in shown
    assert "tree.yaml, " in shown.partition("These files are left out:")[2]
    assert "saves its files in /var/lib/hierfl/work/cloud on hub" in shown


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to users")
def test_a_unit_works_in_a_writable_folder_that_leads_to_its_data(host, tmp_path):
    config = load_config(TOPOLOGY)
    keys = {"nodes": ("cloud", "east", "a"), "user": "root", "data": str(tmp_path / "data")}
    machine = host.model_copy(update=keys)
    desired = DesiredHostState(config, machine, list_project_files(config).read_files())
    apply_desired_state(RemoteShell(machine, None), desired, print)
    for role in ("cloud", "device@"):
        unit = Path(f"hierfl-{role}.service").read_text().replace("%i", "a")
        settings = dict(re.findall(r"(?m)^(\w+)=(.*)$", unit))
        work = Path(settings["WorkingDirectory"])
        assert work.is_relative_to(settings["ReadWritePaths"])
        assert settings["DevicePolicy"] == "auto"
        for command in 2 * re.findall("ExecStartPre=-(.*)", unit):
            subprocess.run(command.split(), cwd=work, check=True)
        assert (work / "data/a").samefile("data/a") and (work / "app/pyproject.toml").is_file()
    assert "DevicePolicy=closed" in Path("hierfl-edge@.service").read_text()
    assert "secret" not in Path(machine.paths.topology).read_text()
