"""Compares the data profiles of nodes, and words the warnings about those that do not fit.

The warnings travel up to the cloud, so they name devices and columns, but none of their values.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from itertools import pairwise, product
from operator import or_
from statistics import median_low

import numpy as np

from hierfl.config import CLOUD, Config
from hierfl.config.yaml_dialect import format_inline_value
from hierfl.datastats.class_order import describe_own_class_order
from hierfl.datastats.facts import OTHER_NODES_LABEL, Facts, FeatureMoments
from hierfl.datastats.mismatches import (
    MAX_NAMED,
    MIN_SAMPLES_FOR_UNIT,
    describe_other_unit,
    find_swapped_columns,
    find_usual_ranges,
    format_time_step,
    is_converted_range,
    is_stuck,
    name_numeric_inputs,
    name_numeric_targets,
)
from hierfl.datastats.name_matching import ABSENT_COLUMN, match_column_names
from hierfl.datastats.profile import (
    LEVEL_STEP,
    ColumnRange,
    ColumnRanges,
    count_time_steps,
    is_same_time_step,
    select_ranges,
)
from hierfl.errors import RefusedDataError
from hierfl.numerics.client_sampling import count_participants
from hierfl.units import join_names

MAX_COMPARED = 20
"""The number of each group's nodes whose ranges are compared in pairs."""

MAX_INPUT_RATIO = 300
"""Unstandardized inputs above this multiple of the other nodes' inputs spoil a mean vote."""

MEAN_VOTE_ALGORITHMS = ("ef-muon", "ef-lion", "ef-signsgd", "ef-fedavg")

RESAMPLING_REMEDY = "record or resample all files at one rate"


class OtherUnitError(RefusedDataError):
    """The data of some `nodes` are in another unit than those of the other nodes."""

    nodes: Sequence[str] = ()


def explain_other_units(config: Config, facts: Mapping[str, Facts]) -> dict[str, str]:
    """Return the reason by name for each node without which `describe_mismatched_nodes` passes."""
    reasons: dict[str, str] = {}
    while True:
        others = {name: summary for name, summary in facts.items() if name not in reasons}
        try:
            describe_mismatched_nodes(config, others)
        except OtherUnitError as error:
            odd = [name for name in others if _name_data_holder(config, name) in error.nodes]
            reasons |= dict.fromkeys(odd, " ".join(f"{error.message}. {error.hint}".split()))
        else:
            return reasons


def describe_mismatched_nodes(config: Config, facts: Mapping[str, Facts]) -> list[str]:
    """Return at most one warning each about time steps, swapped columns, stuck sensors and units.

    Args:
        config: the configuration.
        facts: the summaries of devices, or of a parent's children, by name. Of two groups of nodes
            that disagree, the smaller is reported; of equal groups, the later.

    Raises:
        OtherUnitError: if a node's table has the range of another node's table in another unit,
            or if its inputs are so large that they would spoil a mean vote.
    """
    if len(facts) < 2 or not any(summary.profile for summary in facts.values()):
        return []
    facts = {_name_data_holder(config, name): summary for name, summary in facts.items()}
    known = {node: found for node in facts if (found := find_usual_ranges(config, facts[node]))}
    columns = [*next(iter(known.values()), ())]
    ranges = {node: select_ranges(found, columns) for node, found in known.items()}
    targets = [*name_numeric_targets(config, next(iter(facts.values()))).values()]
    swaps, swap_warning = _find_swaps(ranges)
    by_column = {
        column: {
            node: found[column]
            for node, found in ranges.items()
            if column in found and column not in swaps.get(node, ())
        }
        for column in columns
    }
    for column, column_ranges in by_column.items():
        _check_unit(config, column, column_ranges, facts, column in targets)
    _check_input_sizes(config, ranges, facts)
    warnings = (
        _describe_time_steps(facts),
        swap_warning,
        _describe_stuck_sensors(config, by_column),
        _describe_units(config, by_column, targets),
    )
    return [*filter(None, warnings)]


def describe_own_mismatch(config: Config, name: str, own: Facts, merged: Facts) -> list[str]:
    """Return the warnings about a late or masked device, which its edge could not compare.

    Args:
        config: the configuration.
        name: the device.
        own: the summary of the device's data.
        merged: the summary of all nodes' data. Its ranges cover each device that was compared.
    """
    own = own.arranged(merged.columns)
    if config.is_masked and merged.profile is not None:  # the odd device must find out itself
        usual_step = merged.profile.time_steps[:1]
        merged = replace(merged, profile=replace(merged.profile, time_steps=usual_step))
    # With `start_from`, the merged moments can describe the earlier model's data.
    if config.is_masked and config.start_from is None:
        inputs = _subtract_moments(merged.inputs, own.inputs)
        targets = _subtract_moments(merged.targets, own.targets)
        merged = replace(merged, inputs=inputs, targets=targets)
    mismatches = describe_mismatched_nodes(config, {OTHER_NODES_LABEL: merged, name: own})
    return [*mismatches, *describe_own_class_order(name, own, merged)]


def describe_summed_time_steps(edge: str, facts: Facts) -> list[str]:
    """Return a warning if the secure sum of an edge's devices has several time steps."""
    if facts.profile is None or len(facts.profile.time_steps) < 2:
        return []
    usual, other = (format_time_step(step) for step, _ in facts.profile.time_steps[:2])
    return [
        f"rows are {usual} apart at some devices of {edge}, but {other} at others, whose logs say "
        f"so: {RESAMPLING_REMEDY}"
    ]


def _subtract_moments(
    total: FeatureMoments | None, part: FeatureMoments | None
) -> FeatureMoments | None:
    """Return the moments that give `total` when `part` is added; `total` if there are none."""
    if total is None or part is None or total.count <= part.count:
        return total
    count = total.count - part.count
    known = (total.count_known() - part.count_known()).clip(0, count)
    ratio = np.maximum(total.count_known(), 1) / np.maximum(known, 1)
    delta = np.subtract(total.mean, part.mean) * ratio
    m2 = np.subtract(total.m2, part.m2) - np.square(delta) * (part.count_known() / ratio)
    missing = tuple((count - known).tolist()) if total.missing else ()
    return FeatureMoments(
        count, tuple((delta + part.mean).tolist()), tuple(m2.clip(0).tolist()), missing
    )


def _name_data_holder(config: Config, node: str) -> str:
    """Return the device of an edge that has only one; otherwise the node itself."""
    devices = config.tree.clusters.get(node, ())
    return devices[0] if len(devices) == 1 else node


def _describe_time_steps(facts: Mapping[str, Facts]) -> str:
    # A node with several steps has been reported already, by itself.
    steps = {
        node: summary.profile.time_steps[0]
        for node, summary in facts.items()
        if summary.profile and len(summary.profile.time_steps) == 1
    }
    parts = []
    for step, _ in reversed(count_time_steps(steps.values())[:MAX_NAMED]):
        nodes = [node for node, (own, _) in steps.items() if is_same_time_step(own, step)]
        parts.append(f"{format_time_step(step)} apart at {join_names(nodes, MAX_NAMED)}")
    if len(parts) < 2:
        return ""
    return f"rows are {', but '.join(parts)}, so windows differ in duration: {RESAMPLING_REMEDY}"


def _find_swaps(ranges: Mapping[str, ColumnRanges]) -> tuple[dict[str, tuple[str, ...]], str]:
    """Return the swapped columns by node, and the warning about them."""

    def compare_with(reference: str) -> dict[str, tuple[str, ...]]:
        pairs = {node: find_swapped_columns(own, ranges[reference]) for node, own in ranges.items()}
        return {node: pair for node, pair in pairs.items() if pair}

    def count_reliable_ranges(node: str) -> int:
        return sum(not found.has_few_values for found in ranges[node].values())

    reference = max(ranges, key=count_reliable_ranges, default="")
    swaps = compare_with(reference)
    if 2 * len(swaps) > len(ranges):  # the reference is the odd one
        reference = max(swaps, key=count_reliable_ranges)
        swaps = compare_with(reference)
    if not swaps:
        return {}, ""
    first, second = next(iter(swaps.values()))
    swaps = {name: pair for name, pair in swaps.items() if pair == (first, second)}
    warning = (
        f"{first!r} and {second!r} seem swapped at {join_names([*swaps], MAX_NAMED)}, compared "
        f"with {reference}. If so, exchange their names in its data"
    )
    return swaps, warning


def _describe_stuck_sensors(
    config: Config, by_column: Mapping[str, Mapping[str, ColumnRange]]
) -> str:
    parts = []
    for column, ranges in by_column.items():
        varying = [found for found in ranges.values() if found.width and not found.has_few_values]
        if not varying:
            continue
        usual = replace(
            varying[0], repeats=median_low(node_range.repeats for node_range in varying)
        )
        if nodes := [node for node, node_range in ranges.items() if is_stuck(node_range, usual)]:
            parts.append(f"{column!r} at {join_names(nodes, MAX_NAMED)}")
    if not parts:
        return ""
    key = " of data.dataset.csv.features" if config.data.dataset.csv else ""
    return (
        f"a column that varies elsewhere has only one value: {_join_findings(parts)}. If the "
        f"sensor is stuck or absent, leave the column out{key}, or train without the device"
    )


def _check_unit(
    config: Config,
    column: str,
    ranges: Mapping[str, ColumnRange],
    facts: Mapping[str, Facts],
    is_target: bool,
) -> None:
    """Raise a DataError if converting a column's unit gives some nodes the range of the others."""
    csv = config.data.dataset.csv
    if csv is None or not csv.is_screened or _has_real_values(config, column):
        return
    if config.data.standardize == "device" and not is_target:
        return
    known = {
        node: found
        for node, found in ranges.items()
        if facts[node].examples >= MIN_SAMPLES_FOR_UNIT and not found.has_few_values
    }
    usual, *others = _group_by_unit(column, known)
    for group in others:
        pairs = product(group[:MAX_COMPARED], usual[:MAX_COMPARED])
        if any(is_converted_range(column, known[node], known[other]) for node, other in pairs):
            remedy = "Convert the data to one unit"
            if not is_target:
                remedy += ", or set data.standardize: device"
            if finding := _describe_unit_group(column, known, group, usual):
                error = OtherUnitError(
                    finding,
                    f"{remedy}.\nIf the readings really differ so, set "
                    f"data.dataset.csv.real_values: [{format_inline_value(column)}].",
                )
                error.nodes = group
                raise error


def can_inputs_spoil_mean(config: Config) -> bool:
    """Return whether the algorithm is a mean vote that the topology does not limit."""
    algorithm = config.algorithm
    is_plain_mean = algorithm.options.get("aggregation", "auto") == "auto" and not algorithm.clip
    return algorithm.name in MEAN_VOTE_ALGORITHMS and is_plain_mean and not config.admits_strangers


def _check_input_sizes(
    config: Config, ranges: Mapping[str, ColumnRanges], facts: Mapping[str, Facts]
) -> None:
    """Raise OtherUnitError for huge inputs whose ballots `algorithms.outliers` cannot bound."""
    if not can_inputs_spoil_mean(config):
        return
    if config.is_masked:
        odd = _find_huge_summed_inputs(config, facts)
        remedy = "algorithm.clip: 1"
    else:
        odd = _find_unbounded_inputs(config, ranges, facts)
        remedy = "algorithm.options.aggregation: mean"
    if odd:
        error = OtherUnitError(
            f"the inputs of {join_names(sorted(odd), MAX_NAMED)} are over {MAX_INPUT_RATIO} times "
            "as large as those of the other nodes, which would spoil the mean of "
            f"{config.algorithm.name}",
            "Convert the data to one unit, or set data.standardize: device.\n"
            f"If the inputs really differ so, set {remedy}.",
        )
        error.nodes = sorted(odd)
        raise error


def _find_huge_summed_inputs(config: Config, facts: Mapping[str, Facts]) -> set[str]:
    """Return the devices whose lowest and highest `INPUT_LEVEL` both far exceed the others'."""
    sums = {node: one.profile.summed_input_level for node, one in facts.items() if one.profile}
    # The merged summary, with which a device compares its own, has that device too.
    parts = [sums[OTHER_NODES_LABEL]] if OTHER_NODES_LABEL in sums else [*sums.values()]
    count, total_low, total_high = (sum(part[term] for part in parts) for term in range(3))
    if count < 2:
        return set()

    def is_huge(low: float, high: float) -> bool:
        usual_low = (total_low - low) / (count - 1)
        # The others' highest level counts as at least 1: inputs of ordinary size are never huge.
        usual_high = max((total_high - high) / (count - 1), 0)
        excess = min(low - usual_low, high - usual_high) - LEVEL_STEP  # less the rounding
        return excess > math.log2(MAX_INPUT_RATIO)

    return {
        node
        for node, (devices, low, high) in sums.items()
        if devices == 1 and node in config.tree.devices
        if is_huge(low, high)
    }


def _find_unbounded_inputs(
    config: Config, ranges: Mapping[str, ColumnRanges], facts: Mapping[str, Facts]
) -> set[str]:
    """Return the nodes with huge inputs that their edges cannot tell from the other voters."""
    algorithm = config.algorithm
    inputs = {
        node: [
            found[column]
            for column in name_numeric_inputs(facts[node]).values()
            if column in found and not found[column].has_few_values
            if not _has_real_values(config, column)
        ]
        for node, found in ranges.items()
        if node != CLOUD and facts[node].inputs is None  # with moments, inputs are standardized
    }
    levels = [max(found.max_level for found in columns) for columns in inputs.values() if columns]
    if not levels or not (usual := median_low(levels)):
        return set()
    # The lowest level, since an edge's ranges also cover its devices with ordinary inputs.
    odd = {
        node
        for node, columns in inputs.items()
        if node != OTHER_NODES_LABEL
        if any(found.min_level > MAX_INPUT_RATIO * usual for found in columns)
    }
    # An edge can compare a device only with the median of a round's voters. And a step of
    # `ef-signsgd` grows with the ballots, so that even those below the limit undo the training.
    if algorithm.name != "ef-signsgd":
        for devices in config.tree.clusters.values():
            voters = count_participants(algorithm.participation, len(devices))
            if 2 * len(odd.intersection(devices)) <= voters:
                odd.difference_update(devices)
    return odd


def _has_real_values(config: Config, column: str) -> bool:
    csv = config.data.dataset.csv
    return csv is not None and ABSENT_COLUMN not in match_column_names(
        [column], csv.real_values or ()
    )


def _describe_units(
    config: Config, by_column: Mapping[str, Mapping[str, ColumnRange]], targets: Sequence[str]
) -> str:
    findings = [
        (column, text)
        for column in sorted(by_column, key=lambda column: column not in targets)
        if column in targets or config.data.standardize != "device"
        if not _has_real_values(config, column)
        for text in _describe_unit_groups(column, by_column[column])
    ]
    if not findings:
        return ""
    remedy = "If the units differ, convert the data to one unit"
    if findings[0][0] not in targets:  # these are always scaled alike on all devices
        remedy += ", or set data.standardize: device"
    return f"{_join_findings([text for _, text in findings])}. {remedy}"


def _describe_unit_groups(column: str, ranges: Mapping[str, ColumnRange]) -> Iterator[str]:
    """Describe each group of nodes that has another unit in a column than the largest group."""
    usual, *others = _group_by_unit(column, ranges)
    return filter(None, (_describe_unit_group(column, ranges, group, usual) for group in others))


def _describe_unit_group(
    column: str, ranges: Mapping[str, ColumnRange], group: Sequence[str], usual: Sequence[str]
) -> str:
    """Describe how a column's unit at the nodes `group` differs from the nodes `usual`, or ""."""
    found, expected = (reduce(or_, (ranges[node] for node in nodes)) for nodes in (group, usual))
    if not (unit := describe_other_unit(column, found, expected)):
        return ""
    return (
        f"{column!r} at {join_names(sorted(group), MAX_NAMED)} is {unit}, compared with "
        f"{join_names(sorted(usual), 1)}"
    )


def _group_by_unit(column: str, ranges: Mapping[str, ColumnRange]) -> list[list[str]]:
    """Return the groups of nodes that seem to have one unit in a column, the largest first.

    Only neighbours in size are compared: if there are nodes of all sizes in between, a node with
    small values and a node with large values merely differ. So do constants, such as the altitude
    of a station. A node with few values is compared with all nodes that have more.
    """
    places = {node: i for i, (node, found) in enumerate(ranges.items()) if found.width}
    measured = [node for node in places if ranges[node].max_level]
    nodes = [node for node in measured if not ranges[node].has_few_values]
    if not nodes:
        return [[]]
    nodes.sort(key=lambda node: ranges[node].min_level * ranges[node].max_level)
    groups = [nodes[:1]]
    for previous, node in pairwise(nodes):
        if describe_other_unit(column, ranges[node], ranges[previous]):
            groups.append([])
        groups[-1].append(node)
    groups.sort(key=lambda group: (-len(group), min(places[node] for node in group)))
    joint = reduce(or_, (ranges[node] for node in nodes))
    for node in measured:
        if ranges[node].has_few_values and describe_other_unit(column, ranges[node], joint):
            groups.append([node])
    return groups


def _join_findings(findings: Sequence[str]) -> str:
    rest = len(findings) - MAX_NAMED
    return "; ".join(findings[:MAX_NAMED]) + (f"; and {rest} more like these" if rest > 0 else "")
