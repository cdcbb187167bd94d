"""Compose files that need nothing beside them: certificates, packages, links and later nodes."""

import shlex
import shutil
from pathlib import Path

import pytest
import yaml

from hierfl.config import Link, load_config
from hierfl.deploy.containers import certificates, packages
from hierfl.deploy.containers.compose import render_compose_file
from hierfl.deploy.containers.start import read_mounted_keys
from hierfl.deploy.containers.uplink import build_uplink_commands
from hierfl.errors import ConfigError
from hierfl.tls.identity import NodeIdentity

ROOT = Path(__file__).parents[4]
TOPOLOGY = Path("tree.yaml")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for variable in ("HIERFL_DATA", "HIERFL_CONTAINER", "HIERFL_UPLINK"):
        monkeypatch.delenv(variable, raising=False)
    TOPOLOGY.write_text("edges: [{name: east, devices: [a, b]}, {name: west, devices: [c]}]")


def render(*overrides, **options):
    return yaml.safe_load(render_compose_file(TOPOLOGY, overrides, **options))["services"]


@pytest.mark.parametrize(
    "file", ["compose.yaml", "deploy/compose.yaml", "deploy/audience/compose.yaml"]
)
def test_a_file_of_the_repository_is_what_its_first_line_prints(file, hierfl, monkeypatch):
    # A copy, since a folder `certs` in the clone would change the result.
    for name in ("examples/demo.yaml", "examples/audience.yaml", "deploy/Dockerfile"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, name)
    text = (ROOT / file).read_text()
    Path(file).parent.mkdir(exist_ok=True)
    monkeypatch.chdir(Path(file).parent)
    command = text.splitlines()[0].removeprefix("# Made by: hierfl ")
    assert hierfl(*shlex.split(command)).out == text


def test_the_demo_needs_only_the_clone_and_is_published_on_loopback():
    text = (ROOT / "compose.yaml").read_text()
    tree = yaml.safe_load(text)
    assert "$" not in text.replace("$$", "")
    setup = tree["services"].pop("setup")
    assert setup["network_mode"] == "none"
    assert [port for node in tree["services"].values() for port in node.get("ports", ())] == [
        "127.0.0.1:8080:8080"
    ]
    for name, node in tree["services"].items():
        sources = [mount.partition(":")[0] for mount in node["volumes"]]
        assert sources == ["./examples/demo.yaml", f"{name}-certs", f"{name}-state"]
        assert not node.keys() & {"user", "cap_add"}


def test_each_volume_gets_the_keys_of_its_container_alone(monkeypatch):
    monkeypatch.setattr(shutil, "chown", lambda *arguments: None)  # only root may
    for name in ("east", "box"):
        Path("volumes", name).mkdir(parents=True)

    def distribute(devices):
        config = load_config(TOPOLOGY, [f"hosts={{box: {devices}}}"])
        certificates.distribute_certificates(config, Path("ca"), Path("volumes"))
        return {str(file): file.read_bytes() for file in Path("volumes").rglob("*.key")}

    first = distribute("[a, c]")
    assert first.keys() == {"volumes/east/east.key", "volumes/box/a.key", "volumes/box/c.key"}
    assert NodeIdentity.from_folder(Path("volumes/box"), "c").name == "c"
    second = distribute("[a, b]")
    assert second.keys() == {"volumes/east/east.key", "volumes/box/a.key", "volumes/box/b.key"}
    assert second["volumes/box/a.key"] == first["volumes/box/a.key"]


def test_own_certificates_are_read_by_root_and_missing_ones_are_named():
    said = []
    services = render("security.certs=keys", report=said.append)
    assert "setup" not in services
    assert services["a"]["entrypoint"] == [
        "hierfl",
        "container",
        "start",
        "--certs",
        "/certs",
        "--",
    ]
    assert said == ["Before `docker compose up`, run: hierfl certs tree.yaml --out keys"]
    Path("keys/a.key").mkdir(parents=True)
    with pytest.raises(ConfigError, match=r"a\.key did not exist on the host"):
        read_mounted_keys(Path("keys"))


def test_a_device_shares_a_network_with_each_edge_that_it_may_move_to():
    services = render("failover.after=5", "allowed_edges={b: [east]}")
    assert [services[name]["networks"] for name in "abc"] == [
        ["east", "west"],
        ["east"],
        ["west", "east"],
    ]
    assert "edges.1.address=west:9400" in services["a"]["command"]


def test_a_node_may_be_called_setup():
    services = render("edges.1.devices=[setup]")
    assert services["setup"]["command"][0] == "device"
    assert [*services["setup"]["depends_on"]] == ["_setup"]


def test_only_nodes_with_a_link_may_change_their_network():
    services = render("links.nodes={a: {up: 100kbit, loss: 0.1}, west: {down: 1mbit}}")
    privileged = [name for name in services if "NET_ADMIN" in services[name].get("cap_add", ())]
    assert privileged == ["a", "west"]
    assert services["a"]["entrypoint"][3:] == ["--up", "100kbit", "--loss", "0.1", "--"]
    assert services["a"]["environment"]["HIERFL_UPLINK"] == "*"
    assert services["west"]["environment"]["HIERFL_UPLINK"] == "cloud"


def test_links_of_devices_in_one_container_are_not_ignored_in_silence():
    said = []
    services = render("links.device.up=1mbit", "hosts={box: [a, b]}", report=said.append)
    assert "cap_add" not in services["box"]
    assert said == ["`links` is not applied to the devices of box: they share one container."]


def test_received_packets_are_redirected_only_if_they_are_limited():
    assert len(build_uplink_commands(["eth0", "eth1"], Link(up="1mbit"))) == 2
    commands = build_uplink_commands(["eth0"], Link(down="2mbit"))
    assert "dev hierfl-in root handle 1: tbf rate 2000000bit" in commands[0]
    assert commands[-1].endswith("redirect dev hierfl-in")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["link"], "not the container of a node"),
        (["link", "--up", "fast"], "--up: should be a rate"),
        (["link", "--loss", "2"], "--loss: should be less than 1"),
        (["setup"], "only inside the containers"),
    ],
)
def test_the_commands_of_containers_refuse_other_places(hierfl, monkeypatch, arguments, message):
    monkeypatch.setenv("PATH", "")  # no failure of this test can reach `tc`
    result = hierfl("container", *arguments)
    assert result.code == 2
    assert message in result.err


def test_nodes_that_least_leaves_out_can_be_started_by_name():
    said = []
    services = render("edges.0.devices=any", report=said.append)
    later = [name for name, service in services.items() if service.get("profiles") == ["later"]]
    assert later == [f"east-{number}" for number in range(1, 11)]
    assert "east-10-certs:/certs/east-10" in services["setup"]["volumes"]
    assert "leaves east-1, east-2" in said[0]
    assert "no containers for east-11" in said[1]


def test_extras_and_the_encoder_are_installed_before_the_nodes_start():
    data = "data={root: photos, dataset: {images: {}}, encoder: owner/network}"
    services = render(data, "metrics.tensorboard=true")
    assert services["setup"]["command"][2:6] == [
        "--install=hierfl[pretrained]",
        "--install=hierfl[tensorboard]",
        "--try-to-install=hierfl[photos]",
        "--encoder=owner/network",
    ]
    assert services["a"]["environment"] == {
        "PYTHONPATH": "/packages/site-packages",
        "HF_HUB_CACHE": "/encoder",
        "HIERFL_COMPOSE": '{"name": "demo"}',
    }
    Path("owner/network").mkdir(parents=True)
    Path("owner/network/config.json").touch()
    device = render(data)["a"]
    assert "./owner/network/config.json:/encoder/config.json:ro" in device["volumes"]
    assert "data.encoder=/encoder" in device["command"]


def test_the_image_has_the_extras_that_are_not_installed_again():
    dockerfile = (ROOT / "deploy/Dockerfile").read_text()
    assert all(f"['{extra}']" in dockerfile for extra in packages.IMAGE_EXTRAS)


def test_the_image_is_built_only_from_a_repository():
    with pytest.raises(ConfigError, match="there is no deploy/Dockerfile"):
        render(build=Path("elsewhere"))
