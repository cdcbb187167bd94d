"""Which data reach the hosts of trials."""

from __future__ import annotations

from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.deploy.ssh.trials import data_copies
from hierfl.deploy.ssh.trials.data_sources import select_data_sources
from hierfl.errors import ConfigError
from hierfl.learning.runtime import dataset_sources
from tests.unit.deploy.ssh.test_trial_runner import HOSTS, SWEEP, lab, needs_root  # noqa: F401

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
    return sorted(select_data_sources(config, ["a-0"], [Path("hosts.yaml")], print).list_files())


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
    hosts = Path("hosts.yaml")
    hosts.write_text(hosts.read_text().replace("  nodes:", "  copy_data: true\n  nodes:"))
    assert "copying data: 4 files" in run_with(hierfl, OWN, "one")
    Path(f"data/a-0/old/{odd}").unlink()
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
    for folder in ("sets/mnist", *["lab/state/data/MNIST/raw"] * is_there):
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
        ([OWN, "data.root=none/{name}"], "the data of a-0, does not exist"),
        (["data={root: ., dataset: {csv: {}}}"], r"also has hosts\.yaml"),
        (["data={dataset: {csv: {}}}"], r"needs data\.root"),
        (["app={path: app, node_config: {all: data, own: 'data/{name}'}}"], "the data of a-1"),
    ],
)
def test_a_folder_with_more_than_the_nodes_data_is_refused(sets, error) -> None:
    write_files("data/a-0/0.csv", "data/a-1/1.csv")
    with pytest.raises(ConfigError, match=error):
        list_selected(*sets)
