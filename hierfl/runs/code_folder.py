"""Writes a run's folder `code`: the user's code as it was when the run started or resumed.

The copy has the modules and the other files that an export may have. Data and secrets stay in the
project. So do files that may be data; of these the copy's index has only a hash, by which a later
command sees that they have changed.
"""

from __future__ import annotations

import json
import shutil
from contextlib import suppress
from itertools import islice
from pathlib import Path

from hierfl.code_copy import CODE_FOLDER_VARIABLE, read_user_file
from hierfl.config import Config
from hierfl.config.code_conflicts import hash_main_definitions
from hierfl.config.user_modules import find_import_root, hash_source, iter_module_references
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.process.replace_file import replace_folder
from hierfl.records.code_index import CodeIndex, read_code_index
from hierfl.shipping.code_bundle import MAX_CODE_BYTES, SETTINGS_SUFFIXES, UserCodeBundle, is_code
from hierfl.shipping.exported_files import may_be_data
from hierfl.shipping.file_routes import FileReason
from hierfl.shipping.file_rules import FileRules
from hierfl.shipping.private_files import read_head, resembles_topology
from hierfl.shipping.project_files import list_code_files

MAX_UNLISTED_BYTES = 1 << 20
"""A larger file is copied or hashed only if it is a module, or `include_files` lists it."""

MAX_UNLISTED_FILES = 1000
"""So many of the other files are copied or hashed; a package may hold a folder of pictures."""


def build_code_environment(config: Config, run: Path) -> dict[str, str]:
    """Return the variables that make a node's process import the copy in a run folder."""
    if (index := read_code_index(run)) is None:
        return {}
    root = (config.folder or Path.cwd()) / index.root
    copy = (run / RunFiles.CODE_FOLDER).absolute()
    return {CODE_FOLDER_VARIABLE: json.dumps([str(copy), str(root)])}


def write_code_folder(config: Config, run: Path, *, resumes: bool) -> list[str]:
    """Replace a run's copy of the user's code; return a warning if the run cannot have one.

    Raises:
        OSError: if the copy cannot be written; a former copy is then unchanged.
    """
    if config.app is not None:  # only the app can load its model
        return []
    folder = run / RunFiles.CODE_FOLDER
    is_own = (run / RunFiles.CODE_INDEX).exists()
    contents, index = _collect_files(config)
    if not (index.hashes or index.main):
        if is_own and not resumes:  # the copy is of a start that has failed
            shutil.rmtree(folder)
        return []
    if not is_own and folder.exists():
        return [f"this run keeps no copy of your code, since {folder} has other files"]
    contents[Path(RunFiles.CODE_INDEX).name] = index.to_bytes()
    new = run / f".{RunFiles.CODE_FOLDER}.new"
    shutil.rmtree(new, ignore_errors=True)
    try:
        for path, content in contents.items():
            (new / path).parent.mkdir(parents=True, exist_ok=True)
            (new / path).write_bytes(content)
        replace_folder(folder, new)
    finally:
        shutil.rmtree(new, ignore_errors=True)
    return []


def list_project_code(config: Config) -> UserCodeBundle | None:
    """Return the files of the modules that a topology names and this machine has, if any.

    A cloud may lack its devices' loader. Modules in several folders count as none.
    """
    modules_by_root: dict[Path, list[str]] = {}
    for module, _ in iter_module_references(config):
        with suppress(ModuleNotFoundError):
            if module != "__main__" and (root := find_import_root(module)):
                modules_by_root.setdefault(root, []).append(module)
    if len(modules_by_root) != 1:
        return None
    try:
        # Every name ends with "". With suffixes, the walk leaves syntax errors to the import.
        return list_code_files(FileRules(config, *modules_by_root.popitem()), ("",))
    except ConfigError:
        return None


def _collect_files(config: Config) -> tuple[dict[str, bytes], CodeIndex]:
    """Return the contents of the files to copy, by path, and their index."""
    main = hash_main_definitions(config)
    if (code := list_project_code(config)) is None:
        return {}, CodeIndex(main=main)
    contents = {}
    hashes = {}
    room = MAX_CODE_BYTES  # for unlisted files, which each run of a search would copy again
    for path in _choose_files(code):
        with suppress(OSError):  # the run reports a file that it needs
            # Code opens all but its modules on the disk, so these are not frozen here.
            content = read_user_file(code.root / path, keep=path.endswith(".py"))
            hashes[path] = hash_source(content)
            if _may_copy(config, code, path):
                is_unlisted = code.routes[path].reason is FileReason.AMONG_CODE
                room -= len(content) if is_unlisted else 0
                if room >= 0 or not is_unlisted:
                    contents[path] = content
    root = code.root
    if root.is_relative_to(project := config.folder or Path.cwd()):
        root = root.relative_to(project)
    return contents, CodeIndex(root.as_posix(), dict(sorted(hashes.items())), main)


def _choose_files(code: UserCodeBundle) -> list[str]:
    """Return the files on which a model may depend."""
    certain = []
    others = []
    for path in (*code.paths, *code.left_out):
        is_listed = code.routes[path].reason is FileReason.NAMED
        if is_code(path) or (is_listed and _fits(code.root / path, MAX_CODE_BYTES)):
            certain.append(path)
        else:
            others.append(path)
    others.sort(key=lambda path: path.count("/"))
    loose = [*_list_loose_modules(code), *_list_loose_settings(code.root)]
    others += (path for path in loose if path not in code.routes)
    small = (path for path in others if _fits(code.root / path, MAX_UNLISTED_BYTES))
    return [*certain, *islice(small, MAX_UNLISTED_FILES)]


def _list_loose_modules(code: UserCodeBundle) -> list[str]:
    """Return the modules and packages beside some code, if it imports by a computed name."""
    for path in filter(is_code, code.paths):
        with suppress(OSError):
            if b"import_module(" in read_user_file(code.root / path, keep=False):
                break
    else:
        return []
    files = [*code.root.glob("*.py")]
    for marker in code.root.glob("[!.]*/__init__.py"):
        files += marker.parent.rglob("*.py")
    return sorted(file.relative_to(code.root).as_posix() for file in files)


def _list_loose_settings(root: Path) -> list[str]:
    """Return the files of settings beside the modules, and one folder down, as in `configs`."""
    files = []
    for pattern in ("[!.]*.*", "[!.]*/[!.]*.*"):
        for file in sorted(file for file in root.glob(pattern) if file.suffix in SETTINGS_SUFFIXES):
            if file.parent == root or not file.with_name(RunFiles.LOCK).exists():  # not a run's
                files.append(file)
    # A topology changes with each experiment, and the run has its own.
    return [
        file.relative_to(root).as_posix()
        for file in files[:MAX_UNLISTED_FILES]
        if _fits(file, MAX_UNLISTED_BYTES) and not resembles_topology(file, read_head(file))
    ]


def _may_copy(config: Config, code: UserCodeBundle, path: str) -> bool:
    """Return whether a file is surely neither a secret nor data."""
    route = code.routes.get(path)
    if route is None or route.nodes is not None or path in code.modules_with_keys:
        return False
    return route.reason is not FileReason.AMONG_CODE or not may_be_data(config, path)


def _fits(file: Path, max_bytes: int) -> bool:
    return file.is_file() and file.stat().st_size <= max_bytes
