"""What hosts need: units that systemd takes, certificates of their own nodes alone."""

from __future__ import annotations

import io
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from hierfl.cli import main
from hierfl.config import Cloud, Config, Edge, Security, read_config
from hierfl.config.reach import EdgeReach
from hierfl.config.sections import Failover
from hierfl.deploy.ssh.desired_state import DesiredHostState, HostFileEntry, pack_tar_archive
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.package import InstallPackage
from hierfl.deploy.ssh.units import (
    UNIT_ROLES,
    SystemdUnit,
    get_unit_file_path,
    list_host_units,
    render_unit_file,
)
from hierfl.errors import ConfigError
from hierfl.planning.plan import resolve_config
from hierfl.tls.authority import make_certificates

CONFIG = Config(
    cloud=Cloud(address="10.0.0.1:4700"),
    edges=(Edge(name="east", address="10.0.0.2:4701", devices=("pi-1", "pi.mount")),),
)
HUB = InventoryHost(name="hub", nodes=("cloud",))
SHELF = InventoryHost(name="shelf", nodes=("pi.mount", "pi-1", "east"))
LIMIT = 2.0
"""What systemd calls the exposure of a unit, from 0 to 10: this is well inside of "OK"."""

systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="there is no systemd-analyze"
)


@pytest.fixture
def config(tmp_path: Path) -> Config:
    """The federation, resolved and with certificates."""
    certs = tmp_path / "certs"
    make_certificates(CONFIG, certs)
    return resolve_config(CONFIG.model_copy(update={"security": Security(certs=certs)}))


def paths(needs: DesiredHostState) -> list[str]:
    return [entry.path for entry in needs.entries]


# -- units ----------------------------------------------------------------------------------------


@pytest.fixture
def units(config: Config, tmp_path: Path) -> list[Path]:
    """The units as files; their interpreter is one that is there."""
    files = []
    for role in UNIT_ROLES:
        files.append(tmp_path / Path(get_unit_file_path(role)).name)
        files[-1].write_text(render_unit_file(role, config, HUB, sys.executable))
    return files


@systemd
def test_systemd_takes_the_units(units: list[Path]) -> None:
    done = subprocess.run(
        ["systemd-analyze", "verify", *units], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0 and not done.stderr, done.stderr


@systemd
def test_the_units_are_hardened(units: list[Path]) -> None:
    for unit in units:
        limit = ["--offline=true", f"--threshold={int(10 * LIMIT)}"]
        done = subprocess.run(
            ["systemd-analyze", "security", *limit, unit],
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert done.returncode == 0, done.stdout[-300:] + done.stderr


def test_only_nodes_that_may_use_a_gpu_see_the_machines_devices() -> None:
    config = CONFIG.model_copy(update={"device": {"pi-1": "cuda"}})
    private = {
        role: "\nDevicePolicy=closed\n" in render_unit_file(role, config, SHELF, "python")
        for role in ("edge", "device")
    }
    assert private == {"edge": True, "device": False}
    assert "ProtectClock" not in render_unit_file("device", config, SHELF, "python")


def test_the_devices_of_a_pi_s_sensors_are_visible_and_allowed() -> None:
    lines = render_unit_file("device", CONFIG, SHELF, "python").splitlines()
    assert {"DeviceAllow=/dev/vcio rw", "DeviceAllow=/dev/vcio_gencmd rw"} <= {*lines}
    assert "PrivateDevices=yes" not in lines


def test_secrets_reach_only_the_hosts_and_users_that_need_them() -> None:
    def get_topology(config: Config, host: InventoryHost) -> HostFileEntry:
        entries = DesiredHostState(config, host, None, cache).entries
        return next(entry for entry in entries if entry.path == host.paths.topology)

    cache: dict = {}
    config = CONFIG.model_copy(update={"notify": "http://127.0.0.1:9/hook-token"})
    hub = get_topology(config, HUB)
    assert (hub.mode, hub.owner) == (0o400, "hierfl") and b"hook-token" in hub.content
    shelf = get_topology(config, SHELF)
    assert (shelf.mode, shelf.owner) == (0o644, "root") and b"hook-token" not in shelf.content

    cache = {}
    config = CONFIG.model_copy(update={"proxy": "http://ana:word@127.0.0.1:9"})
    for user in ("hierfl", "pi"):
        entry = get_topology(config, SHELF.model_copy(update={"user": user}))
        assert (entry.mode, entry.owner) == (0o400, user)


def test_the_cloud_serves_its_page_at_the_host_s_address() -> None:
    hub = HUB.model_copy(update={"page": "127.0.0.1:8080"})
    assert "--page" not in render_unit_file("cloud", CONFIG, HUB, "python")
    assert " --page 127.0.0.1:8080 --stay\n" in render_unit_file("cloud", CONFIG, hub, "python")


def test_a_process_with_several_devices_is_one_unit_with_all_their_keys(config: Config) -> None:
    config = config.model_copy(update={"hosts": {"laptop": ("pi-1", "pi.mount")}})
    laptop = DesiredHostState(config, InventoryHost(name="laptop", nodes=("laptop",)))
    assert [unit.service for unit in laptop.units] == ["hierfl-device@laptop.service"]
    keys = {Path(path).name for path in paths(laptop) if path.endswith(".key")}
    assert keys == {"pi-1.key", "pi.mount.key"}


def test_parents_come_before_children() -> None:
    assert [unit.node for unit in list_host_units(CONFIG, SHELF)] == ["east", "pi.mount", "pi-1"]


def test_a_node_name_is_not_taken_for_a_unit_suffix() -> None:
    assert list_host_units(CONFIG, SHELF)[1].service == "hierfl-device@pi.mount.service"


# -- entries --------------------------------------------------------------------------------------


def test_a_host_has_only_the_keys_of_its_own_nodes(config: Config) -> None:
    hub = DesiredHostState(config, HUB)
    certs = [path for path in paths(hub) if "/certs/" in path]
    assert [Path(path).name for path in certs] == ["ca.crt", "cloud.crt", "cloud.key"]
    assert DesiredHostState(config, InventoryHost(name="former", nodes=())).entries == []
    shelf = {entry.path: entry for entry in DesiredHostState(config, SHELF).entries}
    assert not {"/etc/hierfl/certs/cloud.key", "/etc/hierfl/certs/ca.key"} & shelf.keys()
    for name in SHELF.nodes:
        key = shelf[f"/etc/hierfl/certs/{name}.key"]
        assert (key.mode, key.owner) == (0o600, "hierfl")
    assert b"certs: /etc/hierfl/certs" in (shelf["/etc/hierfl/topology.yaml"].content or b"")


def test_the_list_of_revoked_certificates_goes_to_parents_and_restarts_nothing(
    config: Config,
) -> None:
    before = DesiredHostState(config, SHELF)
    assert config.security.certs is not None
    (config.security.certs / "revoked").write_text("pi-9\n")
    for host in (HUB, SHELF):
        entries = {entry.path: entry for entry in DesiredHostState(config, host).entries}
        assert entries["/etc/hierfl/certs/revoked"].content == b"pi-9\n"
    after = DesiredHostState(config, SHELF)
    assert all(
        before.compute_fingerprint(unit, None) == after.compute_fingerprint(unit, None)
        for unit in after.units
    )
    alone = SHELF.model_copy(update={"nodes": ("pi-1",)})
    assert "/etc/hierfl/certs/revoked" not in paths(DesiredHostState(config, alone))
    other = config.security.certs / "others"
    other.write_text("pi-1\n")
    elsewhere = config.security.model_copy(update={"revoked": other})
    shelf = DesiredHostState(config.model_copy(update={"security": elsewhere}), SHELF)
    entries = {entry.path: entry for entry in shelf.entries}
    assert entries["/etc/hierfl/certs/revoked"].content == b"pi-1\n"
    topology = entries["/etc/hierfl/topology.yaml"].content or b""
    assert b"revoked: /etc/hierfl/certs/revoked" in topology


def test_the_cloud_s_host_gets_the_model_that_training_starts_from(
    config: Config, tmp_path: Path
) -> None:
    (tmp_path / "model.safetensors").write_bytes(b"model")
    config = config.model_copy(update={"start_from": tmp_path / "model.safetensors"})
    hub = {entry.path: entry.content or b"" for entry in DesiredHostState(config, HUB).entries}
    there = "/etc/hierfl/code/start_from.safetensors"
    assert hub[there] == b"model"
    assert f"start_from: {there}".encode() in hub["/etc/hierfl/topology.yaml"]
    assert there not in paths(DesiredHostState(config, SHELF))


def test_a_key_may_be_on_its_host_only(config: Config) -> None:
    assert config.security.certs is not None
    (config.security.certs / "cloud.key").unlink()
    hub = DesiredHostState(config, HUB)
    assert hub.host_only_keys == ["/etc/hierfl/certs/cloud.key"]
    assert "/etc/hierfl/certs/cloud.key" not in paths(hub)


def test_a_node_without_a_certificate_is_named(config: Config) -> None:
    assert config.security.certs is not None
    (config.security.certs / "pi-1.crt").unlink()
    with pytest.raises(ConfigError, match=r"pi-1\.crt does not exist"):
        DesiredHostState(config, SHELF)


def test_only_the_units_that_differ_start_again(config: Config) -> None:
    before = DesiredHostState(config, SHELF)
    other = HostFileEntry("/etc/hierfl/certs/pi-1.crt", 0o644, "root", b"another")
    entries = [other if entry.path == other.path else entry for entry in before.entries]
    after = DesiredHostState(config, SHELF)
    after.entries = entries
    assert [
        unit
        for unit in before.units
        if before.compute_fingerprint(unit, None) != after.compute_fingerprint(unit, None)
    ] == [SystemdUnit("device", "pi-1", ("pi-1",))]


def test_another_package_starts_all_units_again(config: Config) -> None:
    shelf = DesiredHostState(config, SHELF)
    packages = [
        None,
        *(InstallPackage("h.whl", *content) for content in ((b"1", b""), (b"1", b"2"))),
    ]
    for unit in shelf.units:
        assert len({shelf.compute_fingerprint(unit, package) for package in packages}) == 3


def test_an_archive_has_modes_and_owners() -> None:
    entries = [
        HostFileEntry("/etc/x", 0o755, "root", None),
        HostFileEntry("/etc/x/a.key", 0o600, "hierfl", b"secret"),
    ]
    with tarfile.open(fileobj=io.BytesIO(pack_tar_archive(entries))) as archive:
        folder, file = archive.getmembers()
        assert folder.isdir() and (folder.name, folder.mode) == ("etc/x", 0o755)
        assert (file.name, file.mode, file.uname) == ("etc/x/a.key", 0o600, "hierfl")
        content = archive.extractfile(file)
        assert content is not None and content.read() == b"secret"


# -- the command ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("topology", "options", "says"),
    [
        ("edges: [{name: a, address: '10.0.0.2:1', devices: 1}]", [], "hierfl certs TOPOLOGY"),
        (
            "edges: [{name: a, devices: 1}]",
            [],
            "cloud.address: port 0 of 127.0.0.1:0 means any free port",
        ),
        (
            "cloud: {address: '10.0.0.1:1'}\nsecurity: {insecure: true}\n"
            "edges: [{name: a, address: '10.0.0.2:1', devices: 1}]",
            ["--wheel", "gone.whl"],
            "--wheel: gone.whl cannot be read",
        ),
    ],
)
def test_errors_fit_on_a_screen(
    topology: str,
    options: list[str],
    says: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    file, hosts = tmp_path / "topology.yaml", tmp_path / "hosts.yaml"
    file.write_text(topology)
    hosts.write_text("hosts: [{name: hub, nodes: [cloud]}]")
    with pytest.raises(SystemExit) as end:
        main(["deploy", str(file), "--hosts", str(hosts), *options])
    said = capsys.readouterr().err
    assert end.value.code == 2 and says in said and len(said.splitlines()) < 10


def test_a_device_that_may_fail_over_gets_the_addresses_and_the_ca(tmp_path: Path) -> None:
    west = Edge(name="west", address="192.0.2.3:4701", devices=("pi-2",))
    keys = {
        "edges": (*CONFIG.edges, west),
        "failover": Failover(),
        "allowed_edges": {"pi-1": ("west", "east")},
        "security": Security(certs=tmp_path),
    }
    config = Config(cloud=CONFIG.cloud, **keys)
    make_certificates(config, tmp_path)
    host = InventoryHost(name="pi", nodes=("pi-1",))
    entries = DesiredHostState(resolve_config(config), host).entries
    contents = {entry.path: entry.content for entry in entries}
    deployed = read_config(contents[host.paths.topology].decode())
    edges = EdgeReach(deployed).list_edges("pi-1")
    assert [deployed.address_of(edge) for edge in edges] == [CONFIG.edges[0].address, west.address]
    assert contents[f"{host.paths.certs}/ca.crt"] == (tmp_path / "ca.crt").read_bytes()
