"""A name becomes public only through a line in unreleased.txt, and only if the manual shows it."""

from __future__ import annotations

import re
from pathlib import Path

from tests.released.kept_names import is_kept
from tests.released.names import list_exported_names, read_names, read_public_names

DOCS = Path(__file__).parents[2] / "docs"


def test_packages_export_only_public_names() -> None:
    assert not {*list_exported_names()} - read_public_names()


def test_each_new_name_exists_and_the_manual_shows_it() -> None:
    pages = [page for page in DOCS.rglob("*.md") if page.name != "architecture.md"]
    text = "".join(page.read_text(encoding="utf-8") for page in pages)
    code = " ".join(re.findall(r"(?s)```.*?```|`[^`]+`", text))
    for name in read_names("unreleased.txt"):
        assert is_kept(name), name
        assert re.search(rf"\b{name.rpartition('.')[2]}\b", code), name
