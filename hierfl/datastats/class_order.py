"""Decides which output of the model is which class, and warns if loaders use other numbers.

While summaries are merged, `Facts.labels` has the sorted classes with samples, and
`Facts.numbering` travels beside them. Only the summary of all nodes gets the loaders' order.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from hierfl.config import Config
from hierfl.datastats.class_numbering import find_common_order
from hierfl.datastats.facts import Facts, name_classes
from hierfl.datastats.name_matching import normalize_class_name
from hierfl.units import join_names

MAX_SHOWN_CLASSES = 20

MATCHED_BY_NUMBER_WARNING = (
    "have different `classes`, which are matched by number, so one output stands for several; "
    "to match them by name, begin a run with data.class_order: loader"
)


def settle_classes(config: Config, facts: Facts) -> Facts:
    """Return the summary of all nodes' data, with the loaders' order of classes if they agree."""
    numbering = facts.numbering
    if numbering is None or not numbering.names or config.data.class_order == "sorted":
        return facts
    named = name_classes(facts)
    seen = {*named.class_names}
    if not seen or not seen <= {*numbering.names}:
        return facts
    highest = max(number for number, name in enumerate(numbering.names) if name in seen)
    numbering = replace(numbering, min_outputs=numbering.min_outputs or highest + 1)
    return reorder_classes(replace(named, numbering=numbering), numbering.names)


def drop_last_empty_classes(facts: Facts) -> Facts:
    """Return a run's summary without the loaders' last classes, as far as they have no samples."""
    numbering = facts.numbering
    if numbering is None or numbering.names != facts.labels or not numbering.min_outputs:
        return facts
    names = numbering.names[: numbering.min_outputs]
    return reorder_classes(replace(facts, numbering=replace(numbering, names=names)), names)


def reorder_classes(facts: Facts, labels: tuple[int, ...] | tuple[str, ...]) -> Facts:
    """Return a summary with the given classes; classes that the summary lacked have the count 0."""
    names = [normalize_class_name(str(label)) for label in facts.labels]
    count_by_name = dict(zip(names, facts.counts, strict=False))
    counts = [count_by_name.get(normalize_class_name(str(label)), 0) for label in labels]
    return replace(facts, labels=labels, counts=tuple(counts) if facts.counts else ())


def describe_class_order(facts: Facts) -> str:
    """Return the order of a run's classes, and a remedy, if it may not be the loaders'; else ""."""
    numbering = facts.numbering
    if numbering is None:
        return ""
    if numbering.is_ignored:
        return "" if numbering.names else f"the nodes' data sets {MATCHED_BY_NUMBER_WARNING}"
    if numbering.is_partial:
        return (
            "some nodes do not name their classes, so their numbers are assumed to have the order "
            f"of the others: {format_order(numbering.names)}"
        )
    is_kept = find_common_order(numbering.names, facts.class_names)
    if not facts.class_names or (is_kept and not numbering.has_renumbered_parts):
        return ""
    order = f"the classes are renumbered by name, in the order {format_order(facts.class_names)}"
    if is_kept:
        return f"{order}; to keep your numbers, give all data sets of a node the same `classes`"
    if numbering.min_outputs > facts.classes:
        return (
            f"{order}, since the model has outputs only for those with samples; to keep your "
            f"numbers, give it {len(numbering.names)} outputs"
        )
    if numbering.names:
        return f"{order}, as in earlier runs; to keep your numbers, set data.class_order: loader"
    return (
        f"{order}, since the nodes do not agree on their numbers; to keep yours, give all nodes "
        "the same class folders or Data(labels=...)"
    )


def describe_own_class_order(name: str, own: Facts, merged: Facts) -> list[str]:
    """Return a warning if a device's classes may have other numbers in the run's summary."""
    if own.numbering is None:
        return []
    if not merged.class_names and merged.numbering is None:
        return [
            f"{name}: the run matches the classes by number, so all nodes need the order "
            f"{format_order(own.numbering.names)}"
        ]
    if not merged.class_names or find_common_order(own.numbering.names, merged.class_names):
        return []
    return [f"{name}: its classes are renumbered, in the order {format_order(merged.class_names)}"]


def format_order(names: Sequence[str]) -> str:
    """Return the first classes with their numbers, such as `0 'ash', 1 'elm'`."""
    numbered = [f"{number} {name!r}" for number, name in enumerate(names)]
    return join_names(numbered, MAX_SHOWN_CLASSES)
