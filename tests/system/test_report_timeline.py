"""The report's timeline in a real browser, from constructed rows."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.machines.browser import CLIPPED_TEXTS, chromium
from tests.support.samples.timelines import FAST, make_rows, render

pytestmark = [pytest.mark.system, pytest.mark.slow(cases=None)]

SHARES = """[...document.querySelectorAll('.lane.slow i')].map(part =>
  part.getBoundingClientRect().width / part.parentNode.getBoundingClientRect().width)"""


@pytest.mark.parametrize("count", [6, 100])
def test_the_straggler_is_to_scale_and_no_name_is_clipped(tmp_path: Path, count: int) -> None:
    name = "<b>a-raspberry-pi-with-a-very-long-name</b>"
    devices = {f"east-{index}": FAST for index in range(count - 1)} | {name: (0.25, 0.5)}
    file = tmp_path / "report.html"
    file.write_text(render(tmp_path, make_rows(devices)), "utf-8")
    with chromium() as tab:
        for width in (320, 800, 1280):
            tab.open(file.as_uri(), width)
            tab.wait_for(f"document.querySelectorAll('.lane').length === {count + 2}")
            tab.reload()
            assert tab.value(CLIPPED_TEXTS) == []
            assert tab.text(".lane.slow > span") == name
            assert tab.value(SHARES) == pytest.approx([0.25, 0.5, 0.25], abs=0.01)
            tab.picture(tmp_path / f"{width}.png", ".timeline-text", ".timeline")
        assert tab.value("document.querySelector('.timeline').offsetHeight") < 800  # one screen
        assert tab.complaints == []
