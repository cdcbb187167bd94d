"""Each node of a Flower app has its own settings, and gets no other node's files."""

from pathlib import Path

import pytest

from hierfl.config import load_config, read_config
from hierfl.config.node_config import AppNodeConfigs
from hierfl.deploy.flower import up
from hierfl.errors import ConfigError
from hierfl.shipping.project_files import list_project_files

TREE = "edges: [{name: east, devices: [a, a.b]}, {name: west, devices: [c]}]\n"


def read_configs(node_config, *overrides):
    config = read_config(f"{TREE}app: {{path: app, node_config: {node_config}}}", overrides)
    return AppNodeConfigs(read_config(config.to_node_yaml()))


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("node_config", "expected"),
    [
        ("{x: '{edge}/{name}_{partition-id}'}", ["east/a_0", "east/a.b_1", "west/c_2"]),
        ("{x: '{other} {} {'}", ["{other} {} {"] * 3),
        ("{a: {x: 1}, a.b: {x: 2.5}, c: {x: true}}", [1, 2.5, True]),
        ("{x: {a: 1, a.b: 2, c: 3}}", [1, 2, 3]),
        ("{a: {x: own}, east: {x: '{name}'}, x: common}", ["own", "a.b", "common"]),
        ("{x: '{partition-id}', c: {partition-id: 7}}", ["0", "1", "7"]),
        ("{c: {x: 1}}", [None, None, 1]),
    ],
)
def test_each_device_gets_its_own_value(node_config, expected):
    resolved = [read_configs(node_config).resolve(name) for name in ("a", "a.b", "c")]
    assert [values.pop("x", None) for values in resolved] == expected
    assert all(values.keys() == {"partition-id", "num-partitions"} for values in resolved)


def test_nested_keys_options_and_the_cloud():
    configs = read_configs("{db: {port: 1}, cloud: {test: t}}", "app.node_config.c.db.port=2")
    assert [configs.resolve(name)["db.port"] for name in "ac"] == [1, 2]
    assert configs.resolve("cloud") == {"test": "t"}
    assert configs.select_texts("a") == {}


@pytest.mark.parametrize("node_config", ["{east: {x: 1}, cc: {x: 2}}", "{x: {east: 1, cc: 2}}"])
def test_a_misspelt_node_is_named(node_config):
    with pytest.raises(ConfigError, match="no node 'cc', and c gets no 'x'"):
        read_configs(node_config).resolve("c")


def test_keys_runs_and_data_in_the_app_s_folder_are_not_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    kept = {"pyproject.toml", "data/words.txt", "a/net.py"}
    private = {"certs/ca.key", "certs/a.key", "data/a/x", "env/pyvenv.cfg", "runs/1/config.yaml"}
    for file in map(Path, kept | private):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    values = "{own: 'data/{name}', words: data/words.txt, name: '{name}'}"
    Path("t.yaml").write_text(f"{TREE}app: {{path: ., node_config: {values}}}")
    files = list_project_files(load_config(Path("t.yaml"))).read_files()
    assert files.keys() == {f"{tmp_path.name}/{name}" for name in kept}


def test_supernodes_on_flower_s_engine_get_their_own_values(tmp_path, monkeypatch):
    started = []
    monkeypatch.setattr(up, "run_flower_engine", lambda home, links, nodes: started.extend(nodes))
    app = "app: {path: app, node_config: {x: 'data/{name}', c: {x: 3}}}"
    up.run_local_engine(read_config(TREE + app), tmp_path)
    values = {node.name: node.config["x"] for node in started if node.role == "device"}
    assert values == {"a": "data/a", "a.b": "data/a.b", "c": 3}
