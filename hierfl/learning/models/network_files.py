"""Finds, downloads, lists and hashes the files of pretrained networks, without PyTorch."""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from hierfl.errors import ConfigError, format_pip_command
from hierfl.learning.runtime.dataset_sources import find_writable_cache, get_cache_folder
from hierfl.loader import get_search_folders
from hierfl.shipping.code_bundle import SAFE_PATH_PATTERN

log = logging.getLogger(__name__)

ENCODER_KEY = "data.encoder"

NETWORK_FILE_PATTERNS = ["*.safetensors", "*.json", "*vocab.txt", "*merges.txt", "*.model"]
"""The files of a network: weights, settings and tokenizer."""

IGNORED_FILE_PATTERNS = [".*", "coreml/*", "onnx/*", "openvino/*"]
"""Hidden files and exports for other runtimes, which are neither downloaded nor hashed."""


COMPLETE_REVISION_FILE = ".hierfl-revision"
"""The file in a network's cache folder that names the revision of which all files are there.

Other libraries download only the files that they read into the same cache. The hash of such a part
would differ from the hash of the whole network on other machines.
"""

PORTABLE_FOLDER_NAME = "pretrained-encoder"
"""The name of a network's copy if the name of its own folder would give no relative path."""


def find_local_network(name: str) -> Path | None:
    """Return the folder `name`, searched where the user's modules are; None if there is none."""
    places = (place / Path(name).expanduser() for place in get_search_folders())
    return next((place for place in places if place.is_dir()), None)


def fetch_network_folder(name: str) -> Path:
    """Return a network's folder; the hub is asked only if the network is not on this machine.

    Args:
        name: a folder, or a name on the hub; a folder with such a name comes first.

    Raises:
        ConfigError: if the network is not found; the hint names what to install or to copy.
    """
    if folder := find_local_network(name):
        return folder
    with _convert_hub_errors(name):
        for cache in _list_hub_caches():
            if folder := _find_complete_revision(name, cache):
                return folder
    try:
        return download_network(name)
    except ConfigError:
        # Other programs that fill the cache do not note whether their download is complete.
        if folder := _find_latest_revision(name):
            log.warning("%s: the hub does not answer, so %s is used", ENCODER_KEY, folder)
            return folder
        raise


def download_network(name: str, root: Path | None = None) -> Path:
    """Download the newest revision of a network from Hugging Face's hub; return its folder.

    Args:
        name: the network's name on the hub.
        root: a folder of data sets, whose subfolder `hub` gets the files; None: Hugging Face's own
            cache or, if that is read-only as in a service, hierfl's.

    Raises:
        ConfigError: if the hub does not answer in time, or does not have the network.
    """
    with _convert_hub_errors(name):
        from huggingface_hub import constants, model_info, snapshot_download

        cache = Path(constants.HF_HUB_CACHE) if root is None else root / "hub"
        if root is None and not _is_writable(cache):
            cache = (find_writable_cache() or cache) / "hub"
        # snapshot_download's own first request has no time limit, and hangs behind a firewall.
        model_info(name, timeout=constants.HF_HUB_ETAG_TIMEOUT)
        with _avoid_unwritable_xet_cache():
            snapshot = snapshot_download(
                name,
                allow_patterns=NETWORK_FILE_PATTERNS,
                ignore_patterns=IGNORED_FILE_PATTERNS,
                cache_dir=cache,
            )
    folder = Path(snapshot)
    with suppress(OSError):  # without the note, the hub is asked again the next time
        note = _get_repository_folder(name, cache) / COMPLETE_REVISION_FILE
        note.write_text(folder.name, encoding="ascii")
    return folder


def _convert_hub_errors(name: str) -> AbstractContextManager[None]:
    searched = get_search_folders()[0]
    return convert_library_errors(
        f"{name} is no folder in {searched}, and cannot be loaded from Hugging Face's hub",
        f"Without internet, run `hf download {name} --local-dir FOLDER` on another machine, and "
        f"copy FOLDER to {searched / name}.",
    )


def _list_hub_caches() -> list[Path]:
    """Return all caches into which `download_network` may have written."""
    from huggingface_hub import constants

    roots = filter(None, (os.environ.get("HIERFL_DATA"), str(get_cache_folder())))
    return [Path(constants.HF_HUB_CACHE), *(Path(root) / "hub" for root in roots)]


def _get_repository_folder(name: str, cache: Path) -> Path:
    """Return a network's folder in a cache; see huggingface.co/docs/hub/local-cache."""
    return cache / f"models--{name.replace('/', '--')}"


def _find_complete_revision(name: str, cache: Path) -> Path | None:
    """Return the folder that `download_network` has filled in a cache; None if there is none."""
    repository = _get_repository_folder(name, cache)
    with suppress(OSError, ValueError):
        revision = (repository / COMPLETE_REVISION_FILE).read_text(encoding="ascii")
        folder = repository / "snapshots" / revision
        if revision and folder.is_dir():
            return folder
    return None


def _find_latest_revision(name: str) -> Path | None:
    """Return the cached folder of a network's main branch, without asking the hub; or None."""
    with suppress(ImportError):
        from huggingface_hub import snapshot_download

        for cache in _list_hub_caches():
            with suppress(OSError, ValueError):  # it is not there, or its name is not valid
                snapshot = snapshot_download(
                    name,
                    allow_patterns=NETWORK_FILE_PATTERNS,
                    ignore_patterns=IGNORED_FILE_PATTERNS,
                    cache_dir=cache,
                    local_files_only=True,
                )
                return Path(snapshot)
    return None


def _is_writable(folder: Path) -> bool:
    """Return whether a folder is writable or, if it does not exist, can be created."""
    existing = next(place for place in (folder, *folder.parents) if os.path.exists(place))
    return os.access(existing, os.W_OK)


@contextmanager
def _avoid_unwritable_xet_cache() -> Iterator[None]:
    """Download by plain HTTP if Xet cannot write its own cache, which ignores `cache_dir`."""
    from huggingface_hub import constants

    was_disabled = constants.HF_HUB_DISABLE_XET
    constants.HF_HUB_DISABLE_XET = was_disabled or not _is_writable(Path(constants.HF_XET_CACHE))
    try:
        yield
    finally:
        constants.HF_HUB_DISABLE_XET = was_disabled


@dataclass(frozen=True)
class NetworkCopy:
    """The files of a network, as they are placed beside the user's code on another machine.

    Attributes:
        name: the value of `data.encoder` there, which is also the relative path of their folder.
        files: each file on this machine, by its relative path there, which begins with `name`.
    """

    name: str
    files: Mapping[str, Path]


def plan_network_copy(name: str) -> NetworkCopy:
    """Fetch a network, and return where its files belong on another machine.

    Raises:
        ConfigError: if the network is not found, or the name of a file has special characters.
    """
    source = fetch_network_folder(name)
    path = Path(name)
    is_portable = (
        SAFE_PATH_PATTERN.fullmatch(name)
        and path.parts
        and not path.anchor
        and ".." not in path.parts
    )
    folder = path.as_posix() if is_portable else PORTABLE_FOLDER_NAME
    files = {}
    for file in list_network_files(source):
        if SAFE_PATH_PATTERN.fullmatch(file) is None:
            raise ConfigError(str(source / file), "its name may only have letters, digits and ._+-")
        files[f"{folder}/{file}"] = source / file
    return NetworkCopy(folder, files)


def list_network_files(folder: Path) -> list[str]:
    """Return the paths of a network's files in its folder, sorted."""
    paths = sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*"))

    def match_paths(patterns: Sequence[str]) -> list[str]:
        return [path for path in paths if any(fnmatchcase(path, pattern) for pattern in patterns)]

    pickled_weights = [] if match_paths(["*.safetensors"]) else ["*.bin", "*.pth"]
    return [
        path
        for path in match_paths([*NETWORK_FILE_PATTERNS, *pickled_weights])
        if path not in match_paths(IGNORED_FILE_PATTERNS)
    ]


def hash_network_files(folder: Path) -> str:
    """Return the SHA-256 of a network's files, which is independent of library versions."""
    hasher = hashlib.sha256()
    for path in list_network_files(folder):
        with (folder / path).open("rb") as file:
            hasher.update(path.encode(errors="surrogateescape"))
            hasher.update(hashlib.file_digest(file, "sha256").digest())
    return hasher.hexdigest()


@contextmanager
def convert_library_errors(message: str, hint: str) -> Iterator[None]:
    """Convert the various exceptions of the libraries to a ConfigError."""
    try:
        yield
    except ModuleNotFoundError as error:
        missing = f"{error.name or error} is not installed"
        raise ConfigError(ENCODER_KEY, missing, format_pip_command("hierfl[pretrained]")) from None
    except Exception as error:
        reason = str(error).strip().partition("\n")[0][:200] or type(error).__name__
        raise ConfigError(ENCODER_KEY, f"{message}: {reason}", hint) from error
