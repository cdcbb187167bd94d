"""The features that the suite combines, and the pairs of them that hierfl refuses.

A new feature gets an entry in `FEATURES`; tests/README.md describes this.
"""

from __future__ import annotations

import copy
from dataclasses import dataclass
from functools import cache
from typing import Any

from hierfl.config import Config
from hierfl.config.conflicts import ALL_CONFLICTS
from hierfl.config.features import RunSetup, get_built_in_traits
from hierfl.config.schema import CHECKS_CONFLICTS
from tests.support.suite.expected_warnings import (
    ABSENT_NODES,
    NO_TIME_COLUMN,
    UNCOVERED_CLASS,
    UNUSUAL_PRIVATE_DATA,
    WORSE_THAN_LAST_MODEL,
    allow_warnings,
)

Choice = tuple[str, str]
"""The name of a feature, and one of its values."""

Pair = frozenset[Choice]

Case = dict[str, str]
"""A value for each feature: a row of the covering array."""


@dataclass(frozen=True)
class Feature:
    """A column of the covering array.

    Attributes:
        values: for each value, the keys that it sets in the topology, by dotted path. The first
            value is the plain one. `{reader}` in a path stands for the name of the case's reader.
        needs_processes: whether all values but the first need real processes, and so are slow.
        is_narrow: whether it is a switch that suits only one task, and so gets cases of its own.
    """

    values: dict[str, dict[str, Any]]
    needs_processes: bool = False
    is_narrow: bool = False

    @property
    def plain_value(self) -> str:
        return next(iter(self.values))


def make_switch(keys: dict[str, Any], needs_processes: bool = False) -> Feature:
    """Return a feature that is `off` or `on`."""
    return Feature({"off": {}, "on": keys}, needs_processes)


def make_choice(key: str, *values: str) -> Feature:
    """Return a feature with the values of one key; `unset` leaves the key out."""
    return Feature({value: {} if value == "unset" else {key: value} for value in values})


METERED = {
    "algorithm.name": "ef-fedavg",
    "algorithm.edge_steps": 2,
    "algorithm.options": {"local_steps": 14, "local_optimizer": "adam"},
}
"""Like the algorithm of `hierfl init --metered`."""

NOISE = {"epsilon": 8, "delta": 1e-4, "sample_rate": 0.25, "clip": 0.3}
"""A budget that users would choose; `problems.py` has more samples for it; its noise is seeded.

The noise grows with `clip`, which is therefore near the small gradients of a reconstruction.
"""

FAILOVER = {"failover": {"after": 2}, "quorum.heartbeat": 120}
"""The long heartbeat lets a device be stopped for a while without being given up."""

FALSE_ALARMS = 0.1

FORECAST_WINDOW = 10
"""Long enough to show the usual size of a step, by which the forecaster scales a window."""

CONTAINER_PATTERNS = {
    "gzip": "*.csv",
    "jsonl": "*.jsonl",
    "parquet": "*.parquet",
    "xlsx": "*.xlsx",
    "long": "*.csv",
}
"""The pattern of the files in each container of tables; `containers.py` writes them."""

MISSING_RULES = ("drop", "previous", "linear", "mean", "previous-or-mean")

PARTITION_OPTIONS = {
    "classes": {"classes": 2},
    "unbalanced": {"sigma": 0.5},
    "function": {"function": "dealer:deal_samples"},
}

FEATURES = {
    "task": Feature(
        {
            "classification": {"task": "classification", "evaluate.metric": "accuracy"},
            "regression": {"task": "regression", "evaluate.metric": "mse"},
            "reconstruction": {"task": "reconstruction", "evaluate.metric": "mse"},
        }
    ),
    # `problems.py` writes the files, and sets the reader's keys.
    "reader": Feature({"csv": {}, "npz": {}, "images": {}, "sound": {}}),
    # Other readers than csv refuse the key `rotated`, as they have no containers.
    "container": Feature(
        {
            "plain": {},
            **{
                name: {"data.dataset.{reader}.files": files, "data.dataset.{reader}.rotated": True}
                for name, files in CONTAINER_PATTERNS.items()
            },
        }
    ),
    "window": Feature(
        {
            "off": {},
            "on": {"data.window": 3},
            "recordings": {"data.window": 3, "data.stride": 1},
            "padded": {"data.window": 3, "data.horizon": 0},
        }
    ),
    # With any but the first, all nodes load the files of one log.
    "partition": Feature(
        {
            "own": {},
            **{
                kind: {"data.partition": {"kind": kind, **options}}
                for kind, options in PARTITION_OPTIONS.items()
            },
        }
    ),
    "missing": make_choice("data.dataset.{reader}.missing", "unset", *MISSING_RULES),
    "standardize": make_choice("data.standardize", "unset", "device", "none"),
    "balance": make_switch({"loss.balance": True}),
    "personal": make_switch({"personal": ["3.*"]}),
    "encoder": make_switch({"data.encoder": "toy_encoder:load"}),
    "evaluate_at": make_choice("evaluate.at", "unset", "cloud", "devices"),
    "keep_best": make_switch({"evaluate.keep_best": True}),
    "adapt": make_switch({"adapt.steps": 30}),
    # `federation.py` does what these four need: earlier runs, a crash, a late device.
    "repeat": make_switch({"repeat": {"every": "1s", "keep": 1}}),
    "start_from": make_switch({}),
    "resume": make_switch({"runtime": "process"}, needs_processes=True),
    "joining": make_switch({"runtime": "process"}, needs_processes=True),
    # Both have a second edge, which `federation.py` kills in a case with `failover`.
    "failover": make_switch({"runtime": "process", **FAILOVER}, needs_processes=True),
    "mobility": make_switch({"mobility": "commuters:choose_edge", **FAILOVER}),
    "selection": make_switch({"algorithm.selection": "commuters:rest_one_device"}),
    # `build_edges` makes the tree for these two.
    "regions": make_switch({}),
    "minimums": make_switch({"cloud.min_edges": 1}),
    "quorum": make_switch({"quorum.devices": 0.6, "quorum.edges": 0.5}),
    "participation": make_switch({"algorithm.participation": 0.7}),
    # In one process, the speeds make a round's steps the same on any machine.
    "round_time": make_switch({"algorithm.round_time": "0.2s", "speeds": {"pi-*": "18ms"}}),
    "late_ballots": make_switch({"quorum.late": "count", "speeds": {"*": "18ms", "pi-3": "30ms"}}),
    "batch_sizes": make_switch({"algorithm.batch_size": {"*": 32, "pi-1": 8, "pi-[3-4]": 20}}),
    "threads": make_switch({"threads": 2}),
    "overlap": make_switch({"overlap.rounds": 1}),
    # The properties' limits hold for the mean; server momentum would need its own learning rate.
    "strategy": make_switch({"cloud.strategy": "FedAvg"}),
    "channel": make_switch({"channel": {"kind": "errors", "ballot_loss": 0.1}}),
    "privacy": Feature(
        {
            "off": {},
            "sign-dp": {"privacy": {"kind": "sign-dp", **NOISE}},
            "secure-sum": {"privacy": {"kind": "secure-sum"}},
            "shared-noise": {"privacy": {"kind": "secure-sum", **NOISE}},
        }
    ),
    "algorithm": Feature(
        make_choice("algorithm.name", "hier-signsgd", "ef-muon", "hier-sgd", "ef-fedavg").values
        | {"metered": METERED}
    ),
    # With `forecast`, the target of `problems.py` also depends on its own past.
    "forecast": Feature({"off": {}, "on": {"model": {"forecaster": {}}}}, is_narrow=True),
    "alarms": Feature({"off": {}, "on": {"evaluate.false_alarms": FALSE_ALARMS}}, is_narrow=True),
}

ALLOW_WARNINGS_OF_FEATURES = allow_warnings(
    ABSENT_NODES,  # with `mobility`, an edge may have no device
    "had little say",  # late ballots, with a majority vote or in a short run
    NO_TIME_COLUMN,  # `missing` in a table without times
    UNCOVERED_CLASS,  # a device may hold out none of its few recordings of a class
    UNUSUAL_PRIVATE_DATA,  # with `privacy`, in place of a remark on missing values
    "it leaves out .* of its rows",  # `missing` with `window`, or in a reconstruction
    "omit the windows with a change of class",  # recordings, whose class changes every six rows
    "have not changed.* step_sizes",  # `forecast` in the short run of `start_from`
    "lowered to the cloud's 1 edge",  # `strategy` with `regions`
    WORSE_THAN_LAST_MODEL,  # `repeat`
)


def parse_choices(text: str) -> Pair:
    """Return the choices in a text such as `task=regression balance=on`."""
    return frozenset(tuple(word.split("=")) for word in text.split())


_UNFIT_DATA = {
    "task=regression partition=classes": "class",
    "task=reconstruction partition=classes": "partition",
    "task=regression reader=images": "images",
    "task=regression reader=sound": "sound",
    **{
        f"forecast=on {choice}": "forecaster"
        for choice in (
            *("reader=npz", "reader=images", "reader=sound", "encoder=on"),
            *("balance=on", "partition=classes", "window=padded"),
        )
    },
    # These follow from a refused pair with the only task that suits `false_alarms`.
    **{
        f"alarms=on {choice}": "false_alarms"
        for choice in ("balance=on", "partition=classes", "forecast=on")
    },
    **{
        f"reader={reader} container={container}": "rotated"
        for reader in ("npz", "images", "sound")
        for container in CONTAINER_PATTERNS
    },
    **{
        f"reader={reader} missing={missing}": "missing"
        for reader in ("npz", "images", "sound")
        for missing in MISSING_RULES
    },
}
"""Pairs that no key excludes: the data lack classes or values, or the reader has no such key."""


def is_masked(case: Case) -> bool:
    """Return whether a case has secure sums."""
    return case["privacy"] in ("secure-sum", "shared-noise")


def is_noisy(case: Case) -> bool:
    """Return whether a case has differential privacy."""
    return case["privacy"] in ("sign-dp", "shared-noise")


def list_clusters(case: Case) -> dict[str, list[str]]:
    """Return the devices of each edge. With `joining`, the last device of all is late."""
    fewest = 3 if is_masked(case) else 1
    away = fewest if "on" in (case["failover"], case["mobility"]) else 0
    at_home = max(3 - away, fewest + (case["joining"] == "on"), 4 * (case["participation"] == "on"))
    names = [f"pi-{number + 1}" for number in range(at_home + away)]
    clusters = {"house": [names[0], *names[1 + away :]], "shed": names[1 : 1 + away]}
    return {edge: devices for edge, devices in clusters.items() if devices}


def build_edges(case: Case) -> list[dict[str, Any]]:
    """Return the value of the key `edges`; the first edge is the first in its list."""
    edges: list[dict[str, Any]] = [
        {"name": edge, "devices": devices} for edge, devices in list_clusters(case).items()
    ]
    if case["joining"] == "on":
        edges[0]["least"] = len(edges[0]["devices"]) - 1
    if case["minimums"] == "on":
        edges[0]["min_devices"] = 3 if is_masked(case) else 1
    return [{"name": "farm", "edges": edges}] if case["regions"] == "on" else edges


def nest_keys(dotted: dict[str, Any], reader: str) -> dict[str, Any]:
    """Return the keys of a topology, given by dotted paths."""
    keys: dict[str, Any] = {}
    for path, value in copy.deepcopy(dotted).items():
        *parents, last = path.format(reader=reader).split(".")
        section = keys
        for parent in parents:
            section = section.setdefault(parent, {})
        section[last] = value
    return keys


def _make_setup(name: str, value: str) -> RunSetup:
    """Return a plain topology with one choice, whatever conflicts it has."""
    reader = value if name == "reader" else "csv"
    case = {key: feature.plain_value for key, feature in FEATURES.items()} | {name: value}
    edges = build_edges(case | {"privacy": "secure-sum"})  # with enough devices for any feature
    plain = {"runtime": "memory", "data.partition.kind": "own", "data.dataset.{reader}": {}}
    plain["algorithm.name"] = FEATURES["algorithm"].plain_value  # the default follows other keys
    keys = nest_keys(plain | FEATURES[name].values[value] | {"edges": edges}, reader)
    config = Config.model_validate(keys, context={CHECKS_CONFLICTS: False})
    return RunSetup(config, get_built_in_traits(config.algorithm.name))


def _derive_refusals() -> dict[Pair, str]:
    """Return the pairs of choices that switch on both sides of a conflict, with its reason."""
    # Conflicts of devices' own data are listed at the key that resolves them, not the partition.
    setups = {
        name: {value: _make_setup(name, value) for value in feature.values}
        for name, feature in FEATURES.items()
        if name != "partition"
    }

    @cache
    def list_choices(side: Any) -> list[Choice]:
        choices = []
        for name, by_value in setups.items():
            values = [value for value, setup in by_value.items() if side.is_on(setup)]
            choices += [(name, value) for value in values if len(values) < len(by_value)]
        return choices

    return {
        frozenset({first_choice, second_choice}): row.reason.replace("`", "")
        for row in ALL_CONFLICTS
        for second_choice in list_choices(row.second)
        for first_choice in list_choices(row.first)
        if first_choice[0] != second_choice[0]
    }


REFUSED = _derive_refusals() | {parse_choices(text): name for text, name in _UNFIT_DATA.items()}
"""The pairs that hierfl refuses, each with words that its error must contain."""


def make_plain_case(choices: Pair = frozenset()) -> Case:
    """Return the case with these choices, and otherwise the first values that are not refused.

    If the choices exclude all values of a feature between them, it has the plain one.
    """
    case = dict(sorted(choices))  # the order of a set differs between processes
    for name, feature in FEATURES.items():
        if name not in case:
            fitting = (value for value in feature.values if fits_case(name, value, case))
            case[name] = next(fitting, feature.plain_value)
    return case


def fits_case(name: str, value: str, case: Case) -> bool:
    """Return whether a feature's value forms no refused pair with the values of a case."""
    return case.items().isdisjoint(_list_refused_partners(name, value))


@cache
def _list_refused_partners(name: str, value: str) -> list[tuple[str, str]]:
    return [other for pair in REFUSED if (name, value) in pair for other in pair - {(name, value)}]


def needs_processes(choices: Pair | Case) -> bool:
    """Return whether one of the choices needs real processes."""
    return any(
        FEATURES[name].needs_processes and value != FEATURES[name].plain_value
        for name, value in dict(choices).items()
    )


def depends_on_clock(case: Case) -> bool:
    """Return whether real time decides how many steps a round has, or in which a ballot counts."""
    return needs_processes(case) and "on" in (case["round_time"], case["late_ballots"])


def remove_processes(case: Case) -> Case:
    """Return a case without the features that need real processes."""
    plain = {name: one.plain_value for name, one in FEATURES.items() if one.needs_processes}
    return {**case, **plain}


def describe_case(case: Case) -> str:
    """Return the values that are not plain, as the name of a test."""
    words = [
        name if value == "on" else f"{name}={value}"
        for name, value in case.items()
        if value != FEATURES[name].plain_value
    ]
    return ",".join(words) or "plain"
