"""A plugin of pytest with which a long run goes on where it was interrupted, or where it failed.

It also notes the seconds of each file, and starts with the files that took longest. With
`--dist loadfile`, it gives each of the `SPREAD_TESTS` to the next free worker.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
from xdist.scheduler import LoadFileScheduling

RECORDED_DURATIONS = Path(__file__).parents[2] / "durations.txt"
"""A copy of the file `.durations` that a whole `make test-slow` leaves beside its progress file."""

SPREAD_TESTS = (
    "tests/manual/test_pages.py::test_the_commands_",
    "tests/released/test_stored_data.py::test_the_data_",
)
"""How the ids of the tests begin that share no fixture, and are too many for one worker."""

ENGINE_TESTS = "tests/system/test_engine"
"""These files share a worker. An engine polls on all cores, so that two starve each other."""


class SpreadingScheduler(LoadFileScheduling):
    """Keeps the tests of a file on one worker, except `SPREAD_TESTS`."""

    def _split_scope(self, nodeid: str) -> str:
        if nodeid.startswith(ENGINE_TESTS):
            return ENGINE_TESTS
        return nodeid if nodeid.startswith(SPREAD_TESTS) else super()._split_scope(nodeid)


def pytest_xdist_make_scheduler(config: pytest.Config, log) -> SpreadingScheduler | None:
    return SpreadingScheduler(config, log) if config.getoption("dist") == "loadfile" else None


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--progress",
        type=Path,
        help="a file of the tests that have passed, which are left out; deleted when all have",
    )


def pytest_configure(config: pytest.Config) -> None:
    if file := config.getoption("--progress"):
        config.pluginmanager.register(ProgressFile(file.resolve(), hasattr(config, "workerinput")))


class ProgressFile:
    """Notes each test as soon as it has passed. With pytest-xdist, only the main process writes."""

    def __init__(self, file: Path, is_worker: bool) -> None:
        self._file = file
        self._is_worker = is_worker
        self._earlier = {*file.read_text("utf-8").splitlines()} if file.exists() else set()
        self._not_passed = set[str]()
        self._seconds = Counter[str]()

    @pytest.hookimpl(trylast=True)  # after the tiers were chosen from all cases
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if item.nodeid not in self._earlier]
        recorded = RECORDED_DURATIONS.read_text("utf-8").splitlines()
        seconds = {file: float(number) for number, file in map(str.split, recorded)}
        items.sort(key=lambda item: -seconds.get(item.nodeid.partition("::")[0], 0))
        # These come last, so that they fill the time until the other workers are done.
        items.sort(key=lambda item: item.nodeid.startswith(SPREAD_TESTS))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid.partition("::")[0]] += report.duration
        if not report.passed:
            self._not_passed.add(report.nodeid)
        if report.when == "teardown" and not (self._is_worker or report.nodeid in self._not_passed):
            self._file.parent.mkdir(parents=True, exist_ok=True)
            with self._file.open("a", encoding="utf-8") as lines:
                print(report.nodeid, file=lines)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._seconds and not (self._earlier or self._is_worker):
            lines = (f"{seconds:.0f} {file}\n" for file, seconds in self._seconds.most_common())
            self._file.parent.mkdir(parents=True, exist_ok=True)
            self._file.with_suffix(".durations").write_text("".join(lines), "utf-8")
        if self._earlier and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
        if session.exitstatus == pytest.ExitCode.OK and not self._is_worker:
            self._file.unlink(missing_ok=True)

    def pytest_terminal_summary(self, terminalreporter) -> None:
        if self._earlier:
            terminalreporter.write_line(
                f"{len(self._earlier)} more had passed before: {self._file}"
            )
