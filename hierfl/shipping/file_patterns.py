"""The patterns of `include_files`, `fab-include` and `fab-exclude`, as in .gitignore."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from pathlib import Path

from pathspec import GitIgnoreSpec

from hierfl.errors import ConfigError


class FilePatterns:
    """A list of patterns as in .gitignore, which are relative to a folder.

    Args:
        key: the configuration key that holds the patterns, for error messages.
        patterns: the patterns.
        folder: the absolute path of the folder at which the patterns start.

    Raises:
        ConfigError: if a pattern is not valid.
    """

    def __init__(self, key: str, patterns: Iterable[str], folder: Path) -> None:
        self._prefix = os.path.join(folder, "")
        try:
            lines = [(text, re.sub(r"^(!?)\./", r"\1/", text)) for text in patterns]
            self._all = GitIgnoreSpec.from_lines(line for _, line in lines)
            self._specs_by_pattern = {
                text: GitIgnoreSpec.from_lines([line.removeprefix("!")]) for text, line in lines
            }
        except (TypeError, ValueError, re.error) as error:
            raise ConfigError(key, f"should be patterns as in .gitignore: {error}") from None
        self._spellings = {
            text: "//" + re.sub(r"\\(.)", r"\1", line).strip("/") + "/"
            for text, line in lines
            if not line.startswith("!")
        }

    def __bool__(self) -> bool:
        return bool(self._specs_by_pattern)

    def match_path(self, path: Path) -> bool:
        """Return whether the patterns choose a path."""
        return bool(self) and self._match(self._all, path)

    def has_text(self, text: str, file: Path | None = None, but_not: Path | None = None) -> bool:
        """Return whether a pattern spells out a text, in which `/` is the start or end of a name.

        `//` is the start of a pattern. With `file`, only the patterns count that choose `file` and
        do not choose `but_not`.

        >>> patterns = FilePatterns("", ["lab/*.key"], Path.cwd())
        >>> [patterns.has_text(text, Path("lab/a.key")) for text in ("/lab/", ".key/", "/a.key/")]
        [True, True, False]
        """
        found = [
            self._specs_by_pattern[pattern]
            for pattern, spelling in self._spellings.items()
            if text in spelling
        ]
        if file is None:
            return bool(found)
        if but_not is not None:
            found = [spec for spec in found if not self._match(spec, but_not)]
        return any(self._match(spec, file) for spec in found) and self.match_path(file)

    def spell_path(self, path: Path) -> str:
        """Return the text with which `has_text` finds a pattern that spells out a whole path.

        For a path outside of the folder, the text has only the path's last name.
        """
        relative = Path(os.path.abspath(path).removeprefix(self._prefix))
        return f"/{path.name}/" if relative.is_absolute() else f"//{relative.as_posix()}/"

    def can_match_in(self, folder: Path) -> bool:
        """Return whether a pattern would choose a file of the right name in a folder."""
        return any(self.match_path(folder / Path(text).name) for text in self._spellings)

    def list_unmatched(self, paths: Collection[str]) -> list[str]:
        """Return the patterns that match none of some relative paths; folders end in `/`."""
        return [
            text
            for text, spec in self._specs_by_pattern.items()
            if not any(map(spec.match_file, paths))
        ]

    def _match(self, spec: GitIgnoreSpec, path: Path) -> bool:
        # Data outside of the folder are matched by their absolute path, and so by their name.
        return spec.match_file(os.path.abspath(path).removeprefix(self._prefix))


def escape_pattern(path: str) -> str:
    """Return the pattern that matches only this relative path."""
    return "/" + re.sub(r"([][*?\\]| $)", r"\\\1", path)
