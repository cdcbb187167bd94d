from __future__ import annotations

import hashlib
import os
import pickle
import shutil
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import BinaryIO

import numpy as np
import pytest

from hierfl.errors import ConfigError, DataError
from hierfl.learning.data import download
from hierfl.learning.data.datasets import load_builtin_dataset
from hierfl.learning.data.download import download_dataset
from hierfl.learning.runtime.dataset_sources import IDX_STEMS
from hierfl.learning.runtime.torch_settings import import_torchvision
from tests.unit.learning.conftest import WriteSet

FILES = sorted(f"{stem}.gz" for stem in IDX_STEMS)


class Silent(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def server(
    tmp_path: Path, write_set: WriteSet, monkeypatch: pytest.MonkeyPatch, programs: Path
) -> Iterator[Path]:
    """What torchvision downloads comes from a server here; gives the folder it serves."""
    folder = tmp_path / "served"
    write_set(folder)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Silent, directory=folder)) as http:
        thread = threading.Thread(target=http.serve_forever)
        thread.start()
        monkeypatch.setenv("no_proxy", "*")
        dataset = import_torchvision().datasets.FashionMNIST
        sums = [hashlib.md5((folder / f"{stem}.gz").read_bytes()).hexdigest() for stem in IDX_STEMS]
        resources = [(f"{stem}.gz", md5) for stem, md5 in zip(IDX_STEMS, sums, strict=True)]
        monkeypatch.setattr(dataset, "mirrors", [f"http://127.0.0.1:{http.server_port}/"])
        monkeypatch.setattr(dataset, "resources", resources)
        yield folder
        http.shutdown()
        thread.join()


@pytest.fixture
def programs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """The only folder on the path, empty."""
    folder = tmp_path / "programs"
    folder.mkdir()
    monkeypatch.setenv("PATH", str(folder))
    return folder


@pytest.fixture
def offline(monkeypatch: pytest.MonkeyPatch, programs: Path) -> None:
    """No server answers, and there are no package tools."""
    monkeypatch.setenv("no_proxy", "*")
    dataset = import_torchvision().datasets.FashionMNIST
    monkeypatch.setattr(dataset, "mirrors", ["http://127.0.0.1:9/"])


def contents(folder: Path) -> list[str]:
    return sorted(str(p.relative_to(folder)) for p in folder.rglob("*") if p.is_file())


def test_torchvisions_download_goes_to_the_cache(nothing_installed: Path, server: Path) -> None:
    said: list[str] = []
    folder = download_dataset("fashion-mnist", None, said.append)
    assert folder == nothing_installed / ".cache/hierfl/data/fashion-mnist"
    assert contents(folder.parent) == [f"fashion-mnist/{name}" for name in FILES]
    assert len(load_builtin_dataset("fashion-mnist").train[1]) == 30
    assert said[-2:] == ["fashion-mnist: trying torchvision", f"fashion-mnist is in {folder}"]


def test_a_root_is_where_the_set_goes_and_is_found(
    nothing_installed: Path, server: Path, tmp_path: Path
) -> None:
    folder = download_dataset("fashion-mnist", tmp_path / "root", lambda line: None)
    assert folder == tmp_path / "root" / "fashion-mnist"
    assert len(load_builtin_dataset("fashion-mnist", tmp_path / "root").train[1]) == 30


def test_existing_files_are_not_downloaded_again(
    nothing_installed: Path, offline: None, write_set: WriteSet, tmp_path: Path
) -> None:
    write_set(tmp_path / "system" / "fashion-mnist")
    said: list[str] = []
    folder = download_dataset("fashion-mnist", None, said.append)
    assert folder == tmp_path / "system" / "fashion-mnist"
    assert said == [f"fashion-mnist is in {folder}"]


def test_a_data_set_found_elsewhere_is_copied_to_the_root(
    nothing_installed: Path, offline: None, write_set: WriteSet, tmp_path: Path
) -> None:
    write_set(tmp_path / "system" / "fashion-mnist")
    folder = download_dataset("fashion-mnist", tmp_path / "root", lambda line: None)
    assert folder == tmp_path / "root" / "fashion-mnist" and contents(folder) == FILES


def test_a_damaged_set_is_named(
    nothing_installed: Path, offline: None, write_set: WriteSet, tmp_path: Path
) -> None:
    write_set(tmp_path / "system" / "fashion-mnist")
    damaged = tmp_path / "system" / "fashion-mnist" / FILES[0]
    damaged.write_bytes(damaged.read_bytes()[:-9])
    with pytest.raises(DataError) as caught:
        download_dataset("fashion-mnist", None, lambda line: None)
    assert str(damaged) in str(caught.value)


@pytest.mark.some(2)
@pytest.mark.parametrize("broken", FILES)
def test_a_download_that_fails_midway_leaves_nothing(
    nothing_installed: Path, server: Path, broken: str
) -> None:
    (server / broken).unlink()
    with pytest.raises(DataError, match=f"torchvision: Error downloading {broken}"):
        download_dataset("fashion-mnist", None, lambda line: None)
    assert contents(nothing_installed) == []
    assert list((nothing_installed / ".cache/hierfl/data").iterdir()) == []


def test_nothing_works_names_each_way_on_one_screen(nothing_installed: Path, offline: None) -> None:
    with pytest.raises(DataError) as caught:
        download_dataset("fashion-mnist", None, lambda line: None)
    text = f"{caught.value}\n{caught.value.hint}"
    for way in (
        "none of its 1 servers can be reached",
        "apt-get is not on this machine",
        "torchvision.datasets.FashionMNIST",
        "apt install dataset-fashion-mnist",
        "--set data.dataset=digits",
    ):
        assert way in text
    assert len(text.splitlines()) < 20


def test_a_folder_that_cannot_be_written_is_an_expected_error(
    nothing_installed: Path, server: Path, tmp_path: Path
) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DataError, match="cannot be downloaded here"):
        download_dataset("fashion-mnist", tmp_path / "file" / "below", lambda line: None)


@pytest.fixture
def cifar_url(server: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Serves a small CIFAR-10 as /first and /mirror, which replace the real addresses."""
    cifar = import_torchvision().datasets.CIFAR10
    batch = pickle.dumps({"data": np.zeros((10, 3072), np.uint8), "labels": [*range(10)]})
    files = {"data_batch_1": batch, "test_batch": batch}
    files["batches.meta"] = pickle.dumps({"label_names": [*"abcdefghij"]})
    (server / cifar.base_folder).mkdir()
    for name, content in files.items():
        (server / cifar.base_folder / name).write_bytes(content)
    archive = shutil.make_archive(str(server / "cifar"), "gztar", server, cifar.base_folder)
    for name in ("first", "mirror"):
        shutil.copy(archive, server / name)
    sums = {name: hashlib.md5(content).hexdigest() for name, content in files.items()}
    url: str = import_torchvision().datasets.FashionMNIST.mirrors[0]
    monkeypatch.setattr(cifar, "url", f"{url}first")
    monkeypatch.setitem(download._MIRRORS, "cifar10", f"{url}mirror?download=1")
    monkeypatch.setattr(cifar, "tgz_md5", hashlib.md5(Path(archive).read_bytes()).hexdigest())
    monkeypatch.setattr(cifar, "train_list", [["data_batch_1", sums["data_batch_1"]]])
    monkeypatch.setattr(cifar, "test_list", [["test_batch", sums["test_batch"]]])
    monkeypatch.setitem(cifar.meta, "md5", sums["batches.meta"])
    return url


def list_tried_sources() -> list[str]:
    said: list[str] = []
    download_dataset("cifar10", None, said.append)
    assert len(load_builtin_dataset("cifar10").train[1]) == 10
    return [line.partition("trying ")[2] for line in said if "trying" in line]


@pytest.mark.usefixtures("nothing_installed", "cifar_url")
# torchvision unpacks the archive, whose checksum it has compared, without a filter.
@pytest.mark.filterwarnings("ignore:Python 3.14 will, by default, filter extracted tar")
class TestCifarMirror:
    def test_it_is_not_asked_if_the_first_server_works(self) -> None:
        assert list_tried_sources() == ["torchvision"]

    def test_it_follows_a_server_that_fails(self, server: Path) -> None:
        (server / "first").unlink()
        assert list_tried_sources() == ["torchvision", "a mirror"]

    def test_it_comes_before_a_server_that_stalls(self, monkeypatch: pytest.MonkeyPatch) -> None:
        released = threading.Event()

        def send_body(handler: Silent, file: BinaryIO, connection: BinaryIO) -> None:
            if handler.path == "/first":
                released.wait()
            else:
                connection.write(file.read())

        monkeypatch.setattr(Silent, "copyfile", send_body)
        monkeypatch.setattr(download, "_SERVER_TIMEOUT_S", 2.0)
        try:
            assert list_tried_sources() == ["a mirror"]
        finally:
            released.set()

    def test_its_archive_must_have_the_same_checksum(self, server: Path) -> None:
        (server / "first").unlink()
        with (server / "mirror").open("ab") as file:
            file.write(b"\0")
        with pytest.raises(DataError, match="a mirror: File not found or corrupted"):
            list_tried_sources()


def test_unknown_sets_are_refused() -> None:
    with pytest.raises(ConfigError, match="no data set 'imagenet'"):
        download_dataset("imagenet", None, lambda line: None)


def test_digits_need_no_fetching() -> None:
    pytest.importorskip("sklearn")
    said: list[str] = []
    assert download_dataset("digits", None, said.append).is_dir()
    assert "no download needed" in said[0]


@pytest.fixture
def package(tmp_path: Path, write_set: WriteSet) -> Path:
    """A Debian package like the real one, with a set of a few images."""
    if shutil.which("dpkg-deb") is None:
        pytest.skip("builds a Debian package")
    tree = tmp_path / "tree"
    write_set(tree / "usr/share/datasets/fashion-mnist", train=21)
    (tree / "DEBIAN").mkdir()
    fields = "Package: dataset-fashion-mnist\nVersion: 1\nArchitecture: all\nMaintainer: a <a@b>\n"
    (tree / "DEBIAN/control").write_text(f"{fields}Description: test\n")
    archive = tmp_path / "dataset-fashion-mnist_1_all.deb"
    subprocess.run(["dpkg-deb", "--build", tree, archive], check=True, capture_output=True)
    return archive


APT = """#!/bin/sh
for last; do :; done
echo $last >> {log}
case "$*" in
  {served}) /bin/cp {package} . ;;
  *download*) echo 'E: Unable to locate package' >&2; exit 100 ;;
esac
"""


@pytest.mark.parametrize(
    ("served", "calls"),
    [
        ("*download*", ["dataset-fashion-mnist"]),
        (
            "*Dir::State::Lists=*download*",
            ["dataset-fashion-mnist", "update", "dataset-fashion-mnist"],
        ),
    ],
    ids=["with the machine's lists", "with lists of our own"],
)
def test_debians_package_is_unpacked_without_installing(
    nothing_installed: Path,
    package: Path,
    offline: None,
    programs: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    served: str,
    calls: list[str],
) -> None:
    log = tmp_path / "log"
    apt = programs / "apt-get"
    apt.write_text(APT.format(log=log, package=package, served=served))
    apt.chmod(0o755)
    monkeypatch.setenv("PATH", os.pathsep.join([str(programs), os.defpath]))
    folder = download_dataset("fashion-mnist", None, lambda line: None)
    assert contents(folder.parent) == [f"fashion-mnist/{name}" for name in FILES]
    assert len(load_builtin_dataset("fashion-mnist").train[1]) == 21
    assert log.read_text().split() == calls


def test_apts_own_words_are_shown(
    nothing_installed: Path, offline: None, programs: Path, tmp_path: Path
) -> None:
    for name in ("apt-get", "dpkg-deb"):
        (programs / name).write_text(APT.format(log=tmp_path / "log", package="", served="never"))
        (programs / name).chmod(0o755)
    with pytest.raises(DataError, match="apt-get failed: E: Unable to locate package"):
        download_dataset("fashion-mnist", None, lambda line: None)
