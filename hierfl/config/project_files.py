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
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from pathspec import GitIgnoreSpec

from hierfl.code_copy import compute_once
from hierfl.config.code_bundle import SAFE_PATH_PATTERN, UserCodeBundle, is_code, read_project_file
from hierfl.config.data_owners import DataOwners, find_data_owners
from hierfl.config.private_files import is_leftover, is_private_file, is_private_folder
from hierfl.config.project_dependencies import (
    drop_simulation_extra,
    imports_ray,
    make_bundle,
    read_pyproject,
    read_requirements,
)
from hierfl.config.schema import Config
from hierfl.config.user_modules import (
    find_import_root,
    find_module_source,
    iter_imported_modules,
    iter_module_references,
)
from hierfl.errors import ConfigError
from hierfl.loader import get_search_folders

_SETTINGS_SUFFIXES = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg")
_VERSION_SUFFIXES = (".py", *_SETTINGS_SUFFIXES)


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
        if is_code(path) or staying.isdisjoint(_list_enclosing((bundle.root / path).resolve()))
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
        table = read_pyproject(project_file).get("tool", {}).get("flwr", {}).get("app", {})
        is_bundled = self._compile("fab-include", table.get("fab-include") or ["*"])
        is_excluded = self._compile("fab-exclude", table.get("fab-exclude", ()))
        files = [
            file
            for file in self._iter_files(self._folder, table.get("fab-include", ()))
            if file == project_file
            or ((is_bundled(file) or self._is_included(file)) and not is_excluded(file))
        ]
        named = {project_file, *(files if table.get("fab-include") else ())}
        requirements = read_requirements(self._folder)
        if not any(map(imports_ray, files)):
            requirements = tuple(map(drop_simulation_extra, requirements))
        bundle = make_bundle(self._folder.parent, [Path(self._folder.name)], requirements)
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
        bundle = make_bundle(self._folder, files_by_source, read_requirements(self._folder))
        return self._sort_files(bundle, files, ())

    def _list_imports(self, file: Path) -> list[str]:
        if file.suffix != ".py":
            return []
        try:
            package = file.relative_to(self._folder).parts[:-1]
            return [*iter_imported_modules(read_project_file(file), package)]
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
            if is_code(path):  # also in a folder of data, since all nodes need the same code
                paths.append(path)
            elif owners := (
                find_owners(file.parent.resolve() / file.name, self._owners)
                or find_owners(real, self._owners)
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
            if owners := find_owners(folder.resolve(), self._owners):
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


def _list_enclosing(path: Path) -> list[Path]:
    return [path, *path.parents]


def find_owners(path: Path, owners: Mapping[Path, DataOwners]) -> DataOwners | None:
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
