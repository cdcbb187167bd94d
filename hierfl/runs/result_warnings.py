"""The one list of warnings about a run's result, and its forms in the run folder.

The cloud collects the list while it runs, and ends it with what the summary itself shows. The
terminal, the report and `hierfl.run` all get it from `list_result_warnings`.
"""

from __future__ import annotations

import json
import logging
import re
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hierfl.file_names import RunFiles
from hierfl.process.replace_file import replace_file
from hierfl.quoting import escape_unprintable
from hierfl.runs.baseline_file import read_baseline_record
from hierfl.runs.best_evaluation import read_best_evaluation
from hierfl.runs.code_record import describe_mixed_code, read_code_record
from hierfl.runs.metric_keys import get_summary_metrics
from hierfl.units import format_metric, join_names

log = logging.getLogger(__name__)

WARNING_PREFIX = "warning: "
"""What a warning begins with in the terminal; the list's lines do not have it."""

MAX_WARNINGS = 100
MAX_SIMILAR_WARNINGS = 5
"""The most warnings that are kept: in all, and among warnings that differ only in their numbers.

The limits keep the list readable if a fault recurs in each round or at each node.
"""

OVERFLOW_WARNING = "there were more warnings than are kept here; the cloud has printed them"

_WARNING_KEY_TYPES: dict[str, type | tuple[type, ...]] = {
    "no_metric": str,
    "conversions": (list, tuple),
    "absences": str,
    "failures": Mapping,
    "unchanged": (list, tuple),
    "worse_than_former": Mapping,
}
"""The keys of a summary that imply warnings. A value of another type is a metric, or is damaged."""


class ResultWarnings:
    """Collects the warnings about a run's result at the cloud, each once. Thread-safe.

    Args:
        folder: the run folder. A run that is resumed after its first round gets its list back.
        show: prints a line for the user.
        is_resumed: whether the run gets its list back although metrics.jsonl has no round.
    """

    def __init__(
        self, folder: Path, show: Callable[[str], None], *, is_resumed: bool = False
    ) -> None:
        self._file = folder / RunFiles.WARNINGS
        self._show = show
        self._lock = threading.Lock()
        self._seen: set[str] = set()
        self._provisional: set[str] = set()
        self._kept: dict[str, str] = {}  # each warning, and its line with the place
        metrics = folder / RunFiles.METRICS
        if is_resumed or (metrics.is_file() and metrics.stat().st_size):
            self._kept = _read_kept_warnings(folder)
        elif self._file.exists():  # of an attempt that has left no result, perhaps with other code
            self._save()

    @property
    def lines(self) -> list[str]:
        """The warnings so far, in the order in which they were found."""
        with self._lock:
            return [*self._kept.values()]

    def add(
        self, warning: str, place: str = "", *, is_shown: bool = False, is_provisional: bool = False
    ) -> None:
        """Show and keep a warning, unless this process has done so before.

        Args:
            warning: the text, with or without `WARNING_PREFIX`.
            place: the round or the node that has found it, if that helps.
            is_shown: whether the user has seen the warning already.
            is_provisional: whether a resumed run gets the warning back only after `confirm`.
        """
        warning = escape_unprintable(warning.removeprefix(WARNING_PREFIX))
        line = f"{place}: {warning}" if place else warning
        with self._lock:
            if warning in self._seen:
                return
            self._seen.add(warning)
            if warning not in self._kept:
                if is_provisional:
                    self._provisional.add(warning)
                self._keep(warning, line)
        if not is_shown:
            self._show(WARNING_PREFIX + line)

    def confirm(self) -> None:
        """Save the provisional warnings, since the work in which they were found now counts."""
        with self._lock:
            if self._provisional:
                self._provisional.clear()
                self._save()

    def show_earlier(self) -> None:
        """Show the warnings that only the cloud's earlier processes have found."""
        with self._lock:
            lines = [line for warning, line in self._kept.items() if warning not in self._seen]
            self._seen.update(self._kept)
        for line in lines:
            self._show(WARNING_PREFIX + line)

    def _keep(self, warning: str, line: str) -> None:
        # A fault that recurs in each round or at each node must not crowd out the other warnings.
        kind = _remove_numbers(warning)
        similar = sum(_remove_numbers(other) == kind for other in self._kept)
        if similar < MAX_SIMILAR_WARNINGS and len(self._kept) < MAX_WARNINGS:
            self._kept[warning] = line
        elif OVERFLOW_WARNING in self._kept:
            return
        else:
            if warning in self._provisional:
                self._provisional.add(OVERFLOW_WARNING)
            self._kept[OVERFLOW_WARNING] = OVERFLOW_WARNING
        self._save()

    def _save(self) -> None:
        saved = {key: line for key, line in self._kept.items() if key not in self._provisional}
        try:
            replace_file(self._file, json.dumps(saved, indent=2).encode() + b"\n")
        except OSError as error:  # the summary still gets the list
            log.info("cannot write %s: %s", self._file, error.strerror)


def _remove_numbers(warning: str) -> str:
    return re.sub(r"\d+", "", warning)


def _read_kept_warnings(folder: Path) -> dict[str, str]:
    """Return what `ResultWarnings` has saved; {} if the file is missing or damaged."""
    file = folder / RunFiles.WARNINGS
    try:
        kept = json.loads(file.read_bytes())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        log.warning("the warnings in %s cannot be read: %s", file, error)
        return {}
    if not isinstance(kept, dict):
        return {}
    return {warning: line for warning, line in kept.items() if isinstance(line, str)}


def list_result_warnings(folder: Path, summary: Mapping[str, Any] | None) -> list[str]:
    """Return the warnings about a run's result, as printable lines without `WARNING_PREFIX`.

    Args:
        folder: the run folder.
        summary: the content of summary.json; None: the run is not finished.
    """
    if summary is None:
        lines = [*_read_kept_warnings(folder).values()]
    elif isinstance(summary.get("warnings"), list | tuple):
        lines = [str(line) for line in summary["warnings"]]
    else:  # there are none, and a user's metric may have the key
        lines = []
    return [*map(escape_unprintable, lines)]


def derive_summary_warnings(folder: Path, summary: Mapping[str, Any]) -> list[str]:
    """Return the warnings that follow from a summary's other keys, the baselines and the code."""
    lines = [_describe_unbeaten_baseline(folder, summary), *_describe_keys(summary)]
    if code := read_code_record(folder):
        lines += describe_mixed_code(code)
    return [escape_unprintable(line) for line in lines if line]


def _describe_keys(summary: Mapping[str, Any]) -> Iterator[str]:
    own: dict[str, Any] = {
        key: value
        for key, value in summary.items()
        if isinstance(value, _WARNING_KEY_TYPES.get(key, ()))
    }
    yield own.get("no_metric", "")
    for line in map(str, own.get("conversions", ())):
        if line.startswith(WARNING_PREFIX):
            yield line.removeprefix(WARNING_PREFIX)
    yield own.get("absences", "")
    nodes_by_reason: dict[str, list[str]] = {}
    for node, reason in own.get("failures", {}).items():
        nodes_by_reason.setdefault(str(reason), []).append(node)
    for reason, nodes in [*nodes_by_reason.items()][:MAX_SIMILAR_WARNINGS]:
        yield f"{join_names(nodes)} failed: {reason}"
    if len(nodes_by_reason) > MAX_SIMILAR_WARNINGS:
        yield f"more nodes failed for other reasons; see `failures` in {RunFiles.SUMMARY}"
    if unchanged := own.get("unchanged"):
        names = join_names([*map(str, unchanged)])
        yield f"these parameters have not changed, as if they had no gradient: {names}"
    if worse := own.get("worse_than_former"):
        with suppress(AttributeError, KeyError, TypeError, ValueError):  # a damaged entry
            yield describe_worse_model(worse)


def describe_worse_model(worse: Mapping[str, Any]) -> str:
    """Return the message that a new model was rejected, with both metric values or the reason.

    >>> describe_worse_model({"metric": "mse", "former": 0.25, "new": 0.5})
    'the model is worse than the last one, which stays: mse 0.5000, not 0.2500'
    """
    if "reason" in worse:
        return (
            "the last model stays, since the new one was not shown to be as good on all that it "
            f"knows: {escape_unprintable(worse['reason'])}; or set repeat.accept_worse: true for "
            "one run, which gives up the last model"
        )
    new, former = (format_metric(worse["metric"], worse.get(key)) for key in ("new", "former"))
    comparison = f"{escape_unprintable(worse['metric'])} {new}, not {former}"
    return f"the model is worse than the last one, which stays: {comparison}"


def _describe_unbeaten_baseline(folder: Path, summary: Mapping[str, Any]) -> str:
    """Judge the model that `predict` uses: the best one if the run has kept it, else the last."""
    last_round = summary.get("rounds")
    if not isinstance(last_round, int):
        return ""
    best = read_best_evaluation(folder) if summary.get("best") else None
    if best is None or best[0] == last_round:
        record = read_baseline_record(folder, last_round)
        return record.describe_unbeaten_baseline(get_summary_metrics(summary)) if record else ""
    record = read_baseline_record(folder, best[0])
    return record.describe_unbeaten_baseline(best[1], "best") if record else ""
