"""Who can read which data, key and secret, in all that hierfl sends, mounts or exports.

Each test compares for equality, so it also fails if a needed file does not arrive.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest
import yaml
from flwr.app import Context, RecordDict
from flwr.cli.build import build_fab_from_disk

from hierfl import __version__
from hierfl.config import load_config
from hierfl.deploy.containers.own_settings import distribute_settings
from hierfl.deploy.flower import edge_tier
from hierfl.deploy.flower.invitation import FlowerNode
from hierfl.deploy.flower.tier_settings import EdgeTierSettings
from hierfl.deploy.ssh.fleet import HostFleet
from hierfl.edge.joining import make_free_names
from hierfl.shipping.exported_files import list_node_patterns
from hierfl.shipping.project_files import list_project_files
from tests.support.samples.marked_projects import (
    LAYOUTS,
    MODULE_LAYOUTS,
    NODES_BY_HOST,
    MarkedProject,
    read_below,
    write_files,
)

RECORDING_SSH = f"""#!/bin/sh
for word; do host=$last; last=$word; done
mkdir -p "$RECORDS/$host"
record=$(mktemp "$RECORDS/$host/XXXXXX")
printf '\\0'
cat > "$record.input"
# The first and the third line are scripts.
{{ echo "$*"; cat "$record.input"; sed -n '1p;3p' "$record.input" | base64 -d; }} > "$record"
if grep -qa 'sleep 0\\.' "$record"; then
  printf 'exit %s exit-code 1\\n' cloud east a b
elif grep -qa 'systemctl --version' "$record"; then
  echo "connection 192.0.2.9 1 192.0.2.${{host#m}} 22"
  printf '%s\\n' "systemd 252" "python {__version__}"
fi
"""
"""Stands in for ssh without a connection: it records its input, and reports that all nodes fail."""

PLACES = ("inside", "elsewhere")
each_project = pytest.mark.parametrize(("layout", "place"), [*product(LAYOUTS, PLACES)])


@pytest.fixture
def project(layout, place, hierfl, tmp_path, monkeypatch) -> Iterator[MarkedProject]:
    project = MarkedProject(tmp_path / "inside", layout)
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / place)
    monkeypatch.syspath_prepend(tmp_path / "inside/src")  # as `pip install -e` does
    monkeypatch.setattr("hierfl.loader._SEARCH_FOLDERS", [])
    assert hierfl("certs", project.topology, "--out", project.certs).code == 0
    yield project
    for module in ("marked", "parts"):
        sys.modules.pop(module, None)


@pytest.mark.some(4)
@each_project
def test_deploy(project, layout, capsys) -> None:
    # Unlike a built-in reader, a loader may look for a node's data beside itself.
    # Any function of the user's will do, since no data are loaded.
    config = load_config(project.topology, [] if project.is_app else ["data.dataset=marked:build"])
    fleet = HostFleet(config, project.hosts, topology=project.topology)
    kinds = ["key", "settings"]
    if layout not in ("flat", "app"):
        kinds.append("data")
    for state in fleet.desired_states:
        found = project.find_markers(entry.content or b"" for entry in state.entries)
        assert found == project.list_allowed(state.host.nodes, *kinds)
    fleet.print_desired_state(None, None, False)
    assert "words.txt, " in "".join(capsys.readouterr())


@pytest.mark.medium
@each_project
def test_a_run_on_hosts(project, hierfl, tmp_path, monkeypatch) -> None:
    if project.is_app and not Path("data").exists():  # its paths start at the current folder
        shutil.copytree(project.topology.with_name("data"), "data")
    write_files(tmp_path, {"bin/ssh": RECORDING_SSH})
    (tmp_path / "bin/ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    monkeypatch.setenv("RECORDS", str(tmp_path))
    done = hierfl("run", project.topology, "--hosts", project.hosts, "--out", "out")
    for host, nodes in NODES_BY_HOST.items():
        found = project.find_markers(read_below(tmp_path / host))
        keys = {f"key of {node}" for node in nodes}  # a trial may have keys of its own instead
        assert found - keys == project.list_allowed(nodes, "settings", "data"), done.err
    assert (done.out + done.err).count("words.txt, ") == 1


@pytest.mark.some(2)
@each_project
def test_compose(project, hierfl) -> None:
    done = hierfl("compose", project.topology)
    assert done.code == 0 and "words.txt, " in done.err
    services = yaml.safe_load(done.out)["services"]
    for node in ("east", "a", "b"):
        Path("volumes", node).mkdir(parents=True)
    distribute_settings(load_config(project.topology), Path("volumes"))  # as `setup` does
    for node in ("cloud", "east", "a", "b"):
        contents = [yaml.dump(services[node], width=sys.maxsize).encode()]
        for mount in services[node]["volumes"]:
            source = mount.partition(":")[0] if isinstance(mount, str) else mount["source"]
            if source.endswith("-settings"):
                source = f"./volumes/{source.removesuffix('-settings')}"
            contents += read_below(Path(source)) if source.startswith((".", "/")) else []
        allowed = project.list_allowed([node], "key", "settings", "data")
        if project.is_app and not Path("data").exists():  # its paths start at the current folder
            allowed.discard(f"data of {node}")
        if node == "cloud":  # it has the whole topology
            allowed |= project.list_allowed("ab", "settings")
        assert project.find_markers(contents) == allowed


@pytest.mark.medium
@pytest.mark.parametrize(("layout", "place"), [*product(MODULE_LAYOUTS, PLACES)])
def test_export(project, layout, hierfl) -> None:
    settings = ("--set", "runtime=memory", "--set", "data.standardize=device")
    done = hierfl("run", project.topology, *settings, "--out", "run")
    assert done.code == 0, done.err
    assert "words.txt, " in hierfl("export", "run", "--out", "common").out
    own = Path("run/checkpoints/a.model")
    assert project.find_markers(read_below(own)) == project.needed
    if layout in ("package", "src"):  # 0.7.0 put the whole package there
        shutil.copytree(project.hosts.parent, own / "marked", dirs_exist_ok=True)
    for arguments in (("run", "--name", "a", "--out", "own"), ("common", "--out", "again")):
        sys.modules.pop("marked", None)
        assert (done := hierfl("export", *arguments)).code == 0, done.err
    for folder in ("common", "own", "again"):
        assert project.find_markers(read_below(Path(folder))) == project.needed, folder


@pytest.mark.medium
@pytest.mark.parametrize("is_of_0_8_0", [False, True])
@pytest.mark.parametrize(("layout", "place"), [("misleading", "inside"), ("named", "inside")])
@pytest.mark.filterwarnings("ignore:security.certs.*which is in the current folder, is now")
def test_an_export_of_a_run_from_elsewhere(project, is_of_0_8_0, hierfl, tmp_path) -> None:
    config = load_config(project.topology)
    patterns = (
        config.include_files if is_of_0_8_0 else list_node_patterns(config, [project.topology])
    )
    away = tmp_path / "away"
    files = list_project_files(config, [project.topology]).read_files(["a", "b"])
    write_files(away / "code", {path: content.decode() for path, content in files.items()})
    shutil.copytree("marked/data", away / "data")
    sets = [f"folder={away}/code", f"data.root={away}/data/{{name}}", "data.standardize=device"]
    sets += ["runtime=memory", f"include_files={json.dumps(patterns)}"]
    done = hierfl(
        "run", project.topology, *(f"--set={override}" for override in sets), "--out", "run"
    )
    assert done.code == 0, done.err
    shutil.rmtree(away)
    for out, options in (("common", []), ("own", ["--name", "a"])):
        sys.modules.pop("marked", None)
        assert (done := hierfl("export", "run", *options, "--out", out)).code == 0, done.err
        found = project.find_markers(read_below(Path(out)))
        # Without patterns, a device has tried its model, and has listed the files that it needs.
        if is_of_0_8_0 and (patterns or out == "common"):
            # Nothing is left to tell that b's rows, which the user named, are data.
            assert {"code"} <= found <= project.needed | ({"data of b"} if patterns else set())
            assert "only code and named files" in done.out
        else:
            assert found == project.needed
            assert project.find_markers(read_below(Path("run/checkpoints/a.model"))) == found


@pytest.mark.parametrize(("layout", "place"), [("named", "elsewhere")])
def test_validate_lists_each_file_with_its_reason(project, hierfl) -> None:
    done = hierfl("validate", project.topology, "--files")
    groups = {}
    for title, *lines in map(str.splitlines, done.out.split("\n\n")[1:-1]):
        groups[title] = {re.split("[,:]", line)[0].strip(): line for line in lines}
    for title, expected in {
        "To all nodes, and into an export:": project.needed,
        "To a:": {"data of a"},
        "To b:": {"data of b"},
    }.items():
        files = (project.topology.parent / path for path in groups.pop(title))
        assert project.find_markers(map(Path.read_bytes, files)) == expected
    staying = groups.pop("Staying behind:")
    assert not groups and "no node has this name" in staying["marked/data/gone/rows.csv"]
    assert "hidden" in staying["marked/.env"] and "virtual" in staying["marked/env/"]
    for name in ("tree.yaml", "marked/data/b/rows.csv", "marked/deploy/certs/ca.key"):
        assert f"warning: include_files names {name}, which" in done.err


@pytest.mark.medium
@pytest.mark.parametrize(("layout", "place"), [("package", "inside")])
def test_only_the_private_topology_of_a_run_has_passwords(project, hierfl) -> None:
    rule = "from flwr.serverapp.strategy import FedAvg\ndef make(**options): return FedAvg()"
    Path("parts.py").write_text(rule)
    options = "{password: hush1, token: hush2, store: {dsn: 'db=x pwd=hush3'}}"
    sets = ["--set", "runtime=memory", "--set", f"cloud.strategy={{'parts:make': {options}}}"]
    for command in (["validate"], ["sweep", "--grid", "seed=1,2", "--out", "runs"]):
        done = hierfl(command[0], project.topology, *command[1:], *sets)
        assert done.code == 0 and "hush" not in done.out + done.err, done.err
    assert Path("runs/seed=1/report.html").exists()
    for file in filter(Path.is_file, Path("runs").rglob("*")):
        if b"hush" in file.read_bytes() and "checkpoints" not in file.parts:
            assert file.name == "config.yaml" and file.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(("layout", "place"), [("app", "elsewhere")])
@pytest.mark.filterwarnings(
    r"ignore:GitWildMatchPattern \(.gitwildmatch.\) is deprecated"
)  # Flower
def test_an_edge_tier(project, monkeypatch) -> None:
    app = project.topology.parent
    shutil.rmtree(app / "data")  # Flower's bundle, which an edge passes on, has no topology's data
    patterns = 'fab-include = ["*.py", "other.yaml"]\nfab-exclude = ["words.txt"]\n'
    text = (app / "pyproject.toml").read_text() + '\n[tool.hierfl]\nclientapp = "parts:client"\n'
    write_files(app, {"pyproject.toml": text.replace("flwr.app]\n", f"flwr.app]\n{patterns}")})
    found = set()

    def submit(folder: Path, *_, **__) -> None:
        build_fab_from_disk(folder)  # raises for a pattern without a file
        found.update(project.find_markers(read_below(folder)))

    monkeypatch.setattr(edge_tier, "start_flower_run", submit)
    context = Context(1, 1, {"superlink": "own", "devices": 2}, RecordDict(), {})
    node = FlowerNode.from_context(context, "east")
    edge_tier._start_edge_run(node, context, app, EdgeTierSettings.from_pyproject(app), "token")
    assert found == {"code"}


@pytest.mark.some(2)
@each_project
def test_join(project) -> None:
    pool = make_free_names(load_config(project.topology, ["edges.east.least=1"]), "east", Path())
    found = project.find_markers([pool.select_config("b").encode()])
    assert found == project.list_allowed(["b"], "settings") - project.needed
