"""The summary in the tutorial on containers, whose commands only `make test-containers` runs."""

from __future__ import annotations

import re
from pathlib import Path

from hierfl.cloud.views.summary import format_summary_lines
from tests.manual.pages import ROOT, blocks
from tests.manual.reader import is_shown
from tests.unit.cloud.views.events import CONFIG, finished


def test_the_tutorial_shows_lines_that_a_summary_has(tmp_path: Path) -> None:
    page = (ROOT / "docs/tutorial-containers.md").read_text()
    shown = next(block.text for block in blocks(page) if block.kind == "text")
    printed = "\n".join(format_summary_lines(finished().summary, tmp_path, CONFIG))
    shown = re.sub(r"[0-9a-f]{64}|\b[kMG]B\b", "...", shown)
    assert is_shown(shown, printed, with_numbers=False), printed
