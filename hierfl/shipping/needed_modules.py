"""Finds the modules that the user's code cannot do without."""

from __future__ import annotations

import ast
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hierfl.code_copy import is_user_file, read_user_file
from hierfl.config.user_modules import iter_imported_modules


class _OptionalCodeRemover(ast.NodeTransformer):
    """Takes out the statements `try` and `if`, whose imports may fail or never run."""

    def visit(self, node: ast.AST) -> ast.AST:
        if isinstance(node, ast.Try | ast.If):
            return ast.Pass()
        return self.generic_visit(node)


def list_module_files(folder: Path, module: str) -> list[Path]:
    """Return the files in a folder that run when a module is imported: its own, and packages'."""
    path = folder
    files = []
    for part in module.split("."):
        path /= part
        files.append(path / "__init__.py")
    files.append(path.with_name(f"{path.name}.py"))
    return [*filter(is_user_file, files)]


def find_needed_modules(folder: Path, modules: Iterable[str]) -> set[Path]:
    """Return the files of some modules, and of what they import outside of `try` and `if`."""
    needed: set[Path] = set()
    waiting = [*modules]
    while waiting:
        for file in {*list_module_files(folder, waiting.pop())} - needed:
            needed.add(file)
            with suppress(OSError, SyntaxError, ValueError):  # the import reports the details
                tree = _OptionalCodeRemover().visit(ast.parse(read_user_file(file)))
                package = file.relative_to(folder).parts[:-1]
                waiting += iter_imported_modules(ast.unparse(tree).encode(), package)
    return needed
