"""Which of the user's files and settings each container can read, also those made later."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import yaml

from hierfl.config import load_config
from hierfl.config.node_config import AppNodeConfigs
from hierfl.deploy.containers.compose import render_compose_file
from hierfl.deploy.containers.own_settings import distribute_settings

APP = Path(__file__).parents[4] / "examples/deployed-app/app"
TOPOLOGY = Path("tree.yaml")
PRIVATE = (".env", "compose.yaml", "old/b.key")
LATER = ("keys/tls/ca.key", "certs/ca.key", ".env.local")


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HIERFL_DATA", raising=False)


def touch(*names):
    for file in map(Path, names):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()


def render_services(*overrides, **keys):
    TOPOLOGY.write_text(yaml.dump({"edges": [{"name": "east", "devices": ["a", "b"]}], **keys}))
    return yaml.safe_load(render_compose_file(TOPOLOGY, overrides, report=print))["services"]


def list_visible(service, folder):
    """Return the files and empty folders that a container has below one of its folders."""
    return {
        Path(target, path.relative_to(source)).relative_to(folder).as_posix()
        for source, target, *_ in (mount.split(":") for mount in service["volumes"])
        if source.startswith((".", "/")) and Path(target).is_relative_to(folder)
        for path in (Path(source), *Path(source).rglob("*"))
        if not any(path.glob("*"))
    }


def test_an_app_in_the_projects_folder_shows_only_listed_files(tmp_path, capsys):
    shutil.copytree(APP, ".", dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))
    touch("words.txt")
    listed = {path.as_posix() for path in Path().rglob("*") if path.is_file()}
    touch(*PRIVATE)
    services = render_services(app={"path": "."}, security={"certs": "keys/tls"})
    touch(*LATER)
    for folder in ("/code", "/work"):
        assert list_visible(services["a"], f"{folder}/{tmp_path.name}") == listed
    assert "words.txt, 0 B" in capsys.readouterr().out


@pytest.mark.parametrize("by_variable", [False, True])
def test_data_in_the_projects_folder_show_no_keys(by_variable, monkeypatch):
    touch(*PRIVATE, "rows.csv", "more/rows.csv", "keys/README")
    if by_variable:
        monkeypatch.setenv("HIERFL_DATA", ".")
    data = {} if by_variable else {"root": "."}
    services = render_services(data=data, security={"certs": "keys/tls"})
    touch(*LATER, "more/new.csv")
    expected = {"rows.csv", "more/rows.csv", "more/new.csv", "keys/README"}
    assert list_visible(services["a"], "/data") == expected


def test_a_node_finds_only_its_own_data_in_the_code():
    touch("orchard/__init__.py", "orchard/data/a/cat/1.png", "orchard/data/b/cat/2.png")
    Path("orchard/data/a/dog").mkdir()
    Path("orchard/plugins").mkdir()
    Path("orchard/__init__.py").write_text("load = print")
    data = {"root": "orchard/data/{name}", "dataset": "orchard:load", "partition": {"kind": "own"}}
    services = render_services(data=data)
    own = {"__init__.py", "data/a/cat/1.png", "data/a/dog"}
    assert list_visible(services["a"], "/code/orchard") == own
    assert services["a"]["tmpfs"] == ["/code/orchard/plugins"]
    assert list_visible(services["cloud"], "/code/orchard") == {"__init__.py"}


def test_the_cloud_has_no_data_if_its_folder_has_only_those_of_edges():
    touch("data/east/rows.csv")
    data = {"root": "data/{edge}", "dataset": {"csv": {}}, "partition": {"kind": "own"}}
    services = render_services(data=data)
    assert list_visible(services["a"], "/data") == {"rows.csv"}
    assert not list_visible(services["cloud"], "/data")
    assert "data.root=/data/{name}" in services["cloud"]["command"]


def test_many_files_among_the_code_are_one_mount():
    touch("orchard/__init__.py", *(f"orchard/icons/{number}.png" for number in range(101)))
    Path("orchard/__init__.py").write_text("build = print")
    mount = "./orchard/icons:/code/orchard/icons:ro"
    assert mount in render_services(model="orchard:build")["a"]["volumes"]
    touch("orchard/icons/.env")
    assert mount not in render_services(model="orchard:build")["a"]["volumes"]


def test_a_shared_folder_does_not_show_the_data_that_another_node_gets_later():
    touch("data/labels.txt", "data/a/rows.csv")
    node_config = {"common": "data", "own": "data/{name}"}
    services = render_services(app={"path": str(APP), "node_config": node_config})
    touch("data/b/rows.csv")
    assert list_visible(services["a"], "/work/data") == {"labels.txt", "a/rows.csv"}
    assert list_visible(services["b"], "/work/data") == {"labels.txt"}


def test_own_settings_let_a_container_keep_the_algorithm_of_its_run():
    Path("settings/east").mkdir(parents=True)
    distribute_settings(load_config(None, ["notify=send s3cret"]), Path("settings"))
    assert not load_config(Path("settings/east/topology.yaml")).algorithm.is_named


def test_a_container_gets_only_its_own_settings():
    overrides = ["notify=send s3cret-of-cloud", "app.run_config.num-server-rounds=2"]
    node_config = {name: {"token": f"s3cret-of-{name}"} for name in "ab"}
    services = render_services(*overrides, app={"path": str(APP), "node_config": node_config})
    assert "s3cret" not in str(services["a"]) and "tree.yaml" not in str(services["a"])
    assert "a-settings:/settings/a" in services["setup"]["volumes"]
    Path("settings/a").mkdir(parents=True)
    whole = load_config(TOPOLOGY, overrides)
    distribute_settings(whole, Path("settings"))
    file = Path("settings/a/topology.yaml")
    assert file.read_text().count("s3cret") == 1
    own = load_config(file)
    assert AppNodeConfigs(own).resolve("a") == AppNodeConfigs(whole).resolve("a")
    assert own.app.run_config == {"num-server-rounds": 2}
