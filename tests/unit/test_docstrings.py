"""Public methods are described: in their class, or in what it overrides or implements."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("hierfl", "clients", "edge", "cloud", "deploy")
ELSEWHERE = {"ABC", "Exception", "Generic", "NamedTuple", "Protocol", "object"}
"""Bases from other packages that have no methods of ours.

The methods of any other foreign base count as described in the package of that base.
"""


def classes() -> Iterator[tuple[Path, ast.ClassDef]]:
    for package in PACKAGES:
        for file in (ROOT / package).rglob("*.py"):
            if not file.name.endswith("_pb2.py"):
                for node in ast.walk(ast.parse(file.read_text())):
                    if isinstance(node, ast.ClassDef):
                        yield file.relative_to(ROOT), node


def name_of(base: ast.expr) -> str:
    base = base.value if isinstance(base, ast.Subscript) else base
    return base.attr if isinstance(base, ast.Attribute) else getattr(base, "id", "")


def test_public_methods_are_described() -> None:
    found = list(classes())
    bases = {node.name: [name_of(base) for base in node.bases] for _, node in found}
    described = {
        (node.name, method.name)
        for _, node in found
        for method in node.body
        if isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef) and ast.get_docstring(method)
    }
    implemented = {method for name, method in described if "Protocol" in bases[name]}

    def is_described(name: str, method: str) -> bool:
        if name not in bases:
            return name not in ELSEWHERE
        return (name, method) in described or any(is_described(b, method) for b in bases[name])

    missing = [
        f"{file}:{method.lineno}: {node.name}.{method.name}"
        for file, node in found
        if not node.name.startswith("_")
        for method in node.body
        if isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef)
        and not method.name.startswith("_")
        and method.name not in implemented
        and (node.name, method.name) not in described
        # Two modules may have a class of the same name, so take the bases from the class itself.
        and not any(is_described(name_of(base), method.name) for base in node.bases)
    ]
    assert missing == []
