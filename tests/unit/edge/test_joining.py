"""What new devices of an edge are told."""

from __future__ import annotations

from pathlib import Path

from hierfl.clients.joining import join_federation
from hierfl.config import load_config, read_config
from hierfl.edge.joining import make_free_names
from hierfl.link.link_grid import LinkGrid

TOPOLOGY = """
name: open
folder: .
data: {root: "data/{name}", partition: {kind: own}, dataset: {csv: {target: y}}}
notify: "http://example.org/secret"
meter: {garden-*: read-plug secret}
security: {certs: certs}
edges:
  - {name: garden, devices: any}
  - {name: house, devices: 2}
"""


def test_the_configuration_is_fit_for_another_machine(tmp_path: Path) -> None:
    file = tmp_path / "open.yaml"
    file.write_text(TOPOLOGY)
    config = load_config(file)
    assert make_free_names(config, "house", tmp_path) is None
    found = make_free_names(config, "garden", tmp_path)
    assert found is not None
    text = found.config
    assert "secret" not in text and str(tmp_path) not in text
    told = read_config(text)
    assert told.data.root == Path("data/{name}") and told.tree == config.tree


def test_a_device_gets_its_own_settings_and_not_its_neighbours(tmp_path: Path) -> None:
    config = read_config(
        "edges: [{name: east, devices: any}, {name: west, devices: 1}]\n"
        "app: {path: app, node_config: {size: 3, site: {east: e, west: w}}}"
    )
    devices = [*config.tree.clusters["east"]]
    config = read_config(
        config.to_yaml(), [f"app.node_config.{name}.pin={name}!" for name in devices]
    )
    pool = make_free_names(config, "east", tmp_path)
    with LinkGrid("127.0.0.1:0", devices, least=1, joining=pool) as grid:
        address = grid.open()
        for own_name in ("kitchen", devices[0]):
            told, name = join_federation(address, own_name, None, None, [])
            assert told.app.node_config == {"size": 3, "site.east": "e", f"{name}.pin": f"{name}!"}
