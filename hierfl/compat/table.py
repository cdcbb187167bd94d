"""Reads the table of earlier releases' import paths, and answers where each one leads today."""

from __future__ import annotations

import functools

from hierfl.compat import former_names


class FormerNameTable:
    """The lines of a text in the format of `hierfl.compat.former_names`.

    Attributes:
        modules: former module -> present module.
        names: former module -> former name -> `module:name` of its present place.

    Raises:
        ValueError: if a line maps neither a module to a module nor a name to a name.
    """

    def __init__(self, text: str) -> None:
        self.modules: dict[str, str] = {}
        self.names: dict[str, dict[str, str]] = {}
        for line in text.splitlines():
            match line.partition("#")[0].split():
                case []:
                    pass
                case [former, present] if ":" not in former + present:
                    self.modules[former] = present
                case [former, present] if ":" in former and ":" in present:
                    module, _, name = former.partition(":")
                    self.names.setdefault(module, {})[name] = present
                case _:
                    raise ValueError(f"not a line of the table of former names: {line!r}")

    def find_successor(self, module: str) -> str | None:
        """Return the present name of a module by its own line, or else by its nearest package's."""
        package = module
        while package and package not in self.modules:
            package = package.rpartition(".")[0]
        if not package:
            return None
        successor = self.modules[package] + module.removeprefix(package)
        # A module of a renamed package may have moved once more since.
        return self.modules.get(successor, successor)

    def has_modules_in(self, package: str) -> bool:
        """Return whether the table has former modules below a name."""
        return any(module.startswith(f"{package}.") for module in (*self.modules, *self.names))


@functools.cache
def read_table() -> FormerNameTable:
    """Return the table of `hierfl.compat.former_names`."""
    return FormerNameTable(former_names.TABLE)
