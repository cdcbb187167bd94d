"""A mistyped model, task or data set is refused before any machine is contacted."""

import sys
from pathlib import Path

import pytest

from tests.support.samples.marked_projects import write_files

FILES = {
    "tree.yaml": """
model: mlp
data: {dataset: digits}
security: {insecure: true}
cloud: {address: "127.0.0.1:4700"}
edges: [{name: hall, address: "127.0.0.1:4701", devices: [pi-1]}]
""",
    "hosts.yaml": "hosts: [{name: hub, python: /opt/python, nodes: [cloud, hall, pi-1]}]",
    "named_net.py": "def build(): ...",
    "named_camera.py": "open('imported', 'w')\ndef build(): ...",
    "named_driver.py": "from package_of_the_pis import *",
    "named_tasks.py": """
import hierfl
class Plain(hierfl.Classification): ...
class Loading(hierfl.Classification):
    def load(self, node): ...
""",
    "bin/ssh": "#!/bin/sh\n: > contacted",
}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hierfl.loader._SEARCH_FOLDERS", [])
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    write_files(tmp_path, FILES)
    Path("bin/ssh").chmod(0o755)
    yield
    for name in ("named_net", "named_tasks"):
        sys.modules.pop(name, None)


def format_options(sets: str) -> list[str]:
    return [word for option in sets.split(";") for word in ("--set", option)]


@pytest.mark.parametrize(
    "command",
    ["deploy", "deploy --apply", "deploy train --apply", "compose", "run --hosts hosts.yaml"],
)
def test_each_command_refuses(hierfl, command) -> None:
    done = hierfl(*command.split(), "tree.yaml", "--set", "model=mpl")
    assert done.code == 2 and "no model 'mpl'" in done.err
    assert not Path("contacted").exists()


@pytest.mark.parametrize(
    ("sets", "problem"),
    [
        ("task=clasification", "did you mean classification?"),
        ("data.dataset=digts", "did you mean digits?"),
        ("data.dataset={format: cvs}", "no format 'cvs'"),
        ("model={mlp: {hiden: [4]}}", "did you mean hidden?"),
        ("model=named_net:biuld", "Did you mean 'build'?"),
        ("task=named_tasks:Plian", "Did you mean 'Plain'?"),
        ("task=named_tasks:Plain;data.dataset=digts", "did you mean digits?"),
    ],
)
def test_each_kind_of_name_is_checked(hierfl, sets, problem) -> None:
    done = hierfl("deploy", "tree.yaml", *format_options(sets))
    assert done.code == 2 and problem in done.err


@pytest.mark.parametrize(
    "sets",
    [
        "model=named_camera:build",
        "model=named_driver:build",
        "task=named_tasks:Loading;data.dataset=whatever",
    ],
)
def test_code_that_may_work_on_the_machines_is_accepted(hierfl, sets) -> None:
    assert hierfl("deploy", "tree.yaml", *format_options(sets)).code == 0
    assert not Path("imported").exists()
