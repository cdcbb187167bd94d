"""Tells which files of a project Git ignores, and by which rule.

The rules are read here, because `git check-ignore` would not do: the container that runs
`hierfl compose` has no Git, and a project need not be a repository yet. Git is asked only for what
no file of rules says: where the user's own rules are, and which files are tracked all the same.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from pathspec import GitIgnoreSpec

_END_MARK = "\x01"
"""Ends each pattern and each path, or pathspec would also match all that lies below a match."""


@dataclass(frozen=True, eq=False)
class _IgnoreRule:
    """A line of a .gitignore, whose pattern starts at `folder`; `name` is its last part."""

    folder: Path
    name: str
    spec: GitIgnoreSpec
    is_negation: bool
    is_for_folders: bool

    @property
    def matches_any_name(self) -> bool:
        """Whether the rule is like `*` or `runs/**`."""
        return not self.name.strip("*")

    @cached_property
    def _prefix(self) -> str:
        return self.folder.as_posix().removesuffix("/") + "/"

    def match_path(self, path: str, is_folder: bool) -> bool:
        """Return whether the pattern matches this very POSIX path, which lies below `folder`."""
        if self.is_for_folders and not is_folder:
            return False
        return self.spec.match_file(path.removeprefix(self._prefix) + _END_MARK)


class GitIgnoreRules:
    """The rules of all .gitignore files, of .git/info/exclude and of the user's global excludes.

    A project may lie in an ignored folder of another repository, which says nothing about its
    single files. So the project's folder is never ignored, and a rule like `*` that hits that
    folder or a named file from above the project does not count.

    Args:
        project: the project's folder, as an absolute path.
        named_files: the files in that folder that the user has chosen by other means.
    """

    def __init__(self, project: Path, named_files: Iterable[Path]) -> None:
        self._rules_by_folder: dict[Path, list[_IgnoreRule]] = {}
        self._tracked_by_top: dict[Path, set[str]] = {}
        self._names_by_folder: dict[Path, tuple[str, ...]] = {}
        self._void_rules: set[_IgnoreRule] = set()
        self._own_places = {project, *project.parents}
        files = {*named_files}
        for place in self._own_places.union(files, *(file.parents for file in files)):
            rule = self._find_ignoring_rule(place, place not in files)
            while rule and rule.matches_any_name and rule.folder in project.parents:
                self._void_rules.add(rule)
                rule = self._find_ignoring_rule(place, place not in files)

    def list_ignored_names(self, file: Path) -> tuple[str, ...]:
        """Return the names by which Git ignores a file; none if it does not.

        These are the name of the file or of its ignored folder, and the name in the rule, such as
        `*.pt`. For a rule like `*`, the second name is that of the folder that the rule empties.
        """
        names = self._list_names(file, is_folder=False)
        if names and self._is_tracked(file):
            return ()
        return names

    def _list_names(self, path: Path, is_folder: bool) -> tuple[str, ...]:
        if path in self._own_places or path == path.parent:
            return ()
        # Git does not look into an ignored folder, whatever `!` says.
        if names := self._list_folder_names(path.parent):
            return names
        rule = self._find_ignoring_rule(path, is_folder)
        if rule is None:
            return ()
        if rule.matches_any_name:
            return (path.name, path.parent.name)
        return (path.name, rule.name)

    def _list_folder_names(self, folder: Path) -> tuple[str, ...]:
        if folder not in self._names_by_folder:
            names = self._list_names(folder, is_folder=True)
            if names and _is_repository(folder) and self._is_tracked(folder):  # a submodule
                names = ()
            self._names_by_folder[folder] = names
        return self._names_by_folder[folder]

    def _find_ignoring_rule(self, path: Path, is_folder: bool) -> _IgnoreRule | None:
        if path == path.parent:
            return None
        text = path.as_posix()
        for rule in reversed(self._list_rules(path.parent)):
            if rule not in self._void_rules and rule.match_path(text, is_folder):
                if rule.is_negation:
                    return None
                return rule
        return None

    def _list_rules(self, folder: Path) -> list[_IgnoreRule]:
        """Return the rules for the entries of a folder; the last one that matches decides."""
        if folder not in self._rules_by_folder:
            rules: list[_IgnoreRule] = []
            if _is_repository(folder):
                rules += _iter_rules(_locate_global_excludes(folder), folder)
                rules += _iter_rules(_locate_git_folder(folder) / "info/exclude", folder)
            elif folder != folder.parent:
                rules += self._list_rules(folder.parent)
            rules += _iter_rules(folder / ".gitignore", folder)
            self._rules_by_folder[folder] = rules
        return self._rules_by_folder[folder]

    def _is_tracked(self, path: Path) -> bool:
        """Return whether the repository whose rule ignores a path tracks it all the same."""
        top = next(filter(_is_repository, path.parents), None)
        # What an ignored clone tracks says nothing to the repository around it.
        if top is None or self._list_folder_names(top):
            return False
        if top not in self._tracked_by_top:
            self._tracked_by_top[top] = {*_ask_git(top, "ls-files", "-z").split("\0")}
        return path.relative_to(top).as_posix() in self._tracked_by_top[top]


def _is_repository(folder: Path) -> bool:
    return os.path.exists(folder / ".git")


def _iter_rules(file: Path, folder: Path) -> Iterator[_IgnoreRule]:
    for text in _read_text(file).splitlines():
        line = re.sub(r"(?<!\\) +$", "", text)
        pattern = line.removeprefix("!").removesuffix("/")
        if not pattern or line.startswith("#"):
            continue
        name = re.sub(r"\\(.)", r"\1", pattern.rpartition("/")[2])
        if name == "**":
            pattern += "/*"
        with suppress(ValueError, re.error):  # Git skips such a line, too
            spec = GitIgnoreSpec.from_lines([pattern + _END_MARK])
            yield _IgnoreRule(folder, name, spec, line.startswith("!"), line.endswith("/"))


def _locate_git_folder(top: Path) -> Path:
    """Return a repository's .git folder, to which a worktree or a submodule only points."""
    folder = top / ".git"
    if pointer := _read_text(folder):
        folder = top / pointer.removeprefix("gitdir:").strip()
    return folder / _read_text(folder / "commondir").strip()


def _locate_global_excludes(top: Path) -> Path:
    if configured := _ask_git(top, "config", "-z", "--path", "core.excludesFile").rstrip("\0"):
        return top / configured
    settings = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(settings, "git/ignore")


def _read_text(file: Path) -> str:
    try:
        return file.read_text("utf-8-sig", "surrogateescape")
    except OSError:
        return ""


def _ask_git(top: Path, *arguments: str) -> str:
    """Return what Git prints for a repository; "" if Git is missing, or refuses to read it."""
    # A repository's settings can name a program that watches its files, which must not start.
    command = ["git", "-c", "core.fsmonitor=", *arguments]
    try:
        done = subprocess.run(
            command, cwd=top, stdin=subprocess.DEVNULL, capture_output=True, check=False
        )
    except OSError:
        return ""
    return os.fsdecode(done.stdout)
