"""Walks a user's code, and lists each file with its route: who gets the file, and why.

`file_rules` decides the routes. A file "travels" if it is sent to another machine.

The candidates are a Flower app's folder, or the modules that a topology names and the files that
`include_files` names, with what they import from the same folder; a package counts as a whole.
Installed packages are not listed: they must be installed at the destination.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from hierfl.code_copy import compute_once
from hierfl.config.schema import Config
from hierfl.config.user_modules import find_module_source, iter_imported_modules
from hierfl.errors import ConfigError
from hierfl.quoting import escape_unprintable
from hierfl.shipping.code_bundle import (
    SAFE_PATH_PATTERN,
    UserCodeBundle,
    is_code,
    read_project_file,
)
from hierfl.shipping.file_routes import CERTAIN_REASONS, FileReason, FileRoute
from hierfl.shipping.file_rules import FileRules
from hierfl.shipping.folder_entry import FolderEntry
from hierfl.shipping.needed_modules import find_needed_modules
from hierfl.shipping.private_files import has_private_key, read_head
from hierfl.shipping.project_dependencies import read_dependencies


def list_project_files(config: Config, private: Iterable[Path | None] = ()) -> UserCodeBundle:
    """Return the files of a topology's code; see `FileRules` for the arguments.

    Raises:
        ConfigError: if a module is missing or has a syntax error, or a pattern is not valid.
    """
    return list_code_files(FileRules.from_config(config, private))


def list_code_files(rules: FileRules, suffixes: tuple[str, ...] = ()) -> UserCodeBundle:
    """Return the files of a project. Within `freeze_user_code`, the list stays as it first was.

    With `suffixes`, no other file is looked at, and syntax errors are left to the import.

    Raises:
        ConfigError: if a module cannot be read, or has a syntax error.
    """
    return compute_once(f"{rules.key} {suffixes}", _CodeWalker(rules, suffixes).list_files)


class _CodeWalker:
    """Walks a project's folder once, and collects the route of each file; see `list_code_files`."""

    def __init__(self, rules: FileRules, suffixes: tuple[str, ...]) -> None:
        self._rules = rules
        self._folder = rules.folder
        self._suffixes = suffixes
        self._sources: set[Path] = set()
        self._routes: dict[Path, FileRoute] = {}
        self._folders: set[Path] = set()  # the keys of `_routes` that are empty or withheld folders
        self._passed: set[str] = set()  # all that a pattern could have matched

    def list_files(self) -> UserCodeBundle:
        """Walk the project."""
        rules = self._rules
        self._add_modules(rules.modules, is_named=False)
        if rules.is_app or (rules.modules and rules.included):
            modules = [*self._visit(FolderEntry(self._folder), only_named=not rules.is_app)]
            for file in filter(rules.included.match_path, modules):
                self._add_modules(self._iter_needs(file), is_named=True)

        root = self._folder.parent if rules.is_app else self._folder
        sources = [Path(self._folder.name)] if rules.is_app else sorted(self._sources)
        sent = [path for path, route in self._routes.items() if not route.stays]
        requirements: tuple[str, ...] = ()
        extras: tuple[str, ...] = ()
        if sources:
            app_files = sent if rules.is_app else None
            requirements, extras = read_dependencies(self._folder, app_files)
        routes = {}
        for path, route in sorted(self._routes.items()):
            name = path.relative_to(root).as_posix()
            if path in self._folders:
                name += "/"
            routes[name] = route
        return UserCodeBundle(
            root,
            tuple(sources),
            requirements,
            extras,
            routes=routes,
            app_name=self._folder.name if rules.is_app else "",
            warnings=tuple(map(escape_unprintable, self._iter_warnings())),
            ignored_imports=self._list_ignored_imports(root, in_functions=True),
            ignored_top_imports=self._list_ignored_imports(root, in_functions=False),
            modules_with_keys=tuple(
                file.relative_to(root).as_posix() for file in sent if self._has_unlisted_key(file)
            ),
        )

    def _has_unlisted_key(self, file: Path) -> bool:
        """Return whether a file is a module with a private key, which no pattern names."""
        if file.suffix != ".py" or self._rules.included.has_text(f"/{file.name}/", file):
            return False
        return has_private_key(read_head(file))

    def _list_ignored_imports(self, root: Path, in_functions: bool) -> tuple[str, ...]:
        """Return the modules that Git ignores, although the code imports them."""
        ignored = {
            file
            for file, route in self._routes.items()
            if route.reason is FileReason.IGNORED and is_code(file.name)
        }
        if not ignored:
            return ()
        modules = self._rules.named_modules
        needed = find_needed_modules(self._folder, modules, in_functions=in_functions)
        return tuple(file.relative_to(root).as_posix() for file in sorted(ignored & needed))

    def _add_modules(self, modules: Iterable[str], is_named: bool) -> None:
        """Add some modules of the folder, and all that they import from it."""
        waiting = [*modules]
        while waiting:
            source = find_module_source(self._folder, waiting.pop())
            # hierfl may lie in the folder, as in its repository, but nodes have their own.
            if source is None or source == Path("hierfl") or source in self._sources:
                continue
            self._sources.add(source)
            for file in self._visit(FolderEntry(self._folder / source)):
                # A pattern may match a script that nothing imports.
                waiting += self._list_imports(file, is_strict=not (is_named or self._suffixes))

    def _iter_needs(self, file: Path) -> Iterator[str]:
        """Yield a named module and its imports; outside of a package, also those beside it."""
        *package, name = file.relative_to(self._folder).with_suffix("").parts
        imports = self._list_imports(file, is_strict=False)
        yield from imports
        if not any("." in part for part in (*package, name)):
            yield from (".".join([*package, module]) for module in (name, *imports))

    def _list_imports(self, file: Path, is_strict: bool) -> list[str]:
        try:
            package = file.relative_to(self._folder).parts[:-1]
            return [*iter_imported_modules(read_project_file(file), package)]
        except SyntaxError as error:
            if not is_strict:
                return []
            raise ConfigError(
                f"{file}:{error.lineno}", f"has a syntax error: {error.msg}"
            ) from None

    def _visit(self, entry: FolderEntry, only_named: bool = False) -> Iterator[Path]:
        """Note the routes of an entry and of all below it; yield the Python files that travel."""
        path = entry.path
        if not (entry.is_folder or path.name.endswith(self._suffixes or "")):
            return
        relative = path.relative_to(self._folder).as_posix()
        if self._rules.included:
            folder_mark = "/" if entry.is_folder else ""
            self._passed.add(relative + folder_mark)
        is_candidate = not only_named or self._rules.included.match_path(path)
        if not (is_candidate or entry.is_folder):
            return
        route, children = self._route_and_list(entry)
        if children is not None:
            for child in children:
                yield from self._visit(child, only_named)
            if self._suffixes or not (is_candidate and _is_sendable_empty_folder(entry, relative)):
                return
            route = self._rules.route_empty_folder(entry)
        yield from self._record_route(entry, route, is_candidate)

    def _route_and_list(self, entry: FolderEntry) -> tuple[FileRoute, list[FolderEntry] | None]:
        """Return an entry's route, and its children; None unless it is a folder that is entered."""
        try:
            is_imported = bool(self._sources) and is_code(entry.path.name)
            route = self._rules.route(entry, is_imported=is_imported)
            children = [*entry.iter_children()] if entry.is_folder and not route.stays else None
        except OSError:
            return FileRoute(FileReason.UNREADABLE), None
        return route, children

    def _record_route(
        self, entry: FolderEntry, route: FileRoute, is_candidate: bool
    ) -> Iterator[Path]:
        """Store a candidate's route, and yield its path if it is a Python file that travels.

        A linked or unreadable folder is also stored if `include_files` could match a file in it.
        """
        path = entry.path
        if route.reason in (FileReason.LINKED_FOLDER, FileReason.UNREADABLE):
            is_candidate = is_candidate or self._rules.included.can_match_in(path)
        if is_candidate:
            self._routes[path] = route
            if entry.is_folder:
                self._folders.add(path)
            # What Git ignores still runs on this machine, so its imports belong to the code.
            elif path.suffix == ".py" and (not route.stays or route.reason is FileReason.IGNORED):
                yield path

    def _iter_warnings(self) -> Iterator[str]:
        """Yield a sentence for each entry of `include_files` that does not do what it says."""
        included = self._rules.included
        for pattern in included.list_unmatched(self._passed):
            if self._rules.is_app or self._rules.modules:
                yield f"include_files: {pattern} matches no file; patterns start at {self._folder}"
            else:
                yield f"include_files: {pattern} is not sent, since none of your modules is"
        for path, route in self._routes.items():
            if route.reason in CERTAIN_REASONS and included.has_text(f"/{path.name}/", path):
                fate = "stays behind" if route.stays else "goes only to its own nodes"
                name = path.relative_to(self._folder).as_posix()
                yield f"include_files names {name}, which {fate}: {route.reason}"


def _is_sendable_empty_folder(folder: FolderEntry, relative: str) -> bool:
    """Return whether a folder has no visible entries, and a relative path that may be sent."""
    is_empty = all(name.startswith(".") or name == "__pycache__" for name in folder.names)
    can_be_sent = "/." not in f"/{relative}" and SAFE_PATH_PATTERN.fullmatch(relative)
    return is_empty and bool(can_be_sent)
