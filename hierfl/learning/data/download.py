"""Downloads a built-in data set, with any method that works on this machine.

If CIFAR-10's server fails or is slow at the start, the archive comes from a mirror on Zenodo, and
must have the same checksum.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import threading
import urllib.error
import urllib.request
from collections.abc import Callable
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any

from hierfl.errors import DataError
from hierfl.learning.data.datasets import get_dataset_source, load_builtin_dataset
from hierfl.learning.runtime.dataset_sources import (
    DatasetSource,
    find_dataset_folder,
    get_cache_folder,
)
from hierfl.learning.runtime.torch_settings import import_torchvision
from hierfl.process.commands import run_command

DownloadProgressCallback = Callable[[str], None]

_DEBIAN_PACKAGES = {"fashion-mnist": "dataset-fashion-mnist"}
_MIRRORS = {
    "cifar10": "https://zenodo.org/records/15602362/files/cifar-10-python.tar.gz?download=1"
}
"""Mirrors of archives for which torchvision knows one server; torchvision's checksum applies."""
_PROBE_BYTES = 2_000_000
"""A server is slow if it does not send this many bytes within twice `_SERVER_TIMEOUT_S`."""
_SERVER_TIMEOUT_S = 5.0
_APT_TIMEOUT_S = 300.0


def download_dataset(name: str, root: Path | None, report: DownloadProgressCallback) -> Path:
    """Download a data set, unless it is on this machine.

    Args:
        name: a built-in data set.
        root: the folder in which the data set's folder is created; files elsewhere on this machine
            are copied there. None: the cache, ~/.cache/hierfl/data.
        report: receives messages about the progress, one line each.

    Returns:
        The folder of the data set's files.

    Raises:
        DataError: if no method works; the message says why each method has failed.
        ConfigError: if there is no such data set.
    """
    if name == "digits":
        load_builtin_dataset(name)
        report("digits are part of scikit-learn: no download needed")
        import sklearn

        return Path(sklearn.__file__).parent
    source = get_dataset_source(name)
    existing_folder = find_dataset_folder(source, root)
    if existing_folder is not None:
        load_builtin_dataset(name, root)  # raises an error that names a damaged file
        if root is None or existing_folder.is_relative_to(root):
            report(f"{name} is in {existing_folder}")
            return existing_folder
    target = (root or get_cache_folder()) / name
    methods: dict[str, Callable[[DatasetSource, Path], Path]] = {}
    if existing_folder is not None:
        methods[str(existing_folder)] = partial(_copy_local_files, existing_folder)
    if name in _DEBIAN_PACKAGES:
        methods["Debian's package"] = _download_debian_package  # from the usual mirror
    # A slow server comes after the mirror; local files need no server at all.
    if name in _MIRRORS and not methods and not _is_first_server_fast(source):
        methods["a mirror"] = _download_from_mirror
    methods["torchvision"] = _download_with_torchvision
    if name in _MIRRORS:
        methods.setdefault("a mirror", _download_from_mirror)
    failures = []
    for label, method in methods.items():
        report(f"{name}: trying {label}")
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            # Beside the target, because renaming works only within one file system.
            with tempfile.TemporaryDirectory(dir=target.parent, prefix=".fetch-") as folder:
                _verify_and_move_files(source, method(source, Path(folder)), target)
        except (DataError, OSError, RuntimeError, HTTPException) as error:
            reason = " ".join(str(error).split())[:200]
            report(f"  {reason}")
            failures.append(f"  {label}: {reason}")
            continue
        report(f"{name} is in {target}")
        return target
    message = "\n".join([f"{name} cannot be downloaded here:", *failures])
    raise DataError(message, _format_download_hint(source, target))


def _format_download_hint(source: DatasetSource, target: Path) -> str:
    package = _DEBIAN_PACKAGES.get(source.name)
    lines = [
        f"on another machine: torchvision.datasets.{source.torchvision_name}(ROOT, download=True),",
        f"  or `hierfl data get {source.name}`; then copy the files to {target}",
        f"on Debian: apt install {package}" if package else "",
        "without a download: --set data.dataset=digits",
    ]
    return "\n".join(line for line in lines if line)


def _verify_and_move_files(source: DatasetSource, fetched: Path, target: Path) -> None:
    """Check the files of a data set, and move them to the target folder.

    Files are renamed one by one. After an interruption, some files are missing, and the data set is
    not recognized as present.
    """
    load_builtin_dataset(source.name, fetched)
    for plain in source.list_files(fetched):
        file = packed if (packed := plain.with_suffix(".gz")).exists() else plain
        destination = target / file.relative_to(fetched)
        destination.parent.mkdir(parents=True, exist_ok=True)
        os.replace(file, destination)


def _copy_local_files(existing_folder: Path, source: DatasetSource, folder: Path) -> Path:
    part = "" if source.is_idx else "cifar-10-batches-py"
    shutil.copytree(existing_folder / part, folder / "files" / part)
    return folder / "files"


def _get_torchvision_class(source: DatasetSource) -> Any:
    return getattr(import_torchvision().datasets, source.torchvision_name)


def _list_urls(dataset: Any) -> list[str]:
    """Return the address of one file on each server of a torchvision class."""
    if hasattr(dataset, "mirrors"):
        return [f"{mirror}{dataset.resources[0][0]}" for mirror in dataset.mirrors]
    return [dataset.url]


def _is_first_server_fast(source: DatasetSource) -> bool:
    return _is_server_reachable(_list_urls(_get_torchvision_class(source))[0], _PROBE_BYTES)


def _download_from_mirror(source: DatasetSource, folder: Path) -> Path:
    return _download_with_torchvision(source, folder, _MIRRORS[source.name])


def _download_with_torchvision(source: DatasetSource, folder: Path, url: str = "") -> Path:
    dataset = _get_torchvision_class(source)
    if url:
        dataset = type(dataset.__name__, (dataset,), {"url": url})
    urls = _list_urls(dataset)
    if not any(map(_is_server_reachable, urls)):
        raise DataError(f"none of its {len(urls)} servers can be reached")
    # torchvision has no timeout argument, and would wait forever for a stalled server.
    previous_timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(_SERVER_TIMEOUT_S * 4)
    try:
        dataset(folder, download=True)
    finally:
        socket.setdefaulttimeout(previous_timeout)
    return source.get_torchvision_folder(folder)


def _is_server_reachable(url: str, size: int = 0) -> bool:
    """Return whether a server answers and sends `size` bytes within twice `_SERVER_TIMEOUT_S`.

    The request runs in a thread, so that the time limit also covers the lookup of the server's
    name.
    """
    answered = threading.Event()

    def ask() -> None:
        try:
            with urllib.request.urlopen(url, timeout=_SERVER_TIMEOUT_S) as response:
                response.read(size)
        except urllib.error.HTTPError:
            pass  # an error status is an answer, too
        except (OSError, HTTPException):
            return
        answered.set()

    thread = threading.Thread(target=ask, daemon=True)
    thread.start()
    thread.join(2 * _SERVER_TIMEOUT_S)
    return answered.is_set()


def _download_debian_package(source: DatasetSource, folder: Path) -> Path:
    """Download and unpack the Debian package, without installing it and without root.

    The machine's package lists are tried first. If they are missing or outdated, new lists are
    downloaded to a temporary folder.
    """
    for tool in ("apt-get", "dpkg-deb"):
        if shutil.which(tool) is None:
            raise DataError(f"{tool} is not on this machine")
    package = _DEBIAN_PACKAGES[source.name]
    lists = folder / "lists"
    archives = folder / "archives"
    for part in (lists / "partial", archives / "partial"):
        part.mkdir(parents=True)
    private_list_options = ["-o", f"Dir::State::Lists={lists}", "-o", f"Dir::Cache={archives}"]
    try:
        _run_apt_get(["download", package], folder)
    except DataError:
        _run_apt_get([*private_list_options, "update"], folder)
        _run_apt_get([*private_list_options, "download", package], folder)
    archive = next(folder.glob(f"{package}_*.deb"))
    _run_command(["dpkg-deb", "-x", str(archive), str(folder / "files")], folder)
    return folder / "files" / "usr" / "share" / "datasets" / source.name


def _run_apt_get(arguments: list[str], folder: Path) -> None:
    limits = [
        f"Acquire::{scheme}::Timeout={_SERVER_TIMEOUT_S * 2:.0f}" for scheme in ("http", "https")
    ]
    # Otherwise apt downloads as user _apt, who has no access to private folders.
    options = [*limits, "Acquire::Retries=1", "APT::Sandbox::User=root"]
    _run_command(
        ["apt-get", "-q", *(part for o in options for part in ("-o", o)), *arguments], folder
    )


def _run_command(command: list[str], folder: Path) -> None:
    try:
        environment = {**os.environ, "LC_ALL": "C"}
        result = run_command(command, timeout=_APT_TIMEOUT_S, cwd=folder, env=environment)
    except subprocess.TimeoutExpired as error:
        raise DataError(f"{command[0]} took longer than {_APT_TIMEOUT_S:.0f} s") from error
    if result.returncode:
        output = (result.stderr or result.stdout).strip().splitlines() or ["no reason given"]
        raise DataError(f"{command[0]} failed: {output[-1]}")
