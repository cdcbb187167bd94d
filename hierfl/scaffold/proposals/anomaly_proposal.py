"""Proposes for `hierfl init` how a reconstruction raises alarms, and finds its label columns."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from hierfl.config.data_section import Csv
from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.readers.base import FoundFiles, ReaderProposal
from hierfl.learning.data.readers.column_roles import LABEL_COLUMN_NAMES
from hierfl.scaffold.proposals.column_roles import find_axis_columns
from hierfl.tables.anomaly_labels import ANOMALY_NAME_PATTERN, parse_anomaly_labels
from hierfl.tables.cells import is_missing, parse_class_label
from hierfl.tables.csv_file import CSV_KEY, CsvFile
from hierfl.tables.dialect import find_column_positions
from hierfl.units import join_names

FALSE_ALARMS = 0.01
RECENT_ROWS = 20

HELD_OUT_SHARE = 0.3
"""The share of the samples that a reconstruction holds out.

The share is larger than for other tasks, since the alarm's threshold depends on the few highest
held-out scores.
"""

MAX_LABEL_VALUES = 30

_LABEL_NAME_PATTERN = re.compile(r"label|change.?point|ground.?truth", re.IGNORECASE)
_STATUS_NAME_PATTERN = re.compile(r"status|condition|health", re.IGNORECASE)


def propose_alarms(found: FoundFiles, proposal: ReaderProposal) -> ReaderProposal:
    """Add the share of false alarms, and the held-out samples that the threshold needs."""
    # Test files are where the anomalies usually are, so they must not give the threshold.
    settings = {key: value for key, value in proposal.settings.items() if key != "test"}
    note = "Held-out samples give the threshold of the alarm; see `evaluate.false_alarms`."
    if found.devices:
        note += " Each device has its own, which `hierfl predict --name DEVICE` uses."
    return replace(
        proposal,
        settings=settings,
        data={**proposal.data, "validation": HELD_OUT_SHARE},
        notes=[*proposal.notes, note],
        sections={**proposal.sections, "evaluate": {"false_alarms": FALSE_ALARMS}},
    )


def propose_table_alarms(
    found: FoundFiles, proposal: ReaderProposal, tables: Sequence[CsvFile]
) -> ReaderProposal:
    """Add alarms to a proposal for tables, scale per device, and remove labels from the inputs.

    Raises:
        ConfigError: if `found.target`, which names the label, is no column.
    """
    if found.devices:
        proposal = replace(proposal, data={**proposal.data, "standardize": "device"})
    proposal = propose_alarms(found, proposal)
    evaluate = {"false_alarms": FALSE_ALARMS, "recent_rows": RECENT_ROWS}
    note = "Readings that wander are judged against their last `evaluate.recent_rows`; null: never."
    proposal = replace(
        proposal,
        sections={**proposal.sections, "evaluate": evaluate},
        notes=[*proposal.notes, note],
    )
    columns = proposal.columns
    assert columns is not None
    names = [*columns.features, *columns.excluded]
    labels = _find_labels(names, tables)
    if found.target is not None:
        if (position := find_column_positions([found.target], names)[0]) == ABSENT_COLUMN:
            raise ConfigError(
                "--target",
                f"there is no column {found.target!r}",
                f"There are {join_names(names, 30)}.",
            )
        proposal = replace(proposal, target=names[position])
        labels = {names[position]: _count_labels(names[position], tables), **labels}
    features = [name for name in columns.features if name not in labels]
    if not features:
        return proposal
    reasons = dict.fromkeys(labels, "it is a label")
    settings = dict(proposal.settings)
    question = ""
    if labels:
        label, counts = next(iter(labels.items()))
        # A rare 0 or "no" can as well mean "not in order".
        if _has_normal_word(counts) or _measure_normal_share(counts) > 0.5:
            settings["anomaly_label"] = label
            reasons[label] = "it marks anomalies, which are not trained on"
        else:
            question = (
                f"Which values of `{label}` are normal? Set {CSV_KEY}.anomaly_label and "
                "normal_labels; until then, all rows are learnt as normal."
            )
    elif len(features) > 1 and len(counts := _count_labels(features[-1], tables)) == 2:
        # A last column with two values may be a label under an unusual name.
        is_mostly_normal = _measure_normal_share(counts) > 0.5
        if is_mostly_normal:
            question = (
                f"Is `{features[-1]}` an input, as assumed? If it marks anomalies, name it with "
                "--task reconstruction --target COLUMN."
            )
    # The labels come first, since `init` prints only the first reasons.
    excluded = {**reasons, **columns.excluded} | reasons
    return replace(
        proposal,
        settings=settings,
        columns=replace(columns, features=features, excluded=excluded),
        question=proposal.question or question,
    )


def _find_labels(names: Sequence[str], tables: Sequence[CsvFile]) -> dict[str, Counter[str]]:
    """Return the values of the columns that are labels by their names, the likeliest first."""
    likely = [
        *sorted(filter(ANOMALY_NAME_PATTERN.search, names), key=len),
        *(name for name in names if name.casefold() in LABEL_COLUMN_NAMES),
        *filter(_LABEL_NAME_PATTERN.search, names),
    ]
    axes = find_axis_columns(names)
    labels = {name: _count_labels(name, tables) for name in likely if name not in axes}
    for name in filter(_STATUS_NAME_PATTERN.search, names):
        counts = _count_labels(name, tables)
        if _has_normal_word(counts):  # not a valve's 0 and 1
            labels[name] = counts
    return {name: counts for name, counts in labels.items() if counts}


def _count_labels(name: str, tables: Sequence[CsvFile]) -> Counter[str]:
    """Return how often a column has each label; nothing if it has readings instead."""
    cells = Counter[str]()
    for table in tables:
        if (position := table.index.place(name)) == ABSENT_COLUMN:
            continue
        with suppress(DataError):  # reported when the files are read
            for block in table.read_cell_blocks():
                cells.update(map(str.strip, block[position]))
                if len(cells) > MAX_LABEL_VALUES:
                    return Counter()
    counts = Counter({cell: count for cell, count in cells.items() if not is_missing(cell)})
    return counts if all(map(parse_class_label, counts)) else Counter()


def _measure_normal_share(counts: Counter[str]) -> float:
    is_normal = parse_anomaly_labels([*counts], Csv()) == 0
    return float(is_normal @ [*counts.values()]) / max(1, counts.total())


def _has_normal_word(counts: Counter[str]) -> bool:
    return not {"normal", "ok", "healthy", "benign"}.isdisjoint(map(str.casefold, counts))
