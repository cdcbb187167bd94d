"""No file uses a test file: what tests share is in helper modules and fixtures."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

# The text is searched, not the syntax tree: topologies and subprocesses name modules in strings.
DOTTED_NAME = re.compile(r"tests(?:\.\w+)*?\.test_\w+")
FROM_IMPORT = re.compile(r"from ((?:tests\b|\.)[\w.]*) import (\([^)]*\)|.*)")


def find_test_modules(text: str) -> set[str]:
    """Return the test modules that a file's text imports or names."""
    found = set(DOTTED_NAME.findall(text))
    for package, names in FROM_IMPORT.findall(text):
        if ".test_" in package:
            found.add(package)
        else:
            found |= {f"{package}.{name}" for name in re.findall(r"\btest_\w+", names)}
    return found


def test_no_file_uses_another_test_file() -> None:
    files = {*ROOT.glob("tests/**/*.py"), *ROOT.glob("benchmarks/**/*.py")}
    files.remove(Path(__file__))  # it has the samples below
    uses = []
    for file in sorted(files):
        path = file.relative_to(ROOT)
        own_name = ".".join(path.with_suffix("").parts)
        used = find_test_modules(file.read_text(encoding="utf-8")) - {own_name}
        uses += [f"{path} uses {module}" for module in sorted(used)]
    assert not uses, (
        "Move what these share into a helper module or conftest.py; see tests/README.md."
    )


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("from tests.unit.test_a import run", 1),
        ("import tests.test_a as other", 1),
        ("from tests.unit import (\n    nets,\n    test_a,\n    test_b,\n)", 2),
        ("from .test_a import run", 1),
        ("from .. import test_a", 1),
        ('"model=tests.unit.test_a:build"', 1),
        ("from tests.unit.nets import latest_net\ndef test_a(): ...", 0),
        ("# see tests/unit/test_a.py", 0),
    ],
)
def test_each_kind_of_use_is_found(text: str, count: int) -> None:
    assert len(find_test_modules(text)) == count
