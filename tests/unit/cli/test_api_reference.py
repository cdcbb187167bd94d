"""The reference that `hierfl docs api` shows."""

from __future__ import annotations

from hierfl.cli.api_reference import expand_reference
from hierfl.package_paths import SOURCE_DIR


def test_the_reference_has_signatures_and_docstrings_in_place_of_directives() -> None:
    text = expand_reference((SOURCE_DIR / "docs/reference/api.md").read_text(encoding="utf-8"))
    assert ":::" not in text
    assert "members:" not in text
    assert " at 0x" not in text
    assert "### hierfl.load_run\n\nload_run(" in text
    assert "### hierfl.errors.HierflError" in text
    assert "\n    predict(" in text
