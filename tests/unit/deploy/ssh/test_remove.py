"""`hierfl deploy remove` on machines without a record; see test_ownership.py too."""

from __future__ import annotations

import io

import pytest

from tests.unit.deploy.ssh.shelf import TREE, hash_files, write_file, write_unpacked_file

REMOVE = ("deploy", "remove", "tree.yaml")
INSTALLED = (
    "venv/installed",
    "venv/lib/torch.so",
    "venv/pyvenv.cfg",
    "config/certs/cloud.key",
    "config/code/study/nets.py",
)
RESULTS = (
    "state/runs/site/1/model.safetensors",
    "state/runs/site-0123abcd.earlier-1/model.safetensors",
    "state/runs/site-0123abcd.earlier-1/config.yaml",
    "state/nodes/hall.model/model.safetensors",
    "state/nodes/hall.kept-1a2b3c4d/model.safetensors",
    "state/work/cloud/final.pt",
)
OTHERS = (
    "state/data/log.csv",
    "state/nodes/pi-1.privacy.json",
    "state/runs/site-north/1/model.safetensors",
    "state/work/hall/data/log.csv",
    "state/work/thesis/chapter-1.tex",
    "state/nodes/notes.txt",
    "state/nodes/hall.notes.txt",
    "state/runs/site-89abcdef/config.yaml",
)


@pytest.fixture
def hub(shelf):
    hub = shelf.folder / "hub"
    for name in INSTALLED:
        write_unpacked_file(hub / name, b"")
    for name in (*RESULTS, *OTHERS):
        write_file(hub / name, name)
    write_file(hub / RESULTS[2], f"{TREE}folder: {hub}/config\n")
    write_file(hub / OTHERS[-1], f"{TREE}folder: /home/pi\n")  # of a cloud that ran by hand
    (hub / "state/work/cloud/data").symlink_to(hub / "state/data")
    return hub


def list_files(host) -> set[str]:
    return {name for name in hash_files(host) if not name.startswith(("system", "units/."))}


def test_results_and_data_stay(shelf, hub, hierfl) -> None:
    done = hierfl(*REMOVE)
    assert done.code == 0 and list_files(hub) == {*RESULTS, *OTHERS}
    assert not any(path.exists() for path in (hub / "venv", hub / "config", shelf.cloud_unit))
    assert f"the runs stay in {hub}/state/runs" in done.out
    assert {"stop hierfl-cloud.service", "disable --quiet hierfl-edge@hall.service"} <= {
        *shelf.read_systemctl_calls("hub")
    }
    assert hierfl(*REMOVE).out.count("nothing to remove") == 3


@pytest.mark.parametrize("answer", ["", "n\n", "\n"])
def test_a_purge_must_be_confirmed(hub, hierfl, monkeypatch, answer) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    before = list_files(hub)
    done = hierfl(*REMOVE, "--purge")
    assert done.code == 2 and "--yes" in done.err and list_files(hub) == before


def test_a_purge_leaves_data_ledgers_and_other_federations(hub, hierfl, monkeypatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    done = hierfl(*REMOVE, "--purge")
    assert done.code == 0 and list_files(hub) == {*OTHERS}
    kept = next(line for line in done.out.splitlines() if "not surely made by hierfl" in line)
    assert "runs/site-89abcdef" in kept and "nodes/notes.txt" in kept


@pytest.mark.parametrize("folder", ["venv/share/d", "config/code/d", "state/nodes/d", "state"])
def test_data_stay_wherever_they_are(shelf, hub, hierfl, folder) -> None:
    shelf.hosts[0]["data"] = str(hub / folder)
    shelf.write_hosts()
    log = write_file(hub / folder / "rows.csv", "1,2")
    assert hierfl(*REMOVE, "--purge", "--yes").code == 0
    assert log.exists() and not {*list_files(hub)} & {*RESULTS, "config/certs/cloud.key"}


def test_data_that_came_with_the_code_stay(hub, hierfl) -> None:
    write_unpacked_file(rows := hub / "config/code/study/data/hub/rows.csv", b"1,2")
    rows.chmod(0o400)
    assert f"{hub}/config stays" in hierfl(*REMOVE).out
    assert [*hash_files(hub / "config")] == ["code/study/data/hub/rows.csv"]


@pytest.mark.parametrize("name", ["", "not-made-by-hierfl", ".ssh/authorized_keys"])
def test_an_environment_that_hierfl_has_not_made_stays(hub, hierfl, name) -> None:
    if name:
        write_file(hub / "venv" / name, "")
    else:
        (hub / "venv/installed").unlink()
    assert hierfl(*REMOVE).code == 0 and (hub / "venv/lib/torch.so").exists()


def test_an_unreachable_machine_and_another_federation_are_named(shelf, hub, hierfl) -> None:
    shelf.switch_off("pi-1")
    other = write_file(shelf.folder / "pi-2/config/topology.yaml", "name: garden\n")
    done = hierfl(*REMOVE)
    assert done.code == 1 and "2 of 3 hosts failed: pi-1, pi-2" in done.err
    assert other.exists() and "stop" not in str(shelf.read_systemctl_calls("pi-2"))
    assert list_files(hub) == {*RESULTS, *OTHERS}
