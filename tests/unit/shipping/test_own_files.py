"""Which of the user's files travel: what a topology names and what that imports, and no more."""

from __future__ import annotations

import hashlib
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import cast

import pytest
import yaml

from hierfl.config import Config, load_config
from hierfl.config.read import read_config
from hierfl.deploy.containers.compose import render_compose_file
from hierfl.deploy.ssh.desired_state import DesiredHostState
from hierfl.deploy.ssh.host_facts import HostFacts
from hierfl.deploy.ssh.inventory import HostPaths, InventoryHost
from hierfl.deploy.ssh.package import InstallPackage
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.deploy.ssh.units import SystemdUnit, render_unit_file
from hierfl.errors import ConfigError
from hierfl.shipping.code_bundle import MAX_CODE_BYTES
from hierfl.shipping.project_files import list_project_files
from tests.support.apps.flower_apps import EMPTY, write_app

EDGES = "edges=[{name: e, devices: [d, f]}]"


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def put(folder: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        file = folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)


def config_of(*sets: str) -> Config:
    return load_config(None, [EDGES, *sets])


def test_a_topology_without_code_brings_nothing(folder: Path) -> None:
    put(folder, {"task.py": "", "mlp.py": ""})
    assert not list_project_files(config_of("model=mlp")).read_files()


def test_a_module_is_bundled_with_its_local_imports(folder: Path) -> None:
    put(
        folder,
        {
            "task.py": "import json\nimport torch\nfrom helpers import one\n",
            "helpers.py": "def one():\n    import late.deep\n",
            "late/__init__.py": "from . import other",
            "late/deep.py": "",
            "late/table.json": "{}",
            "late/__pycache__/deep.cpython-311.pyc": "",
            "late/.hidden/x.py": "",
            "json.py": "the standard library's is imported",
            "stranger.py": "",
        },
    )
    code = list_project_files(config_of("task=task:Mine"))
    assert [str(source) for source in code.sources] == ["helpers.py", "late", "task.py"]
    assert [*code.read_files()] == [
        "helpers.py",
        "late/__init__.py",
        "late/deep.py",
        "late/table.json",
        "task.py",
    ]


def test_every_key_that_names_code_counts(folder: Path) -> None:
    put(folder, {f"{name}.py": "" for name in "abcde"})
    hops = "downlink.codec=d:X", "uplink.codec=e:X"
    named = "model={'a:x': {width: 3}}", "data.dataset=b:x", "algorithm.name=c:X"
    code = list_project_files(config_of(*named, *hops))
    assert set(code.read_files()) == {f"{name}.py" for name in "abcde"}


def test_a_folder_that_is_no_package_comes_in_parts(folder: Path) -> None:
    put(
        folder,
        {
            "pkg/nets.py": "from pkg.sub import layers\nfrom . import near",
            "pkg/sub/layers.py": "",
            "pkg/near.py": "",
            "pkg/far.py": "",
        },
    )
    code = list_project_files(config_of("model=pkg.nets:build"))
    assert set(code.read_files()) == {"pkg/nets.py", "pkg/sub/layers.py", "pkg/near.py"}


def test_a_src_project_is_bundled_with_its_package_and_requirements(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As pip install -e leaves it: the package is on the path, and not in the current folder."""
    put(
        folder,
        {
            "app/src/my_app_13/__init__.py": "",
            "app/src/my_app_13/task.py": "",
            "app/pyproject.toml": '[project]\nname = "my-app"\n'
            'dependencies = ["pandas>=2", "hierfl[plots]>=0.1"]\n',
        },
    )
    monkeypatch.setattr(sys, "path", [str(folder / "app/src"), *sys.path])
    code = list_project_files(config_of("task=my_app_13.task:Mine"))
    assert set(code.read_files()) == {"my_app_13/__init__.py", "my_app_13/task.py"}
    assert code.requirements == ("pandas>=2",)


def test_installed_packages_are_not_bundled(folder: Path) -> None:
    assert list_project_files(config_of("model=torchvision.models:alexnet")).sources == ()


@pytest.mark.parametrize(
    ("files", "reference", "said"),
    [
        ({}, "absent:x", "there is no module named 'absent'"),
        ({"task.py": "import x y"}, "task:x", "task.py:1"),
        ({"task/__init__.py": "", "task/a b.txt": ""}, "task:x", "may only have letters"),
        ({"task/__init__.py": "", "task/b.bin": "x" * (MAX_CODE_BYTES + 1)}, "task:x", "data.root"),
    ],
)
def test_mistakes_name_the_file(
    files: Mapping[str, str], reference: str, said: str, folder: Path
) -> None:
    put(folder, files)
    with pytest.raises(ConfigError) as caught:
        list_project_files(config_of(f"task={reference}")).read_files()
    assert said in str(caught.value) + str(caught.value.hint)


# -- over ssh -------------------------------------------------------------------------------------


def test_a_host_gets_the_code_and_changed_code_restarts_its_nodes(folder: Path) -> None:
    put(folder, {"task.py": "1", "pkg/__init__.py": ""})
    config, host = config_of("task=task:Mine"), InventoryHost(name="shelf", nodes=("e", "d"))
    first = DesiredHostState(config, host, {"task.py": b"1", "pkg/__init__.py": b""})
    there = {entry.path: entry for entry in first.entries}
    paths = [path for path in there if path.startswith("/etc/hierfl/code")]
    assert paths == [
        "/etc/hierfl/code",
        "/etc/hierfl/code/pkg",
        "/etc/hierfl/code/task.py",
        "/etc/hierfl/code/pkg/__init__.py",
    ]
    assert {(there[path].mode, there[path].owner) for path in paths[2:]} == {(0o644, "root")}
    again = DesiredHostState(config, host, {"task.py": b"2", "pkg/__init__.py": b""})
    device = SystemdUnit("device", "d", ("d",))
    assert first.compute_fingerprint(device, None) != again.compute_fingerprint(device, None)
    assert "WorkingDirectory=/etc/hierfl/code\n" in render_unit_file(
        "device", config, host, "python"
    )


class Here:
    """Runs the scripts for a host on this machine."""

    def read_output(self, script: str, stdin: bytes = b"") -> str:
        done = subprocess.run(["sh", "-e", "-c", script], input=stdin, capture_output=True)
        assert done.returncode == 0, done.stderr
        return done.stdout.decode()


def test_a_module_that_is_gone_is_found_on_the_host(folder: Path) -> None:
    paths = HostPaths(venv=f"{folder}/venv", config=f"{folder}/etc", state=f"{folder}/var")
    host = InventoryHost(name="shelf", nodes=("e", "d"), paths=paths)
    wanted = DesiredHostState(config_of("task=task:Mine"), host, {"pkg/task.py": b"1"})
    put(folder, {"etc/code/pkg/task.py": "1", "etc/code/pkg/gone.py": ""})
    found = HostFacts(cast(RemoteShell, Here()), wanted)
    code = f"{folder}/etc/code/pkg"
    assert sorted(found.managed_files) == [f"{code}/gone.py", f"{code}/task.py"]
    assert found.entries[f"{code}/task.py"].startswith(hashlib.sha256(b"1").hexdigest())


def test_each_host_gets_the_path_of_its_data() -> None:
    config = config_of("data={root: 'data/{name}', partition: {kind: own}}", "start_from=m.pt")
    own = InventoryHost(name="pi", nodes=("d",), data="/home/pi/data")
    roots = {}
    for host in (own, InventoryHost(name="hub", nodes=("cloud",))):
        topology = next(
            e for e in DesiredHostState(config, host).entries if e.path.endswith("topology.yaml")
        )
        told = read_config((topology.content or b"").decode())
        roots[host.name] = told.data_root(host.nodes[0])
        assert told.start_from == Path("/var/lib/hierfl/m.pt")
    assert roots == {"pi": Path("/home/pi/data"), "hub": Path("/var/lib/hierfl/data/cloud")}


def test_requirements_are_installed_and_changes_are_detected() -> None:
    unpinned, pinned = (
        InstallPackage("w", b"", b"", ("pandas",)),
        InstallPackage("w", b"", b"", ("pandas>=2",)),
    )
    assert (
        len(
            {
                unpinned.compute_fingerprint(),
                pinned.compute_fingerprint(),
                InstallPackage("w", b"", b"").compute_fingerprint(),
            }
        )
        == 3
    )


# -- in containers --------------------------------------------------------------------------------


def test_containers_get_the_code_and_each_its_own_data(folder: Path) -> None:
    put(
        folder,
        {
            "task.py": "from pkg import Mine",
            "pkg/__init__.py": "",
            "tree.yaml": "task: task:Mine\ndata: {root: 'data/{name}', partition: {kind: own}}\n"
            "edges: [{name: e, devices: [d, f]}]\n",
        },
    )
    put(folder, {"pyproject.toml": '[project]\nname = "x"\ndependencies = ["pandas"]\n'})
    text = render_compose_file(Path("tree.yaml"), [])
    services = yaml.safe_load(text)["services"]
    assert "--install=pandas" in services.pop("setup")["command"]
    for service in services.values():
        assert {"./task.py:/code/task.py:ro", "./pkg/__init__.py:/code/pkg/__init__.py:ro"} < set(
            service["volumes"]
        )
        assert service["working_dir"] == "/code"
    for name, service in services.items():
        mounts = [text for text in service["volumes"] if ":/data:" in text]
        assert mounts == ([f"./data/{name}:/data:ro"] if name in ("d", "f") else [])


def test_a_flower_app_travels_whole_and_is_found_there(folder: Path) -> None:
    """In containers and on machines; its data are its own affair."""
    app = write_app(folder / "my app", EMPTY)
    put(app, {"data.csv": "1", "__pycache__/parts.pyc": ""})
    put(folder, {"tree.yaml": f"app: my app\n{EDGES.replace('=', ': ', 1)}\n"})
    with pytest.raises(ConfigError, match="its name may only have letters"):
        list_project_files(load_config(Path("tree.yaml"))).read_files()
    app.rename(folder / "app")
    put(folder, {"tree.yaml": f"app: app\n{EDGES.replace('=', ': ', 1)}\n"})
    config = load_config(Path("tree.yaml"))
    code = list_project_files(config)
    assert {*code.read_files()} == {"app/pyproject.toml", "app/parts.py", "app/data.csv"}
    assert code.requirements == ("flwr",)
    host = InventoryHost(name="pi", nodes=("e", "d", "f"), user="hierfl")
    (text,) = [
        e.content
        for e in DesiredHostState(config, host, code.read_files()).entries
        if e.path.endswith("topology.yaml")
    ]
    there = read_config((text or b"").decode()).app
    assert there is not None and str(there.path) == f"{host.paths.config}/code/app"
    services = yaml.safe_load(render_compose_file(Path("tree.yaml"), []))["services"]
    services.pop("setup", None)
    for service in services.values():
        assert "app.path=/code/app" in service["command"]
        assert "./app/data.csv:/code/app/data.csv:ro" in service["volumes"]
        assert not any(":/data" in volume for volume in service["volumes"])
