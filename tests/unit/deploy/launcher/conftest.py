from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.deploy.launcher.federation import Federation, Launch


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[Launch]:
    started: list[Federation] = []

    def launch(*sets: str) -> Federation:
        started.append(Federation(tmp_path, *sets))
        return started[-1]

    yield launch
    for process in started:
        process.launcher.kill()
        process.launcher.communicate()
        process.listener.close()
