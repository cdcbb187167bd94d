"""The compose files: who meets whom, who holds what, and that the ready ones are up to date."""

from __future__ import annotations

import re
import subprocess
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import yaml

from hierfl.config import Config, load_config
from hierfl.deploy.containers.compose import render_compose_file
from hierfl.deploy.containers.healthcheck import has_external_socket
from hierfl.errors import ConfigError
from hierfl.planning.plan import resolve_config
from hierfl.tls.policy import find_revocation_file

ROOT = Path(__file__).parents[4]
TREE = {"cloud": [], "east": ["cloud"], "west": ["cloud"]}
TREE |= {f"{edge}-{i}": [edge] for edge in ("east", "west") for i in range(3)}


@pytest.fixture
def topology(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HIERFL_DATA", raising=False)
    Path("certs").mkdir()  # test_self_contained.py has the files without the user's certificates
    file = Path("tree.yaml")
    file.write_text(
        "name: A.tree\nedges:\n- {name: 'no', devices: ['1e3', two]}\n"
        "- {name: far, address: '10.0.0.1:4700', devices: 1}\n"
    )
    return file


def services(text: str) -> dict[str, dict[str, Any]]:
    tree: dict[str, dict[str, Any]] = yaml.safe_load(text)["services"]
    return tree


def seen_by(service: dict[str, Any], topology: Path) -> Config:
    """The configuration with which a container's node starts."""
    command = [word.replace("$$", "$") for word in service["command"]]
    sets = [after for word, after in pairwise(command) if word == "--set"]
    assert command[1] == "/topology.yaml"
    return resolve_config(load_config(topology, sets))


def test_the_file_for_flowers_engine_holds_the_demo_and_no_more_than_each_needs() -> None:
    tree = yaml.safe_load((ROOT / "deploy/compose-flower.yaml").read_text())
    assert list(tree["services"]) == list(load_order())
    for name, service in tree["services"].items():
        parents, is_parent = TREE[name], name in ("cloud", "east", "west")
        assert service["networks"] == [*parents, *([name] if is_parent else [])]
        held = [m.split(":")[1] for m in service["volumes"] if m.startswith("./certs/")]
        assert ("/certs/revoked" in held) == is_parent
        private = [f for f in held if not f.endswith((".crt", ".pub", "revoked"))]
        assert {Path(f).stem for f in private} == {name}
        assert {Path(f).stem for f in held if f.endswith(".crt")} == {"ca", name}
        assert f"{name}-state:/state" in service["volumes"]
        assert service["restart"].startswith("on-failure")
        assert service["shm_size"] == "8g"
    assert set(tree["networks"]) == {"cloud", "east", "west"}
    assert all(network == {"internal": True} for network in tree["networks"].values())


def load_order() -> list[str]:
    tree = load_config(ROOT / "examples/demo.yaml").tree.clusters
    return ["cloud", *(name for edge, devices in tree.items() for name in (edge, *devices))]


def test_children_dial_their_parents_by_name(topology: Path) -> None:
    made = services(render_compose_file(topology, ["seed=7"]))
    assert list(made) == ["cloud", "no", "1e3", "two", "far", "far-0"]
    assert {seen_by(service, topology).seed for service in made.values()} == {7}
    assert seen_by(made["cloud"], topology).cloud.address == "0.0.0.0:9400"
    assert seen_by(made["cloud"], topology).address_of("far") == "far:9400", "for its advice"
    for name in ("no", "far"):
        mine = seen_by(made[name], topology)
        assert mine.cloud.address == "cloud:9400"
        assert mine.tree.find(name).node.address == "0.0.0.0:9400"
    assert seen_by(made["1e3"], topology).tree.find("no").node.address == "no:9400"
    assert seen_by(made["far-0"], topology).tree.find("far").node.address == "far:9400"


@pytest.mark.parametrize("root", ["data", "data/{name}"])
def test_a_process_with_several_devices_is_one_container(root: str, topology: Path) -> None:
    there = services(
        render_compose_file(topology, ["hosts={box: [two, far-0]}", f"data.root={root}"])
    )
    assert list(there) == ["cloud", "no", "1e3", "far", "box"]
    box = there["box"]
    assert box["networks"] == ["no", "far"]
    config = seen_by(box, topology)
    assert [edge.address for edge in config.edges] == ["no:9400", "far:9400"]
    mounted = dict(mount.split(":")[1::-1] for mount in box["volumes"])
    for device in ("two", "far-0"):
        assert mounted[str(config.data_root(device))] == f"./{root.format(name=device)}"
        assert mounted[f"/certs/{device}.key"] == f"./certs/{device}.key"


def test_places_on_this_machine_are_mounted(topology: Path) -> None:
    sets = ["security.certs=/etc/a$b", "data.root=../sets"]
    made = services(render_compose_file(topology, sets))
    assert "/etc/a$$b/two.key:/certs/two.key:ro" in made["two"]["volumes"]
    assert "./tree.yaml:/topology.yaml:ro" in made["two"]["volumes"]
    assert "../sets:/data:ro" in made["two"]["volumes"]
    there = seen_by(made["two"], topology)
    assert (there.security.certs, there.data.root) == (Path("/certs"), Path("/data"))
    assert not [mount for mount in made["no"]["volumes"] if ":/data" in mount]


@pytest.mark.medium
def test_every_version_of_compose_takes_the_file(topology: Path) -> None:
    """Version 1 knows no `name`. The containers of each topology have names of their own."""
    found = set()
    for name in ("lab-1", "lab.1", "Lab-1"):
        text = render_compose_file(topology, [f"name={name}"])
        assert yaml.safe_load(text).keys() == {"services", "networks", "volumes"}
        found.add(services(text)["cloud"]["container_name"])
    assert "lab-1-cloud" in found and len(found) == 3
    assert all(re.fullmatch("[a-z0-9][a-z0-9_-]*", name) for name in found)


def test_data_sets_are_in_a_folder_or_in_a_volume(
    topology: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "/data" not in render_compose_file(topology, []), "the image has Fashion-MNIST"
    tree = yaml.safe_load(render_compose_file(topology, ["data.dataset=mnist"]))
    assert "${HIERFL_DATA:-hierfl-data}:/data:ro" in tree["services"]["two"]["volumes"]
    assert "--dataset=mnist" in tree["services"]["setup"]["command"]
    assert tree["volumes"]["hierfl-data"] == {}
    monkeypatch.setenv("HIERFL_DATA", "sets")
    tree = yaml.safe_load(render_compose_file(topology, []))
    assert "${HIERFL_DATA:-./sets}:/data:ro" in tree["services"]["two"]["volumes"]
    assert "hierfl-data" not in tree["volumes"]
    text = render_compose_file(topology, ["data.dataset=digits"])  # which come with scikit-learn
    assert "HIERFL_DATA" not in text
    monkeypatch.setenv("HIERFL_CONTAINER", "1")
    assert "sets" not in render_compose_file(topology, []), "the image's folder is not the host's"


def test_a_line_break_in_an_option_does_not_end_the_comment(topology: Path) -> None:
    made = render_compose_file(topology, ["notify=|\n  cat >> log"])
    first, second = made.splitlines()[:2]
    assert first.endswith(r"--set 'notify=|\n  cat >> log'")
    assert second.startswith("# Paths") and services(made)


@pytest.mark.parametrize("text", ["start_from=trip #1", "notify=it's"])
def test_the_comment_has_the_command_that_made_the_file(text: str, topology: Path) -> None:
    made = render_compose_file(topology, [text])
    first, second = made.splitlines()[:2]
    assert second.startswith("# Paths") and services(made)
    words = f"printf '%s\\0' {first.partition('hierfl compose ')[2]}"
    said = subprocess.run(["bash", "-c", words], capture_output=True, text=True, check=True)
    assert said.stdout.split("\0")[:-1] == [str(topology), "--set", text]


def test_the_cloud_gets_the_model_that_training_starts_from(topology: Path) -> None:
    made = services(render_compose_file(topology, ["start_from=first/model.safetensors"]))
    seen = seen_by(made["cloud"], topology).start_from
    assert f"./first/model.safetensors:{seen}:ro" in made["cloud"]["volumes"]
    assert not [mount for mount in made["far"]["volumes"] if "first" in mount]


def test_parents_see_each_change_of_the_list_of_revoked_certificates(
    topology: Path, tmp_path: Path
) -> None:
    """Editors replace a file, and a container would keep the old one: a folder is mounted."""
    certs = tmp_path / "keys"
    certs.mkdir()
    (certs / "revoked").write_text("far-0\n")
    made = services(render_compose_file(topology, [f"security.certs={certs}"]))
    holders = [
        name
        for name, service in made.items()
        if f"{certs}/revoked:/certs/revoked:ro" in service["volumes"]
    ]
    assert holders == ["cloud", "no", "far"]
    assert [file.name for file in certs.rglob("*")] == ["revoked", "revoked"]
    file = find_revocation_file(load_config(topology, [f"security.certs={certs}"]))
    assert file is not None and file.read_text() == "far-0\n"


def test_the_page_is_published_from_a_network_that_the_host_can_reach(topology: Path) -> None:
    text = render_compose_file(topology, [], "127.0.0.1:8080")
    cloud, networks = services(text)["cloud"], yaml.safe_load(text)["networks"]
    assert cloud["ports"] == ["127.0.0.1:8080:8080"]
    assert cloud["command"][-4:] == ["--published-at", "127.0.0.1:8080", "--page", "0.0.0.0:8080"]
    assert [name for name in cloud["networks"] if not networks[name].get("internal")] == ["_page"]
    assert "ports" not in services(render_compose_file(topology, []))["cloud"]


@pytest.mark.parametrize("address", ["127.0.0.1:0", "8080", ""])
def test_a_page_needs_a_port(address: str, topology: Path) -> None:
    with pytest.raises(ConfigError, match="needs an address with a port"):
        render_compose_file(topology, [], address)


def test_without_certificates_none_are_mounted(topology: Path) -> None:
    made = services(render_compose_file(topology, ["security.insecure=true"]))
    assert not [m for service in made.values() for m in service["volumes"] if "certs" in m]
    assert seen_by(made["cloud"], topology).security.certs is None


def test_a_wrong_topology_is_refused(topology: Path) -> None:
    with pytest.raises(ConfigError, match=r"algorithm\.rounds"):
        render_compose_file(topology, ["algorithm.rounds=0"])
    with pytest.raises(ConfigError, match=r"uplink\.codec"):
        render_compose_file(topology, ["uplink.codec=none"])
    with pytest.raises(ConfigError, match="/a:b: a path with a colon cannot be mounted"):
        render_compose_file(topology, ["data.root=/a:b"])


HEAD = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n"


@pytest.mark.parametrize(
    ("local", "state", "healthy"),
    [
        ("00000000:24B8", "0A", True),  # listens everywhere
        ("00000000000000000000000000000000:24B8", "0A", True),
        ("0100007F:24B8", "0A", False),  # listens to this machine
        ("00000000000000000000000001000000:24B8", "0A", False),
        ("0301590A:9A12", "01", True),  # 10.89.1.3
        ("0000000000000000FFFF00000301590A:9A12", "01", True),
        ("0000000000000000FFFF00000100007F:9A12", "01", False),
        ("0301590A:9A12", "02", False),  # dials, and nobody answers
        ("0301590A:9A12", "06", False),
    ],
)
def test_a_container_is_healthy_with_an_external_socket(
    local: str, state: str, healthy: bool
) -> None:
    line = f"   0: {local} 0201590A:24B8 {state} 00000000:00000000 00:00000000 00000000  1000\n"
    assert has_external_socket(HEAD + line) is healthy
    assert not has_external_socket(HEAD)
