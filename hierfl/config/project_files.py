"""Lists the files of a user's project that may leave its machine.

A project's folder has code beside data, keys and results. Every command that copies, mounts, hashes
or exports files takes them from `list_project_files`, and a node's data from `list_data_files`.

The candidates are a Flower app's folder, or the modules that a topology names, with what they
import from the same folder; a package counts as a whole. Installed packages are not listed: they
must be installed at the destination. docs/security.md gives the rules.
"""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from packaging.requirements import InvalidRequirement, Requirement
from pathspec import GitIgnoreSpec

from hierfl.code_copy import compute_once, read_user_file
from hierfl.config.data_owners import DataOwners, find_data_owners
from hierfl.config.file_notice import describe_files, find_git_ignored
from hierfl.config.private_files import is_leftover, is_private_file, is_private_folder
from hierfl.config.schema import Config
from hierfl.config.tree import CLOUD
from hierfl.config.user_modules import (
    find_import_root,
    find_module_source,
    iter_imported_modules,
    iter_module_references,
)
from hierfl.errors import ConfigError
from hierfl.loader import get_search_folders

MAX_CODE_BYTES = 32 << 20
"""The maximum total size in bytes of the user's copied code; data belong in `data.root`."""

SAFE_PATH_PATTERN = re.compile(r"[A-Za-z0-9._+/-]+")
"""Matches the relative paths of files that may be copied to other machines."""

_HIERFL_REQUIREMENT_PATTERN = re.compile(
    r"\s*hierfl(?![\w.-])\s*(\[(?P<extras>[^]]*)\])?", re.IGNORECASE
)

_CODE_SUFFIXES = (".py", ".so", ".pyd")
_SETTINGS_SUFFIXES = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg")
_VERSION_SUFFIXES = (".py", *_SETTINGS_SUFFIXES)
_HIDDEN_SECRET_PATTERN = re.compile(r"\.(env(\..*)?|git|ssh|netrc|hierfl)")


@dataclass(frozen=True)
class UserCodeBundle:
    """The files of a project that travel, and its dependencies. Paths are relative to `root`.

    Attributes:
        root: the folder from which the modules are imported, or the folder above an app's.
        sources: the modules' files and the folders of the packages or of the app, sorted. Never
            copy these folders: they also have what must not travel.
        requirements: the dependencies in the project's pyproject.toml, without hierfl.
        extras: the extras of hierfl that these dependencies name.
        paths: the files that every node and every export gets, sorted.
        node_data: the files among the code that are data, each with the nodes that get it.
        left_out: the files that would travel if `include_files` named them.
        app_name: the name of an app's folder, with which all paths begin; "" without an app.
        empty_folders: the folders without visible entries, which a loader may count as classes,
            each with the nodes that get it; an empty set: all do.
    """

    root: Path
    sources: tuple[Path, ...] = ()
    requirements: tuple[str, ...] = ()
    extras: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()
    node_data: Mapping[str, frozenset[str]] = field(default_factory=dict, hash=False)
    left_out: tuple[str, ...] = ()
    app_name: str = ""
    empty_folders: Mapping[str, frozenset[str]] = field(default_factory=dict, hash=False)

    @property
    def other_paths(self) -> list[str]:
        """Those of `paths` that are not code."""
        project = f"{self.app_name}/pyproject.toml"
        return [path for path in self.paths if not _is_code(path) and path != project]

    def list_paths(self, nodes: Collection[str] = ()) -> list[str]:
        """Return `paths`, and the data among the code that belong to one of `nodes`."""
        own = (path for path, owners in self.node_data.items() if not owners.isdisjoint(nodes))
        return [*self.paths, *own]

    def list_empty_folders(self, nodes: Collection[str] = ()) -> list[str]:
        """Return those of `empty_folders` that are for all, or for one of `nodes`."""
        return [
            path
            for path, owners in self.empty_folders.items()
            if not owners or not owners.isdisjoint(nodes)
        ]

    def read_files(self, nodes: Collection[str] = ()) -> Mapping[str, bytes]:
        """Return the contents of the files of `list_paths`, by path.

        Raises:
            ConfigError: if they are too large, a file cannot be read, or its name has characters
                other than those of `SAFE_PATH_PATTERN`.
        """
        contents: dict[str, bytes] = {}
        size = 0
        for path in self.list_paths(nodes):
            file = self.root / path
            if SAFE_PATH_PATTERN.fullmatch(path) is None:
                raise ConfigError(str(file), "its name may only have letters, digits and ._+-")
            contents[path] = _read_file(file)
            size += len(contents[path])
            if size > MAX_CODE_BYTES:
                raise ConfigError(
                    str(self.root / max(contents, key=lambda path: len(contents[path]))),
                    f"the project's code has more than {MAX_CODE_BYTES >> 20} MB, too much to copy "
                    "it",
                    "Keep data outside of the package: data.root is the folder of each node's "
                    "data. include_files chooses among the other files.",
                )
        return contents

    def describe_other_files(self, *, to_nodes: bool = True) -> list[str]:
        """Return the lines to print before the files leave; none if there is only code.

        Args:
            to_nodes: whether the files go to nodes, which also get `node_data`.
        """
        others = [self.root / path for path in self.other_paths]
        ignored = find_git_ignored(others)
        groups = {
            "These files are not code, and are copied with it (include_files chooses them):": [
                file for file in others if file not in ignored
            ],
            "warning: these files are in .gitignore, but are copied (see include_files):": [
                file for file in others if file in ignored
            ],
            "These data lie among the code, and go to each node that reads them:": [
                self.root / path for path in self.node_data if to_nodes
            ],
            "These files are left out, since include_files does not name them:": [
                self.root / path for path in self.left_out
            ],
        }
        return [
            line
            for title, files in groups.items()
            if files
            for line in (title, *describe_files(files, self.root / self.app_name))
        ]


def list_project_files(config: Config, private: Iterable[Path | None] = ()) -> UserCodeBundle:
    """Return the files that travel. Within `freeze_user_code`, the list stays as it first was.

    Args:
        config: the topology as the user wrote it, with this machine's paths and all nodes.
        private: further files and folders that must stay, such as ssh's configuration.

    Raises:
        ConfigError: if a module is missing or has a syntax error, or a pattern is not valid.
    """
    if config.app is not None:
        folder, modules = config.app.path.expanduser().resolve(), list[str]()
    elif located := _locate_modules(config):
        folder, modules = located
    else:
        return UserCodeBundle(Path.cwd())

    def list_files() -> UserCodeBundle:
        lister = _make_lister(config, folder, modules)
        return lister.list_app() if config.app else lister.list_modules(modules)

    data = config.app.node_config if config.app else (config.data.root, config.data.dataset)
    inputs = (folder, modules, config.include_files, config.security.certs, config.edges, data)
    bundle = compute_once(repr(inputs), list_files)
    staying = {path.expanduser().resolve() for path in private if path is not None}
    paths = (
        path
        for path in bundle.paths
        if _is_code(path) or staying.isdisjoint(_list_enclosing((bundle.root / path).resolve()))
    )
    return replace(bundle, paths=tuple(paths))


def list_version_files(config: Config, folder: Path, modules: Collection[str]) -> list[str]:
    """Return the Python files and files of settings that belong to some modules of a folder.

    A run on this machine can read them whatever `include_files` says, and despite a syntax error.

    Raises:
        ConfigError: if a file cannot be read, or a pattern is not valid.
    """
    bundle = _make_lister(config, folder, modules, _VERSION_SUFFIXES).list_modules(modules)
    return [*bundle.paths, *bundle.left_out]


def list_loose_settings(code: UserCodeBundle) -> list[str]:
    """Return the files of settings beside the modules, and one folder down, as in `configs`.

    They travel only if `include_files` names them, but a run on this machine can read them.
    """
    if code.app_name or not code.sources:
        return []
    paths = []
    for folder in (code.root, *code.root.glob("[!.]*/")):
        with suppress(OSError):
            names = os.listdir(folder)
            if folder == code.root or not is_private_folder(folder, names):
                files = (folder / name for name in names if name.endswith(_SETTINGS_SUFFIXES))
                paths += [
                    file for file in files if file.name[0] != "." and not is_private_file(file)
                ]
    return sorted(path.relative_to(code.root).as_posix() for path in paths)


def list_user_source_files(config: Config) -> set[Path]:
    """Return the Python files of `list_project_files`; none if a module is missing or faulty."""
    try:
        code = list_project_files(config)
    except ConfigError:
        return set()
    return {code.root / path for path in code.paths if path.endswith(".py")}


def list_app_files(folder: Path) -> UserCodeBundle:
    """Return the files of a Flower app that has no topology; see `list_project_files`."""
    return _ProjectLister(folder.resolve(), None, {}, None).list_app()


@dataclass(frozen=True)
class DataListing:
    """What some nodes may get of a path with data. All paths begin with that path.

    Attributes:
        files: the files, sorted.
        folders: the folders, also the empty ones, each before its contents.
        withheld: the files and whole folders that they must not get.
        other_readers: the devices elsewhere whose data these are, too.
    """

    files: tuple[Path, ...]
    folders: tuple[Path, ...]
    withheld: tuple[Path, ...]
    other_readers: frozenset[str]


def list_data_files(
    config: Config, path: Path, nodes: Collection[str], private: Iterable[Path | None] = ()
) -> DataListing:
    """Return what `nodes` may get of a file or folder with their data; links are followed.

    Withheld are keys, topologies, hosts files, runs, virtual environments and other nodes' data.
    Formats such as Zarr have hidden files, so in a folder that does not hold the project, only the
    hidden files that are known for secrets are withheld.

    Args:
        config: the topology as the user wrote it.
        path: the data; if it is missing, the listing is empty.
        nodes: the nodes of one machine or container.
        private: further files and folders that must stay.

    Raises:
        OSError: if a folder cannot be read.
        ConfigError: if `app.node_config` is wrong.
    """
    owners = find_data_owners(config)
    staying = {entry.expanduser().resolve() for entry in (*private, config.security.certs) if entry}
    holds_project = (config.folder or Path()).resolve().is_relative_to(path.resolve())
    files, folders, withheld = [], [], []
    readers: set[str] = set()

    def visit(entry: Path, real: Path, above: tuple[Path, ...]) -> None:
        is_folder = entry.is_dir()
        if real in above or not (is_folder or entry.is_file()):  # a loop or a broken link
            return
        is_hidden = bool(above) and entry.name.startswith(".")
        found = _find_owners(real, owners) if not above or entry.is_symlink() else owners.get(real)
        is_foreign = found is not None and found.nodes.isdisjoint(nodes)
        # With data/{edge}, the cloud's data are data/, into which a device's own link may lead.
        if found and found.nodes == {CLOUD} and real not in owners:
            is_foreign = False
        if (
            (real in staying and not (holds_project and not above))
            or (is_hidden and (holds_project or _HIDDEN_SECRET_PATTERN.fullmatch(entry.name)))
            or (holds_project and is_leftover(entry.name))
            or is_foreign
            or (not is_folder and is_private_file(real))
        ):
            withheld.append(entry)
            return
        readers.update(found.nodes if found else ())
        if not is_folder:
            files.append(entry)
            return
        names = sorted(os.listdir(entry))
        if above and is_private_folder(entry, names):
            withheld.append(entry)
            return
        folders.append(entry)
        for name in names:
            child = entry / name
            visit(child, child.resolve() if child.is_symlink() else real / name, (*above, real))

    visit(path, path.resolve(), ())
    others = frozenset(readers.difference(nodes, [CLOUD]))
    return DataListing(tuple(files), tuple(folders), tuple(withheld), others)


class _ProjectLister:
    """Sorts the files below one folder into those for all, those for some nodes, and the rest.

    With `suffixes`, no other file is looked at, and syntax errors are left to the import.
    """

    def __init__(
        self,
        folder: Path,
        patterns: Collection[str] | None,
        owners: Mapping[Path, DataOwners],
        certs: Path | None,
        suffixes: tuple[str, ...] = (),
    ) -> None:
        self._suffixes = suffixes
        self._empty_folders: set[Path] = set()  # those that `_iter_files` has passed
        self._folder = folder
        self._patterns = patterns
        self._owners = owners
        self._certs = certs.resolve() if certs else None
        self._is_included = self._compile("include_files", patterns or ())

    def list_app(self) -> UserCodeBundle:
        """List the folder as a Flower app."""
        project_file = self._folder / "pyproject.toml"
        table = _read_project(project_file).get("tool", {}).get("flwr", {}).get("app", {})
        is_bundled = self._compile("fab-include", table.get("fab-include") or ["*"])
        is_excluded = self._compile("fab-exclude", table.get("fab-exclude", ()))
        files = [
            file
            for file in self._iter_files(self._folder, table.get("fab-include", ()))
            if file == project_file
            or ((is_bundled(file) or self._is_included(file)) and not is_excluded(file))
        ]
        named = {project_file, *(files if table.get("fab-include") else ())}
        requirements = _read_requirements(self._folder)
        if not any(map(_imports_ray, files)):
            requirements = tuple(map(_drop_simulation_extra, requirements))
        bundle = _make_bundle(self._folder.parent, [Path(self._folder.name)], requirements)
        return self._sort_files(replace(bundle, app_name=self._folder.name), files, named)

    def list_modules(self, modules: Iterable[str]) -> UserCodeBundle:
        """List some modules of the folder, and all that they import from it."""
        files_by_source: dict[Path, list[Path]] = {}
        waiting = [*modules]
        while waiting:
            source = find_module_source(self._folder, waiting.pop())
            # hierfl may lie in the folder, as in its repository, but nodes have their own.
            if source is None or source == Path("hierfl") or source in files_by_source:
                continue
            path = self._folder / source
            files_by_source[source] = [*self._iter_files(path)] if path.is_dir() else [path]
            for file in files_by_source[source]:
                waiting += self._list_imports(file)
        files = {file for found in files_by_source.values() for file in found}
        if self._patterns:  # they may name a file beside a module
            files.update(filter(self._is_included, self._iter_files(self._folder)))
        bundle = _make_bundle(self._folder, files_by_source, _read_requirements(self._folder))
        return self._sort_files(bundle, files, ())

    def _list_imports(self, file: Path) -> list[str]:
        if file.suffix != ".py":
            return []
        try:
            package = file.relative_to(self._folder).parts[:-1]
            return [*iter_imported_modules(_read_file(file), package)]
        except SyntaxError as error:
            if self._suffixes:
                return []
            raise ConfigError(
                f"{file}:{error.lineno}", f"has a syntax error: {error.msg}"
            ) from None

    def _sort_files(
        self, bundle: UserCodeBundle, files: Iterable[Path], named: Collection[Path]
    ) -> UserCodeBundle:
        """Return `bundle` with these files; `named` ones need no pattern of `include_files`."""
        paths, left_out = [], []
        node_data = {}
        for file in sorted(files):
            path = file.relative_to(bundle.root).as_posix()
            real = file.resolve()
            if _is_code(path):  # also in a folder of data, since all nodes need the same code
                paths.append(path)
            elif owners := (
                _find_owners(file.parent.resolve() / file.name, self._owners)
                or _find_owners(real, self._owners)
            ):
                if owners.is_read_from_code and not is_private_file(real):
                    node_data[path] = owners.nodes
            elif is_private_file(real):
                continue
            elif self._patterns is None or file in named or self._is_included(file):
                paths.append(path)
            else:
                left_out.append(path)
        return replace(
            bundle,
            paths=tuple(paths),
            node_data=node_data,
            left_out=tuple(left_out),
            empty_folders=dict(self._iter_empty_folders(bundle)),
        )

    def _iter_empty_folders(self, bundle: UserCodeBundle) -> Iterator[tuple[str, frozenset[str]]]:
        for folder in sorted(self._empty_folders):
            relative = folder.relative_to(bundle.root)
            path = relative.as_posix()
            is_inside = any(map(relative.is_relative_to, bundle.sources)) or self._is_included(
                folder
            )
            if not is_inside or "/." in f"/{path}" or not SAFE_PATH_PATTERN.fullmatch(path):
                continue
            if owners := _find_owners(folder.resolve(), self._owners):
                if owners.is_read_from_code:
                    yield path, owners.nodes
            elif self._patterns is None or self._is_included(folder):
                yield path, frozenset()

    def _iter_files(self, start: Path, more_patterns: Iterable[str] = ()) -> Iterator[Path]:
        """Yield the files below a folder, without private folders, backups and hidden files."""
        # As in a shell, only a pattern with the dot names a hidden file; `*` does not.
        patterns = [*(self._patterns or ()), *more_patterns]
        dotted = [text for text in patterns if re.search(r"(^|/)\.[^/]", text)]
        is_named_hidden = self._compile("include_files", dotted)
        for place, folders, names in os.walk(start):
            folder = Path(place)
            has_only_certs = folder.resolve() == self._certs and not any(folder.rglob("*.py"))
            if folder != start and (has_only_certs or is_private_folder(folder, folders + names)):
                folders.clear()
                continue
            folders[:] = [
                name
                for name in folders
                if not is_leftover(name) and (dotted or not name.startswith("."))
            ]
            if not folders and all(name.startswith(".") or is_leftover(name) for name in names):
                self._empty_folders.add(folder)
            for name in names:
                if is_leftover(name) or not name.endswith(self._suffixes or ""):
                    continue
                file = folder / name
                is_hidden = any(part.startswith(".") for part in file.relative_to(start).parts)
                if file.is_file() and (not is_hidden or is_named_hidden(file)):
                    yield file

    def _compile(self, key: str, patterns: Iterable[str]) -> Callable[[Path], bool]:
        """Return a test of files for patterns as in .gitignore, which start at the folder."""
        try:
            spec = GitIgnoreSpec.from_lines(re.sub(r"^\./", "/", text) for text in patterns)
        except (TypeError, ValueError, re.error) as error:
            raise ConfigError(key, f"should be patterns as in .gitignore: {error}") from None
        return lambda file: spec.match_file(file.relative_to(self._folder))


def _make_lister(
    config: Config, folder: Path, modules: Iterable[str], suffixes: tuple[str, ...] = ()
) -> _ProjectLister:
    sources = filter(None, (find_module_source(folder, module) for module in modules))
    owners = find_data_owners(config, [(folder / source).resolve() for source in sources])
    return _ProjectLister(folder, config.include_files, owners, config.security.certs, suffixes)


def _is_code(path: str) -> bool:
    return path.endswith(_CODE_SUFFIXES)


def _list_enclosing(path: Path) -> list[Path]:
    return [path, *path.parents]


def _find_owners(path: Path, owners: Mapping[Path, DataOwners]) -> DataOwners | None:
    """Return the owners of the innermost data that have a resolved path."""
    return next(filter(None, map(owners.get, _list_enclosing(path))), None)


def _locate_modules(config: Config) -> tuple[Path, list[str]] | None:
    """Return the folder and the names of the user's own modules that a topology names, if any."""
    modules_by_root: dict[Path, list[str]] = {}
    for module, key in iter_module_references(config):
        try:
            if (root := find_import_root(module)) is not None:
                modules_by_root.setdefault(root, []).append(module)
        except ModuleNotFoundError:
            folders = " or ".join(map(str, get_search_folders()))
            raise ConfigError(
                key,
                f"there is no module named {module!r} in {folders}",
                "Put it into the folder of the topology.",
            ) from None
    if len(modules_by_root) > 1:
        several = " and ".join(map(str, sorted(modules_by_root)))
        raise ConfigError("", f"the modules that it names are in several folders: {several}")
    return modules_by_root.popitem() if modules_by_root else None


def _imports_ray(file: Path) -> bool:
    """Return whether a file is a module that imports Ray."""
    try:
        names = iter_imported_modules(file.read_bytes(), ()) if file.suffix == ".py" else ()
        return any(name.partition(".")[0] == "ray" for name in names)
    except (OSError, SyntaxError, ValueError):  # such a file cannot be imported
        return False


def _drop_simulation_extra(text: str) -> str:
    """Return a requirement without Flower's extra for simulations, which only installs Ray.

    >>> _drop_simulation_extra("flwr[simulation]>=1.20"), _drop_simulation_extra("a[simulation]")
    ('flwr>=1.20', 'a[simulation]')
    """
    with suppress(InvalidRequirement):  # `parse_requirements` reports it
        requirement = Requirement(text)
        if requirement.name.lower() == "flwr" and "simulation" in requirement.extras:
            requirement.extras.remove("simulation")
            return str(requirement)
    return text


def _make_bundle(root: Path, sources: Iterable[Path], needed: Iterable[str]) -> UserCodeBundle:
    """Return a bundle in which only the extras remain of the requirements of hierfl itself."""
    requirements = []
    extras: set[str] = set()
    for text in needed:
        if match := _HIERFL_REQUIREMENT_PATTERN.match(text):
            extras.update(re.findall(r"[\w.-]+", match["extras"] or ""))
        else:
            requirements.append(text)
    return UserCodeBundle(root, tuple(sorted(sources)), tuple(requirements), tuple(sorted(extras)))


def _read_requirements(root: Path) -> tuple[str, ...]:
    """Return the dependencies in pyproject.toml, which is beside the code or above `src`."""
    for folder in (root, root.parent) if root.name == "src" else (root,):
        if (file := folder / "pyproject.toml").is_file():
            project = _read_project(file).get("project", {})
            is_hierfl = project.get("name") == "hierfl"
            return () if is_hierfl else tuple(map(str, project.get("dependencies", ())))
    return ()


def _read_project(file: Path) -> dict[str, Any]:
    """Return the tables of a pyproject.toml; none if it is missing."""
    try:
        return tomllib.loads(_read_file(file).decode()) if file.is_file() else {}
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(str(file), f"is not valid TOML: {error}") from None


def _read_file(file: Path) -> bytes:
    try:
        return read_user_file(file)
    except OSError as error:
        raise ConfigError(str(file), f"cannot be read: {error.strerror}") from None
