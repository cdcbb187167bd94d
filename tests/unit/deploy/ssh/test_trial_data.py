"""Which data reach the hosts of trials."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.deploy.ssh.trials import data_copies
from hierfl.deploy.ssh.trials.data_sources import list_copied_paths, select_data_sources
from hierfl.errors import ConfigError
from hierfl.learning.runtime import dataset_sources
from hierfl.shipping.file_rules import FileRules
from tests.unit.deploy.ssh.trial_host import HOSTS, SWEEP, needs_root

pytestmark = pytest.mark.usefixtures("lab")

OWN = "data={root: 'data/{name}', dataset: {csv: {}}, partition: {kind: own}, validation: 0.1}"


def write_files(*names: str) -> None:
    for file in map(Path, names):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(file.name)


def run_with(hierfl, data: str, out: str) -> str:
    done = hierfl("run", "tree.yaml", "--set", data, "--out", out, *HOSTS)
    assert done.code == 0, done.err
    return done.out


def read_on_host(node: str) -> dict[str, str]:
    root = load_config(Path("lab/topology-of-host.yaml")).data_root(node)
    return {file.name: file.read_text() for file in root.rglob("*") if file.is_file()}


def list_selected(*sets: str) -> list[str]:
    config = load_config(None, ["edges=[{name: a, devices: 2}]", *sets])
    sources = select_data_sources(config, ["a-0"], print)
    return [
        path.relative_to(sources.base).as_posix()
        for top in sources.paths
        for path in list_copied_paths(FileRules.from_config(config), top, ["a-0"], print)
        if path.is_file()
    ]


def ask_for_copies() -> None:
    hosts = Path("hosts.yaml")
    hosts.write_text(hosts.read_text().replace("  nodes:", "  copy_data: true\n  nodes:"))


@needs_root
def test_without_the_key_no_data_move(hierfl) -> None:
    write_files("data/a-0/rows.csv", "data/a-1/rows.csv")
    run_with(hierfl, OWN, "one")
    assert not [*Path("lab").rglob("rows.csv")]


@needs_root
def test_only_what_differs_is_copied_and_the_hosts_own_files_stay(hierfl, monkeypatch) -> None:
    monkeypatch.setattr(data_copies, "ARCHIVE_BYTES", 1500)
    odd = "-März 'x' $y \\ *\n.csv"
    write_files(f"data/a-0/{odd}", f"data/a-0/old/{odd}", "data/a-0/new.csv", "data/a-1/b.csv")
    write_files("lab/state/data/a-0/own.csv")
    ask_for_copies()
    assert "copying data: 4 files" in run_with(hierfl, OWN, "one")
    shutil.rmtree("data/a-0/old")
    Path("data/a-0/new.csv").write_text("changed")
    assert run_with(hierfl, OWN, "two").startswith("hub: copying data: 1 file,")
    assert read_on_host("a-0") == {odd: odd, "new.csv": "changed"}
    assert not [*Path("lab").rglob("old")] and Path("lab/state/data/a-0/own.csv").exists()


@needs_root
@pytest.mark.parametrize("is_there", [False, True])
def test_a_built_in_data_set_is_copied_once_if_the_host_lacks_it(hierfl, monkeypatch, is_there):
    monkeypatch.setenv("HIERFL_DATA", "sets")
    monkeypatch.setattr(dataset_sources, "SYSTEM_DATASETS_FOLDER", Path("none").absolute())
    names = [f"{stem}.gz" for stem in dataset_sources.IDX_STEMS]
    folders = ["sets/mnist"]
    if is_there:
        folders.append("lab/state/data/MNIST/raw")
    for folder in folders:
        write_files(*(f"{folder}/{name}" for name in (*names, "private.txt")))
    done = hierfl(*SWEEP, *HOSTS, "--set", "data.dataset=mnist")
    assert done.code == 0 and done.out.count("copying data") == (not is_there)
    assert is_there or {*read_on_host("a-0")} == {*names}


@pytest.mark.parametrize(
    ("keys", "files"),
    [
        (OWN, ["a-0/0.csv"]),
        ("data={root: data, dataset: {csv: {}}}", ["data/a-0/0.csv", "data/a-1/1.csv"]),
        ("app={path: app, node_config: {rows: 'data/{name}', unit: cm}}", ["data/a-0/0.csv"]),
    ],
)
def test_a_host_gets_what_its_nodes_read(keys, files) -> None:
    write_files("data/a-0/0.csv", "data/a-1/1.csv")
    assert list_selected(keys) == files


@pytest.mark.parametrize(
    ("sets", "error"),
    [
        ([OWN, "data.root=data"], "would get the others' data"),
        ([OWN, "data.root=data/{edge}"], "a-0 shares .* with a-1"),
        ([OWN, "data.root=none/{name}"], "the data of a-0, does not exist"),
        (["data={root: ., dataset: {csv: {}}}"], r"also has .*hosts\.yaml"),
        (["data={dataset: {csv: {}}}"], r"needs data\.root"),
        (["app={path: app, node_config: {all: data, own: 'data/{name}'}}"], "data: data/a-1"),
    ],
)
def test_a_folder_with_more_than_the_nodes_data_is_refused(sets, error) -> None:
    write_files("data/a-0/0.csv", "data/a-1/1.csv")
    with pytest.raises(ConfigError, match=error):
        list_selected(*sets)


@pytest.mark.parametrize("target", ["../a-1", "../a-1/1.csv", "../../hosts.yaml"])
def test_a_link_to_more_than_the_nodes_data_is_refused(target) -> None:
    write_files("data/a-0/0.csv", "data/a-1/1.csv")
    Path("data/a-0/link").symlink_to(target)
    with pytest.raises(ConfigError, match=r"also has .*a-0/link"):
        list_selected(OWN)


def test_a_broken_link_and_an_apps_shared_folder_are_named(capsys) -> None:
    write_files("data/a/0.csv")
    Path("data/a/1.csv").symlink_to("unmounted")
    assert list_selected("app={path: app, node_config: {x: 'data/{edge}'}}") == ["data/a/0.csv"]
    shared, broken = capsys.readouterr().out.splitlines()
    assert "with a-1" in shared and "a/1.csv" in broken


@needs_root
@pytest.mark.medium
def test_a_copy_has_the_same_folders_even_if_they_are_empty(hierfl) -> None:
    def list_tree(top: Path) -> dict[Path, bool]:
        return {path.relative_to(top): path.is_dir() for path in top.rglob("*")}

    ask_for_copies()
    for out, file, empty in (("one", "cat", "dog/young"), ("two", "dog", "cat")):
        write_files(f"data/a-0/{file}")
        for folder in (f"a-0/{empty}", f"a-0/{out}", "a-1"):
            Path("data", folder).mkdir(parents=True)
        run_with(hierfl, OWN, out)
        (copy,) = Path("lab/state-trials/copied-data").iterdir()
        assert list_tree(copy) == list_tree(Path("data"))
        shutil.rmtree("data")


@needs_root
@pytest.mark.some(1)
@pytest.mark.parametrize("edit", ["echo more >>", "echo other rows >", ": >"])
def test_erased_data_are_copied_again_as_the_first_trial_had_them(hierfl, edit) -> None:
    write_files("data/a-0/0.csv", "data/a-1/1.csv")
    ask_for_copies()
    Path("lab/at-login").write_text(
        "if [ -e out/seed=1/summary.json ]; then rm -r lab/at-login lab/run/* lab/state-trials\n"
        f"touch data/a-0/later.csv; {edit} data/a-0/0.csv; fi"
    )
    done = hierfl(*SWEEP, *HOSTS, "--set", OWN)
    if edit.endswith(">>"):
        assert done.code == 0 and read_on_host("a-0") == {"0.csv": "0.csv"}
    else:
        assert done.code == 1 and "0.csv has changed during this command" in done.err
