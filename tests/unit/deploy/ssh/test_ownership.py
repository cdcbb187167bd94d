"""`hierfl deploy` touches only what it has made, and only for the federation that asks."""

from __future__ import annotations

import json
import os
import shutil
import stat
from pathlib import Path

import pytest
import yaml

from hierfl.cli.run_context import load_resolved_config
from hierfl.deploy.ssh.federation_identity import NO_AUTHORITY, FederationIdentity
from hierfl.deploy.ssh.machine_record import get_record_path
from hierfl.runs.code_record import record_code
from hierfl.version import __version__
from tests.unit.deploy.ssh.shelf import describe_model, write_file, write_program

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to users"),
    pytest.mark.medium,
]


def get_cloud_unit() -> Path:
    return Path(get_record_path()).with_name("hierfl-cloud.service")


class Student:
    """A project folder whose topology has no `name`, with all nodes on the one machine."""

    def __init__(self, folder: Path, host, hierfl, device: str) -> None:
        self.folder = folder
        self.paths = host.paths
        self._hierfl = hierfl
        self.tree = {"model": "mlp", "data": {"dataset": "digits"}, "security": {"certs": "certs"}}
        self.tree["cloud"] = {"address": "127.0.0.1:4700"}
        self.tree["edges"] = [
            {"name": f"{device}-edge", "address": "127.0.0.1:4701", "devices": [device]}
        ]
        self.host = host.model_dump(mode="json", exclude_unset=True)
        self.host |= {
            "nodes": ["cloud", f"{device}-edge", device],
            "python": str(folder.parent / "bin/python"),
        }
        self.device = device
        self.make_keys()

    def make_keys(self) -> None:
        shutil.rmtree(self.folder / "certs", ignore_errors=True)
        tree = write_file(self.folder / "tree.yaml", yaml.safe_dump(self.tree))
        assert self._hierfl("certs", tree, "--out", self.folder / "certs").code == 0

    def deploy(self, *words):
        write_file(self.folder / "hosts.yaml", yaml.safe_dump({"hosts": [self.host]}))
        tree = write_file(self.folder / "tree.yaml", yaml.safe_dump(self.tree))
        return self._hierfl("deploy", *words, tree)

    def train(self) -> list[Path]:
        """Install the federation, and write what its nodes would; return these files."""
        done = self.deploy("--apply")
        assert done.code == 0, done.err
        unit = get_cloud_unit().read_text()
        run = Path(unit.split("--out ")[1].split()[0])
        model = Path(self.paths.nodes, f"{self.device}.model")
        files = [run / "config.yaml", run / "latest.safetensors"]
        files += [model / "model.json", model / "model.safetensors"]
        for file in files:
            write_file(file, yaml.safe_dump(self.tree) if file.suffix == ".yaml" else {})
        for path in (run, model, *files):
            shutil.chown(path, self.host["user"])
        for folder in (run.parent, model.parent):
            if folder.stat().st_uid == 0:
                shutil.chown(folder, self.host["user"])
        return files


@pytest.fixture
def students(host, hierfl, tmp_path, monkeypatch) -> tuple[Student, Student]:
    monkeypatch.chdir(tmp_path)
    write_file(tmp_path / "bin/python", f"#!/bin/sh\necho python {__version__}\n").chmod(0o755)
    return tuple(Student(tmp_path / name, host, hierfl, name) for name in ("first", "second"))


def describe_paths(*folders: str) -> dict[Path, tuple]:
    """Return the owner, the mode and the content of everything at and below some folders."""
    paths = [path for folder in map(Path, folders) for path in (folder, *folder.rglob("*"))]
    return {
        path: (
            path.stat().st_uid,
            stat.S_IMODE(path.stat().st_mode),
            path.is_file() and path.read_bytes(),
        )
        for path in paths
        if path.exists()
    }


def test_a_purge_leaves_the_owners_folders_as_they_were(students) -> None:
    student = students[0]
    paths = student.paths
    for name in ("work/thesis/a.tex", "nodes/notes.txt", "nodes/first.txt", "runs/demo-0123abcd/x"):
        write_file(Path(paths.state, name), name)
    for name in ("notes.txt", "code/mine.py", "certs/other.key"):
        write_file(Path(paths.config, name), name)
    for folder in (paths.nodes, paths.runs):
        os.chown(folder, 1000, 1000)
        Path(folder).chmod(0o1777)
    os.chown(paths.state, 1000, 1000)
    Path(paths.config).chmod(0o775)
    before = describe_paths(paths.state, paths.config)
    student.train()
    assert describe_paths(paths.state, paths.config).items() > before.items()
    done = student.deploy("remove", "--purge", "--yes")
    assert done.code == 0 and "nodes/notes.txt" in done.out
    assert describe_paths(paths.state, paths.config) == before
    assert not Path(get_record_path()).exists()


def test_a_purge_leaves_nothing_on_a_new_machine(students, tmp_path) -> None:
    student = students[0]
    student.paths = student.paths.model_copy(update={"state": str(tmp_path / "disk/a/state")})
    student.host["paths"] = student.paths.model_dump()
    student.train()
    assert student.deploy("remove").code == 0
    assert student.deploy("fetch", "--out", "out").code == 0 and Path("out/1/config.yaml").exists()
    assert student.deploy("remove", "--purge", "--yes").code == 0
    assert not describe_paths(tmp_path / "disk", student.paths.config, get_record_path())


@pytest.mark.parametrize(
    ("file", "mode", "problem"),
    [
        ("state/.ssh/authorized_keys", 0o700, "the user nobody cannot enter"),
        ("state/nodes/notes.txt", 0o755, "the user nobody cannot write to"),
        ("state/nodes/first.model/mine", 0o777, "has not made"),
        ("config/topology.yaml", 0o755, "has not made"),
    ],
)
def test_what_is_in_the_way_is_refused_before_any_change(
    students, tmp_path, file, mode, problem
) -> None:
    student = students[0]
    write_file(tmp_path / file, "mine")
    for folder in Path(file).parents[:-1]:
        (tmp_path / folder).chmod(mode)
    watched = (student.paths.state, student.paths.config, get_record_path())
    before = describe_paths(*watched)
    done = student.deploy("--apply")
    assert done.code == 1 and problem in done.err and "`paths." in done.err
    assert student.deploy("remove", "--purge", "--yes").code == 0
    assert describe_paths(*watched) == before


def test_what_the_owner_makes_later_stays_the_owners(students) -> None:
    student = students[0]
    Path(student.paths.state).mkdir()
    student.train()
    cached = write_file(Path(student.paths.cache, "pip/wheel"), "")
    assert "nothing to change" in student.deploy("--apply").out and cached.owner() == "root"


def test_without_a_record_the_runs_of_other_nodes_are_not_taken(students) -> None:
    first, second = students
    files = first.train()
    # As in the config.yaml of a deployed run.
    write_file(
        files[0], yaml.safe_dump(first.tree | {"name": "demo", "folder": first.paths.config})
    )
    first.deploy("remove")
    second.train()
    Path(get_record_path()).unlink()
    assert str(files[0].parent) in second.deploy("fetch", "--out", "out").out
    assert second.deploy("remove", "--purge", "--yes").code == 0
    assert all(file.exists() for file in files) and not Path("out/2").exists()


def leave_without_a_record(student: Student) -> list[Path]:
    """Train and remove the federation, and leave no record; return the files of its results."""
    files = student.train()
    stored = {"name": "demo", "folder": student.paths.config} | student.tree
    write_file(files[0], yaml.safe_dump(stored))
    student.deploy("remove")
    Path(get_record_path()).unlink()
    return files


def test_without_record_units_and_name_nothing_is_purged(students) -> None:
    student = students[0]
    files = leave_without_a_record(student)
    done = student.deploy("remove", "--purge", "--yes")
    assert str(files[0].parent) in done.out and all(file.exists() for file in files)
    assert student.deploy("fetch", "--out", "out").code == 0 and Path("out/1").exists()


@pytest.mark.parametrize("installer", [0, 1], ids=["a twin", "a third federation"])
def test_a_new_record_does_not_make_such_results_the_callers(students, installer) -> None:
    student = students[0]
    files = leave_without_a_record(student)
    student.make_keys()
    assert students[installer].deploy("--apply").code == 0
    student.deploy("remove", "--purge", "--yes")
    students[installer].deploy("remove")
    assert "--adopt" in student.deploy("remove", "--purge", "--yes").out
    assert all(file.exists() for file in files)

    student.deploy("--apply")
    student.tree["edges"][0]["devices"].append("new-pi")
    assert f"adopting {files[0].parent}" in student.deploy("--apply", "--adopt").out
    student.deploy("remove", "--purge", "--yes")
    assert not any(file.exists() for file in files)


def test_a_named_federation_on_the_same_nodes_makes_no_unnamed_run_sure(students) -> None:
    first, second = students
    files = leave_without_a_record(first)
    second.tree, second.host = first.tree | {"name": "other"}, first.host
    second.make_keys()
    assert second.deploy("--apply").code == 0
    Path(get_record_path()).unlink()
    first.make_keys()
    assert first.deploy("remove", "--purge", "--yes").code == 1
    assert all(file.exists() for file in files)


@pytest.mark.parametrize("installs", [False, True])
def test_a_devices_name_is_no_licence_to_purge_its_model(students, installs) -> None:
    first, second = students
    config, _, *model = leave_without_a_record(first)
    shutil.rmtree(config.parent)  # only a hub has runs
    second.tree["name"] = "other"
    second.tree["edges"][0]["devices"] = ["first"]
    second.host["nodes"][2] = "first"
    second.make_keys()
    if installs:
        assert second.deploy("--apply").code == 0
    assert str(model[0].parent) in second.deploy("remove", "--purge", "--yes").out
    assert all(file.exists() for file in model)


def test_a_name_from_the_manual_is_no_licence_to_purge(students) -> None:
    first, second = students
    first.tree["name"] = "shelf"
    second.tree, second.host = first.tree, first.host
    second.make_keys()
    files = first.train()
    assert second.deploy("remove", "--purge", "--yes").code == 1
    assert all(file.exists() for file in files)
    assert "--adopt" in second.deploy("--apply").err
    assert "adopting the nodes and results of shelf" in second.deploy("--apply", "--adopt").out


@pytest.mark.parametrize("kind", ["another CA", "no certificates yet", "no TLS"])
def test_a_classmate_with_the_same_topology_can_do_nothing(students, kind) -> None:
    first, second = students
    first.tree["name"] = "shelf"
    second.tree, second.host = first.tree, first.host
    second.make_keys()
    actions = ["train", "fetch --out out", "logs", "remove", "remove --purge --yes"]
    if kind == "no TLS":
        first.tree["security"] = {"insecure": True}
    if kind == "no certificates yet":
        shutil.rmtree(second.folder / "certs")
    else:
        actions += ["--apply", "stop", "start"]
    first.train()
    watched = (first.paths.state, first.paths.config, get_record_path())
    before = describe_paths(*watched)
    for words in actions:
        done = second.deploy(*words.split())
        assert done.code == 1 and "--adopt" in done.err, words
    assert describe_paths(*watched) == before and not Path("out").exists()


def test_only_adoption_frees_a_machine_of_another_federation(students) -> None:
    first, second = students
    files = first.train()
    second.host["nodes"] = []
    assert "--adopt" in second.deploy("--apply").err and get_cloud_unit().exists()
    assert "removing the nodes" in second.deploy("--apply", "--adopt").out
    assert all(file.exists() for file in files) and not get_cloud_unit().exists()


@pytest.mark.parametrize("has_tls", [True, False])
def test_a_twin_that_differs_in_having_tls_purges_nothing(students, has_tls) -> None:
    first, second = students
    second.tree["edges"], second.host = first.tree["edges"], first.host
    second.make_keys()
    (second if has_tls else first).tree["security"] = {"insecure": True}
    files = first.train()
    assert "its CA and project folder" in second.deploy("remove", "--purge", "--yes").err
    assert all(file.exists() for file in files)


def test_the_same_name_without_certificates_purges_no_other_nodes(students) -> None:
    first, second = students
    first.tree["name"] = second.tree["name"] = "shelf"
    files = first.train()
    shutil.rmtree(second.folder / "certs")
    assert "another federation" in second.deploy("remove", "--purge", "--yes").err
    assert all(file.exists() for file in files)


def test_a_copy_of_the_topology_needs_only_the_cas_certificate(students) -> None:
    first, second = students
    second.tree, second.host = first.tree, first.host
    files = first.train()
    shutil.rmtree(second.folder / "certs")
    assert "ca.crt" in second.deploy("fetch", "--out", "out").err
    write_file(second.folder / "certs/ca.crt", (first.folder / "certs/ca.crt").read_text())
    assert second.deploy("fetch", "--out", "out").code == 0 and all(map(Path.exists, files))
    assert second.deploy("remove", "--purge", "--yes").code == 0
    assert not any(file.exists() for file in files)


def test_adoption_takes_the_runs_under_a_former_name_too(students, tmp_path) -> None:
    student = students[0]
    student.tree["name"] = "former"
    student.train()
    student.tree["name"] = "present"
    student.train()
    student.folder = student.folder.rename(tmp_path / "new-laptop")
    student.make_keys()
    assert student.deploy("--apply", "--adopt").code == 0
    assert student.deploy("fetch", "--set", "name=former", "--out", "out").code == 0
    assert "name: former" in Path("out/1/config.yaml").read_text()


def test_a_removed_federation_that_is_not_in_the_way_is_not_adopted(students) -> None:
    first, second = students
    files = first.train()
    first.deploy("remove")
    assert "adopting" not in second.deploy("--apply", "--adopt").out
    second.deploy("remove", "--purge", "--yes")
    assert all(file.exists() for file in files)


def test_a_removed_federation_is_adopted_on_all_hosts(shelf, hierfl, tmp_path) -> None:
    """Its model is in the way on a Pi, but its run on the hub is not."""
    write_program(python := tmp_path / "python", f"echo python {__version__}")
    shelf.hosts = [host | {"python": str(python)} for host in shelf.hosts]
    shelf.write_hosts()
    shelf.run_once_only()
    run = shelf.begin_run(".")
    model = shelf.store_model("pi-1", "pi-1.model", describe_model("old"))
    assert hierfl("deploy", "remove", "tree.yaml").code == 0
    for host in ("hub", "pi-1"):  # as if another laptop had installed it, with a CA
        file = shelf.folder / host / "units/.hierfl-record.json"
        record = json.loads(file.read_text())
        record["federations"][-1]["identity"] |= {"authority": "lost", "origin": "lost"}
        record["federations"][-1]["identity"]["nodes"] = "others"
        write_file(file, record)
    assert "--adopt" in hierfl("deploy", "tree.yaml", "--apply").err
    assert f"adopting {run}" in hierfl("deploy", "tree.yaml", "--apply", "--adopt").out
    assert hierfl("deploy", "remove", "tree.yaml", "--purge", "--yes").code == 0
    assert not run.exists() and not model.exists()


def test_train_names_a_file_that_was_deleted(students, monkeypatch) -> None:
    student = students[0]
    monkeypatch.syspath_prepend(student.folder)
    student.tree["model"] = "owned_package:build"
    write_file(student.folder / "owned_package/__init__.py", "build = print")
    settings = write_file(student.folder / "owned_package/widths.json", [8])
    student.train()
    settings.unlink()
    assert "owned_package/widths.json has changed" in student.deploy("train").err


def test_repeated_runs_move_to_a_new_state_folder(students, tmp_path) -> None:
    student = students[0]
    student.tree["repeat"] = {"every": "1h"}
    (student.train()[0].parent / "1").mkdir()
    student.host["paths"]["state"] = str(tmp_path / "disk/state")
    assert student.deploy("--apply").code == 0 and (tmp_path / "disk/state/runs/demo/1").is_dir()


@pytest.mark.parametrize(
    "words",
    [
        "--apply",
        "train",
        "train --fresh",
        "fetch --out out",
        "logs",
        "stop",
        "start",
        "remove --purge --yes",
    ],
)
def test_no_action_touches_another_federation(students, tmp_path, words) -> None:
    first, second = students
    first.train()
    watched = (first.paths.state, first.paths.config, get_record_path())
    before = describe_paths(*watched)
    (log := tmp_path / "bin/systemctl.log").write_text("")
    done = second.deploy(*words.split())
    assert done.code == 1 and "another federation" in done.err
    assert describe_paths(*watched) == before and not Path("out").exists()
    assert {line.split()[0] for line in log.read_text().splitlines()} <= {"show", "is-enabled"}


def test_each_keeps_what_it_has_left_while_the_other_has_the_machine(students) -> None:
    first, second = students
    first_files = first.train()
    assert first.deploy("remove").code == 0
    assert second.deploy("fetch", "--out", "out").code == 1
    assert "run " not in second.deploy("status").out
    assert second.deploy("remove", "--purge", "--yes").code == 0
    second_files = second.train()
    assert all(file.exists() for file in first_files)

    first.host["nodes"], nodes = [], first.host["nodes"]  # a line that was left in the hosts file
    assert "another federation" in first.deploy("--apply").err
    first.host["nodes"] = nodes
    assert first.deploy("fetch", "--out", "out").code == 0
    assert "first-edge" in Path("out/1/config.yaml").read_text() and not Path("out/2").exists()
    assert first.deploy("remove", "--purge", "--yes").code == 0
    assert not any(file.exists() for file in first_files)
    assert all(file.exists() for file in second_files)
    assert "nothing to change" in second.deploy("--apply").out


def test_nodes_do_not_replace_the_models_that_another_federation_has_left(students) -> None:
    first, second = students
    first.train()
    first.deploy("remove")
    second.tree["edges"][0]["devices"] = ["first"]
    second.host["nodes"][2] = "first"
    second.make_keys()
    done = second.deploy("--apply")
    assert done.code == 1 and "has left" in done.err and "first.model" in done.err
    assert "adopting the nodes and results" in second.deploy("--apply", "--adopt").out


def test_a_federation_stays_itself_through_one_change_after_another(
    students, hierfl, tmp_path
) -> None:
    student = students[0]
    files = student.train()
    renewal = ("certs", student.folder / "tree.yaml", "--out", student.folder / "certs", "--renew")
    assert hierfl(*renewal).code == 0
    assert student.deploy("--apply").code == 0
    student.tree["edges"][0]["devices"].append("new-pi")
    assert student.deploy("--apply").code == 0
    student.folder = student.folder.rename(tmp_path / "new-laptop")
    assert student.deploy("--apply").code == 0

    student.make_keys()
    assert "--adopt" in student.deploy("--apply").err
    assert student.deploy("--apply", "--adopt").code == 0
    assert student.deploy("remove", "--purge", "--yes").code == 0
    assert not any(file.exists() for file in files)


@pytest.mark.parametrize(
    ("name", "changes", "is_same"),
    [
        ("demo", {"nodes": "b", "origin": "b"}, True),
        ("demo", {"authority": "b", "origin": "b"}, False),
        ("demo", {"authority": "", "nodes": "b", "origin": "b"}, False),
        ("site", {"authority": "b", "origin": "b"}, False),
        ("site", {"authority": "", "origin": "b"}, False),
        ("site", {"authority": ""}, True),
        ("site", {"authority": "b"}, False),
        ("site", {"authority": NO_AUTHORITY, "origin": ""}, False),
        ("site", {"authority": "", "nodes": "b", "origin": "b"}, False),
        ("demo", {"authority": NO_AUTHORITY}, True),
        ("demo", {"authority": NO_AUTHORITY, "origin": "b"}, False),
        ("site", {"authority": "b", "nodes": "b"}, False),
        ("site", {"name": "other"}, True),
        ("site", {"name": "other", "origin": "b"}, False),
    ],
)
def test_which_changes_leave_a_federation_itself(name, changes, is_same) -> None:
    before = FederationIdentity(name=name, nodes="a", authority="a", origin="a")
    now = before.model_copy(update=changes)
    assert before.is_same(now) == now.is_same(before) == is_same


@pytest.mark.parametrize(
    ("content", "remedy"), [("{", "Delete that file"), ({"format": 99}, "Upgrade")]
)
def test_an_unreadable_record_stops_every_change(students, content, remedy) -> None:
    files = students[0].train()
    write_file(Path(get_record_path()), content)
    done = students[0].deploy("remove", "--purge", "--yes")
    assert done.code == 1 and remedy in done.err and all(file.exists() for file in files)


def get_run_in_use() -> Path:
    return Path(get_cloud_unit().read_text().split("--out ")[1].split()[0])


def store_run_under_another_hash(student: Student, record: str = "missing") -> Path:
    """Begin a run, and give its folder the name that another release would have given it.

    `record` is "missing" as up to 0.11.0, "without code" as in 0.12.0, or "whole".
    """
    config = student.train()[0]
    shutil.copyfile(student.paths.topology, config)
    run = config.parent
    renamed = run.rename(run.with_name("demo-0123abcd"))
    record_file = Path(get_record_path())
    for file in (get_cloud_unit(), record_file):
        file.write_text(file.read_text().replace(str(run), str(renamed)))
    if record == "missing":
        stored = yaml.safe_load((renamed / config.name).read_text())
        write_file(renamed / config.name, yaml.safe_dump(stored | {"folder": student.paths.config}))
        record_file.unlink()
    elif record == "without code":
        tree = json.loads(record_file.read_text())
        del tree["federations"][-1]["code_digests"]
        write_file(record_file, tree)
    return renamed


@pytest.mark.parametrize("record", ["missing", "without code", "whole"])
def test_a_run_is_found_whatever_its_folder_is_called(students, record) -> None:
    student = students[0]
    run = store_run_under_another_hash(student, record)
    assert "another run" not in student.deploy("--apply").out and get_run_in_use() == run
    assert "nothing to change" in student.deploy("--apply").out

    assert "after a change of seed" in student.deploy("--apply", "--set", "seed=5").out
    assert student.deploy("--apply").code == 0 and get_run_in_use() == run
    assert student.deploy("remove").code == 0
    write_file(run / "logs/failure.txt", "the disk is full")
    assert "the disk is full" in student.deploy("status").out
    assert student.deploy("--apply").code == 0 and get_run_in_use() == run

    run.rename(f"{run}.earlier-1")  # as `train --fresh` does, before the cloud begins anew
    assert "nothing to change" in student.deploy("--apply").out
    assert student.deploy("remove", "--purge", "--yes").code == 0
    assert not Path(student.paths.runs).exists()


def test_a_run_that_was_not_in_use_at_the_upgrade_is_found_too(students) -> None:
    student = students[0]
    run = store_run_under_another_hash(student, "without code")
    assert "another run begins" in student.deploy("--apply", "--set", "seed=5").out
    assert student.deploy("--apply").code == 0 and get_run_in_use() == run


@pytest.mark.parametrize("is_upgraded_first", [False, True])
@pytest.mark.parametrize("model", [None, "other"])
def test_a_run_belongs_to_its_first_model(students, model, is_upgraded_first) -> None:
    student = students[0]
    student.tree["start_from"] = "first.safetensors"
    for name in ("first", "other"):
        write_file(student.folder / f"{name}.safetensors", name)
    run = store_run_under_another_hash(student, "without code")
    if is_upgraded_first:
        assert student.deploy("--apply").code == 0 and get_run_in_use() == run
    student.tree["start_from"] = model and f"{model}.safetensors"
    assert "another run begins" in student.deploy("--apply").out
    student.tree["start_from"] = "first.safetensors"
    assert student.deploy("--apply").code == 0
    # Only the record tells from which model a run has started.
    assert (get_run_in_use() == run) == is_upgraded_first


def test_a_single_run_does_not_take_the_folder_of_repeated_runs(students) -> None:
    student = students[0]
    assert student.deploy("--apply", "--set", "repeat.every=1h").code == 0
    repeated = get_run_in_use()
    assert student.deploy("--apply").code == 0 and get_run_in_use() != repeated


def test_an_interpreter_with_another_release_is_refused_before_any_change(students) -> None:
    student = students[0]
    student.train()
    before = describe_paths(student.paths.config, get_record_path())
    write_program(Path(student.host["python"]), "echo python 0.12.0")
    done = student.deploy("--apply", "--set", "seed=5")
    assert done.code == 1 and f"Install hierfl {__version__} into that interpreter" in done.err
    assert describe_paths(student.paths.config, get_record_path()) == before


def test_files_of_a_later_format_are_not_replaced(students) -> None:
    student = students[0]
    student.train()
    file = Path(student.paths.topology)
    later = yaml.safe_dump(yaml.safe_load(file.read_text()) | {"format": 99, "release": "9.0.0"})
    file.write_text(later)
    done = student.deploy("--apply")
    assert done.code == 1 and "Install hierfl 9.0.0 on this computer" in done.err
    assert file.read_text() == later


@pytest.mark.parametrize("release", ["0.12.0", __version__])
def test_only_an_earlier_releases_run_outlasts_the_name_of_its_algorithm(students, release) -> None:
    student = students[0]
    student.tree["algorithm"] = {"name": "hier-signsgd"}
    run = store_run_under_another_hash(student, "whole")
    stored = yaml.safe_load((run / "config.yaml").read_text())
    write_file(run / "config.yaml", yaml.safe_dump(stored | {"release": release}))
    del student.tree["algorithm"]
    assert student.deploy("--apply").code == 0
    assert (get_run_in_use() == run) == (release == "0.12.0")
    assert "name" not in yaml.safe_load(Path(student.paths.topology).read_text())["algorithm"]


def test_changed_code_begins_another_run_and_an_upgrade_none(students, monkeypatch) -> None:
    student = students[0]
    monkeypatch.syspath_prepend(student.folder)
    student.tree["model"] = "owned_net:build"
    net = write_file(student.folder / "owned_net.py", "build = 8\n")
    first = student.train()[0].parent
    net.write_bytes(b"build = 8\r\n")  # as Git on Windows has it
    assert "another run" not in student.deploy("--apply").out
    net.write_text("build = 9\n")
    text = student.deploy("--apply").out
    assert "another run begins" in text and "after a change of owned_net.py\n" in text
    assert f"the earlier run stays in {first}" in text
    student.train()
    assert "begins no other run" in student.deploy("--apply", "--set", "data.root=/srv").out

    former = store_run_under_another_hash(student)
    unit = get_cloud_unit()
    for _ in range(2):
        assert student.deploy("--apply").code == 0 and f"--out {former} " in unit.read_text()
    assert str(former) in json.loads(Path(get_record_path()).read_text())["federations"][-1]["runs"]
    net.write_text("build = 10\n")
    assert f"the earlier run stays in {former}" in student.deploy("--apply").out


@pytest.mark.parametrize("record", ["missing", "without code"])
def test_a_run_goes_on_without_the_files_that_git_ignores(students, monkeypatch, record) -> None:
    student = students[0]
    monkeypatch.syspath_prepend(student.folder)
    student.tree["model"] = "ignoring_package:build"
    for name in ("__init__.py", "login.json", "scratch.py"):
        write_file(student.folder / "ignoring_package" / name, "build = 8")
    run = store_run_under_another_hash(student, record)
    record_code(load_resolved_config(student.folder / "tree.yaml", []), run, resumes=False)
    write_file(student.folder / ".gitignore", "login.json\nscratch.py")
    for _ in range(2):
        assert student.deploy("--apply").code == 0 and get_run_in_use() == run
    assert not Path(student.paths.code, "ignoring_package/login.json").exists()


@pytest.mark.parametrize("is_upgraded_first", [False, True])
@pytest.mark.parametrize("changed_file", ["", "widths.json", "added.yaml", "vocab.txt"])
def test_a_run_without_a_record_ends_with_an_added_or_deleted_file(
    students, monkeypatch, changed_file, is_upgraded_first
) -> None:
    student = students[0]
    monkeypatch.syspath_prepend(student.folder)
    package = student.folder / "upgraded_package"
    student.tree["model"] = f"{package.name}:build"
    for name in ("__init__.py", "widths.json", "vocab.txt"):
        write_file(package / name, "build = 8")
    former = store_run_under_another_hash(student)
    record_code(load_resolved_config(student.folder / "tree.yaml", []), former, resumes=False)
    if is_upgraded_first:
        assert student.deploy("--apply").code == 0
    if changed_file == "widths.json":
        (package / changed_file).unlink()
    elif changed_file:
        write_file(package / changed_file, "[9]")
    text = student.deploy("--apply").out
    if changed_file:
        assert ("begins no other run" in text) == (changed_file == "vocab.txt")
    student.deploy("--apply")  # the choice is the same if the new run has not begun
    is_in_use = f"--out {former} " in get_cloud_unit().read_text()
    assert is_in_use == (changed_file in ("", "vocab.txt"))
