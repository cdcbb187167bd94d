"""The rules of the one list of a project's files; test_markers.py tests the commands."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from hierfl.config import Config, load_config
from hierfl.config.data_files import list_data_files
from hierfl.config.project_files import list_project_files
from hierfl.errors import ConfigError
from tests.marked_projects import write_files

TREE = "edges=[{name: east, devices: [a, b]}, {name: west, devices: [c]}]"


@pytest.fixture(autouse=True)
def _package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hierfl.loader._SEARCH_FOLDERS", [])
    write_files(tmp_path, {"lab/__init__.py": "", "lab/words.txt": "seven"})


def configure(*settings: str) -> Config:
    return load_config(None, [TREE, "model=lab:build", *settings])


def touch(names: str) -> None:
    write_files(Path(), dict.fromkeys(names.split(), ""))


def test_private_files_are_known_by_content_and_no_pattern_sends_them() -> None:
    private = {
        "account.json": json.dumps({"k": "-----BEGIN PRIVATE KEY-----\nAA"}),
        "tree.old": "edges: [{name: e, devices: 2}]",
        "broken.yaml": "edges: [{name: e, devices: 2]",
        "site.yml": "hosts: [{name: pi, nodes: [a]}]",
        "out/config.yaml": "format: 4\nrelease: 0.7.0",
        "board/settings.json": "",
        "board/hierfl_micro.py": "",
    }
    similar = {"graph.yaml": "edges: [[1, 2]]\ndevices: 2", "conf/config.yaml": "hosts: [db]"}
    write_files(Path("lab"), private | similar)
    found = list_project_files(configure("include_files=['*']")).other_paths
    assert {*found} == {f"lab/{name}" for name in (*similar, "words.txt")}


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        ("[]", ""),
        ("[lab/]", "lab/words.txt"),
        ("['*.txt', '!words.txt']", "beside.txt"),
        ("[./lab/words.txt, .settings/]", "lab/.settings/x lab/words.txt"),
    ],
)
def test_the_key_chooses_the_other_files(patterns: str, expected: str) -> None:
    touch("beside.txt lab/.env lab/.settings/x")
    code = list_project_files(configure(f"include_files={patterns}"))
    assert {*code.paths} == {"lab/__init__.py", *expected.split()}


def test_a_wrong_pattern_names_the_key() -> None:
    with pytest.raises(ConfigError, match="include_files"):
        list_project_files(configure("include_files=['!']"))


def test_an_app_s_own_patterns_count() -> None:
    touch("lab/a.json lab/b.json lab/c.md")
    table = '[tool.flwr.app]\nfab-include = ["*.py", "*.json"]\nfab-exclude = ["b.json"]'
    Path("lab/pyproject.toml").write_text(table)
    code = list_project_files(load_config(None, [TREE, "app=lab", "include_files=[words.txt]"]))
    assert code.other_paths == ["lab/a.json", "lab/words.txt"]


def test_the_notice_has_sizes_and_singles_out_what_git_ignores() -> None:
    write_files(Path(), {".gitignore": "*.txt\n!words.txt", "lab/notes.txt": "abc"})
    lines = list_project_files(configure()).describe_other_files()
    assert lines[1::2] == ["  lab/words.txt, 5 B", "  lab/notes.txt, 3 B"]
    assert ".gitignore" in lines[2]
    assert "left out" in list_project_files(configure("include_files=[]")).describe_other_files()[0]


@pytest.mark.parametrize(
    ("root", "reader", "own", "foreign"),
    [
        ("lab/d/{edge}", "csv: {}", "lab/d/east/x.csv", "lab/d/west/x.csv"),
        ("lab/{edge}", "csv: {}", "lab/east/x.csv", "lab/west/x.csv"),
        ("/var/lib/lab/d/{name}", "csv: {}", "lab/d/a/x.csv", "lab/d/b/x.csv"),
        ("lab/d", "csv: {}", "", "lab/d/x.csv"),
        ("lab", "csv: {}", "", "lab/x.csv lab/Y.CSV lab/x.csv.1"),
        ("lab", "images: {}", "", "lab/cats/1.png"),
    ],
)
def test_data_in_a_package_are_for_their_nodes(root, reader, own, foreign) -> None:
    touch(f"{own} {foreign}")
    data = f"data={{root: '{root}', dataset: {{{reader}}}, partition: {{kind: own}}}}"
    code = list_project_files(configure(data))
    assert code.other_paths == ["lab/words.txt"]
    assert code.list_paths(["a"]) == [*code.paths, *own.split()]


def test_a_listing_of_data_is_whole_but_has_no_keys_or_neighbours() -> None:
    touch("d/a/x/.zarray d/a/.env d/a/b.key d/b/rows")
    Path("d/a/empty").mkdir()
    Path("d/a/link").symlink_to("../b")
    Path("d/a/loop").symlink_to(".")
    listing = list_data_files(configure("data.root=d/{name}"), Path("d/a"), ["a"])
    assert listing.files == (Path("d/a/x/.zarray"),) and Path("d/a/empty") in listing.folders
    assert [path.name for path in listing.withheld] == [".env", "b.key", "link"]


def test_a_vocabulary_beside_a_shared_data_set_is_exported() -> None:
    touch("lab/d/rows.csv lab/d/tokens.txt")
    code = list_project_files(configure("data={root: lab/d, dataset: {csv: {}}}"))
    assert "lab/d/tokens.txt" in code.paths and [*code.node_data] == ["lab/d/rows.csv"]


def test_an_app_s_node_finds_its_own_and_the_common_data_in_its_copy() -> None:
    touch("lab/d/a.csv lab/d/b.csv lab/d/test.csv lab/d/all.txt")
    values = "{rows: 'lab/d/{name}.csv', words: lab/d/all.txt, cloud: {test: lab/d}}"
    code = list_project_files(
        load_config(None, [TREE, f"app={{path: lab, node_config: {values}}}"])
    )
    assert code.list_paths(["a"]) == [*code.paths, "lab/d/a.csv", "lab/d/all.txt"]
    assert code.other_paths == ["lab/words.txt"]


def test_empty_folders_go_to_their_owners() -> None:
    touch("lab/d/a/cats/.gitkeep lab/d/b/dogs/.gitkeep lab/classes/owls/.gitkeep")
    code = list_project_files(configure("data.root=lab/d/{name}"))
    assert code.list_empty_folders(["a"]) == ["lab/classes/owls", "lab/d/a/cats"]
