"""The format of stored configurations, and how earlier releases' configurations are read.

`Config.to_yaml` writes every key, and the number `RUN_FORMAT_VERSION`, which is the version of the
whole run folder; docs/architecture.md lists what has changed.

**To add a key**, add it to its section. Nothing else is needed if its default is what hierfl did
before: an earlier configuration lacks the key, and so means the default. Runs that were made
without the key can be resumed, and nodes without the key can take part, as long as it has that
value. Prefer null, false, 0 or empty as the default: earlier releases then ignore the key.

If new runs need a different default, add the key to `STORED_CONFIG_DEFAULTS`, with the value that
gives the former behaviour.

**To rename a key**, see `hierfl.config.renamed_keys`. The tables of this module have the stored
names of keys, which are the former ones.

**To change what an absent key means** (a new default, another behaviour), raise
`RUN_FORMAT_VERSION` by one and add a function to `UPGRADE_STEPS` that writes the former meaning
into a configuration of the previous format:

    def _upgrade_from_format_4(tree: RawConfig) -> None:
        if "algorithm" in tree:  # Flower apps have none
            tree["algorithm"].setdefault("schedule", "cosine")  # since then: constant

A stored run is then resumed and replayed as it was made, and new topologies have the new default.
Nodes of both releases can share a run only if the new nodes set the key to the former meaning, or
if the key may differ between nodes and is in `PER_NODE_KEYS`.

**To change how data are read or split**, always raise `RUN_FORMAT_VERSION`. Then either keep the
former way:

1. Add a value or a key that selects it to `hierfl.config.former_keys` and upgrading.md, with
   null for the new way, and set the key in the new step, as `_upgrade_from_format_3` does.
   `--resume`, `replay`, `evaluate` and `predict` read the key from the stored configuration.
2. Add the key to `INHERITED_READER_KEYS`. A run that continues from a stored run or model, and
   leaves the key null, then takes the stored value; see `hierfl.config.stored_reading`.
3. Let `convert_for_nodes` leave the key out where its absence means the same, for nodes of earlier
   releases.

Or, if the former way was wrong and is gone, add a sentence to `READER_CHANGES_BY_FORMAT`: a failed
replay of an earlier run shows that sentence as the reason.

**To add something to `model.json`** outside the settings: earlier releases ignore it. If their
answers would then differ, give the models that have it a new number, as `make_model_header` does.
Other models keep theirs, since nodes of earlier releases fetch them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from hierfl.config.renamed_keys import find_field_name
from hierfl.config.types import ConfigSection
from hierfl.errors import ConfigError, IncompatibleReleaseError
from hierfl.version import __version__

RUN_FORMAT_VERSION = 4
"""The format of the run folders that this release writes."""

RECENT_PAST_MODEL_FORMAT = 5
"""The format of a `model.json` whose alarms follow the recent past; its settings have format 4.

0.4.0 would score plain rows with such a model.
"""

DECODED_REPLIES_FORMAT = 6
"""The format of a Flower app's run folder from 0.6.0 to 0.9.0; its settings have format 4.

The run's journal has compressed replies decoded, which 0.5.0 would delete.
"""

OWN_CODE_FORMAT = 7
"""The format of runs with a user's loader or task, and of models whose classes are not sorted.

The settings of both have format 4. 0.7.0 would resume such a run with sorted classes.
"""

APP_RUN_FORMAT = 8
"""The format of the run folder of a Flower app; its settings have format 4.

The run's journal has each array once, which 0.9.0 would take for damage. Runs and models share one
series of numbers, so the next `RUN_FORMAT_VERSION` is 9, with steps from 4 that change nothing.
"""

RawConfig = dict[str, Any]


STORED_CONFIG_DEFAULTS = {"algorithm.largest_only": True}
"""The values implied when a stored configuration lacks these keys, as its release did."""


def _upgrade_from_format_1(tree: RawConfig) -> None:
    """Keep the behaviour of format 1, where devices voted + for a gradient of zero."""
    if isinstance(algorithm := tree.get("algorithm"), dict):  # Flower apps have none
        tree["algorithm"] = {"zeros": "plus"} | algorithm


_FIRST_EDITION = {"na": "missing", "brackets": "negative", "missing_words": "keep"}
"""How the first edition of 0.2.0 read CSV files."""


def _keep_former_weights_and_scaling(tree: RawConfig) -> None:
    """Keep class weights that are normalized per batch, and scaling by rounding errors."""
    if get_dotted_value(tree, "loss.balance"):
        tree["loss"].setdefault("normalize", "batch")
    if isinstance(data := tree.get("data"), dict):  # Flower apps have none
        data.setdefault("constant", "exact")


def _upgrade_from_format_2(tree: RawConfig) -> None:
    """Keep a release's warm start and way of reading CSV files, which its stored keys show."""
    _keep_former_weights_and_scaling(tree)
    if get_dotted_value(tree, "algorithm.weight_decay"):
        tree["algorithm"].setdefault("decay_rule", "summed")
    if tree.get("start_from"):
        tree.setdefault("start_matching", "position")
    if tree.get("personal"):  # the buffers of personal layers were averaged
        tree.setdefault("personal_buffers", "shared")
    data = tree.get("data")
    if isinstance(data, dict) and data.get("validation", "a model folder does not store it"):
        data.setdefault("split", "shuffled")
    csv = get_dotted_value(tree, _CSV_KEY)
    if not isinstance(csv, dict):
        return
    if csv.get("missing") in ("previous", "linear"):
        csv.setdefault("filling", "two-sided")
    if "names" in csv and "missing_values" in csv:  # 0.2.0
        csv.setdefault("brackets", "codes")
    elif "missing_values" in csv:  # the first edition of 0.2.0
        csv.update(_FIRST_EDITION | csv)
    elif csv.keys() >= FIRST_RELEASE_KEYS["Csv"]:  # 0.1.0
        csv.setdefault("na", "word")


_GROUP_SPLIT_MARK = "split_by_groups"
"""A null key that `convert_for_nodes` adds to `data`; without it, a null `split` is 0.3.0's."""


def _upgrade_from_format_3(tree: RawConfig) -> None:
    """Keep the ways in which 0.3.0 read and split data, and ran regions."""
    edges = tree.get("edges")
    has_regions = isinstance(edges, list) and any(get_dotted_value(edge, "edges") for edge in edges)
    if has_regions and isinstance(algorithm := tree.get("algorithm"), dict):
        algorithm.setdefault("region_rule", "separate")
    for key in (_CSV_KEY, _SOUND_KEY):
        if isinstance(reader := get_dotted_value(tree, key), dict):
            reader.setdefault("rules", "0.3.0")
    data = tree.get("data")
    if isinstance(data, dict) and _GROUP_SPLIT_MARK in data:
        del data[_GROUP_SPLIT_MARK]
    elif isinstance(data, dict) and data.get("validation", "a model folder does not store it"):
        data["split"] = data.get("split") or "stable"


UPGRADE_STEPS: tuple[Callable[[RawConfig], None], ...] = (
    _upgrade_from_format_1,
    _upgrade_from_format_2,
    _upgrade_from_format_3,
)
"""Item n - 1 upgrades a raw configuration from format n to format n + 1, in place."""

_CSV_KEY = "data.dataset.csv"
_SOUND_KEY = "data.dataset.sound"

INHERITED_READER_KEYS = (
    f"{_CSV_KEY}.na",
    f"{_CSV_KEY}.brackets",
    f"{_CSV_KEY}.missing_words",
    f"{_CSV_KEY}.filling",
    f"{_SOUND_KEY}.rules",
    f"{_CSV_KEY}.rules",
    "data.split",
    "data.class_order",
)
"""The keys that keep a former way to read or split data; null is the way of new runs."""

RESUMED_RUN_KEYS = (
    "algorithm.decay_rule",
    "algorithm.region_rule",
    "data.constant",
    "data.short_test_batch",
    "data.token_targets",
    "loss.normalize",
)
"""The keys that keep a former fault for the rest of a stored run, but not for runs after it."""

READER_CHANGES_BY_FORMAT = {
    3: "the names, rows and times of unusual CSV files are found by other rules than in 0.1.0 and "
    "the first edition of 0.2.0, and tables in gzip, JSON Lines, Parquet and .xlsx that match the "
    "pattern are read, and no longer count as damaged",
    4: "long tables leave out only the readings of a clock that was not yet set, and find the "
    "order of day and month by other rules",
}
"""What has changed in reading or splitting data without a key, by the first format after it."""

PER_NODE_KEYS = frozenset(
    {
        "algorithm.adapt_lr",
        "algorithm.largest_only",
        "algorithm.zeros",
        "data.damaged",
        "include_files",
        "start_matching",
        "privacy.total_epsilon",
        "quorum.idle_heartbeat",
        "quorum.wait_for_slow_edges",
        *INHERITED_READER_KEYS,
        *RESUMED_RUN_KEYS,
    }
)
"""Keys added after the first release that may differ between nodes; digests omit them."""

FORMAT_1_KEYS = {
    "name",
    "runtime",
    "restart",
    "folder",
    "app",
    "quorum",
    "security",
    "cloud",
    "edges",
    "notify",
    "hosts",
    "reach",
    "links",
    "metrics",
}
"""The keys by which a stored configuration of format 1, which has no number, is recognized."""

FIRST_RELEASE_KEYS = {
    kind: frozenset(keys.split())
    for kind, keys in {
        "Config": "name seed runtime restart folder app task model start_from data evaluate device "
        "algorithm weights downlink uplink channel overlap quorum privacy security faults cloud "
        "edges notify report_loss hosts reach links metrics",
        "Data": "dataset root partition validation standardize transforms augment most_examples "
        "homes",
        "Dataset": "name csv npz images text",
        "Csv": "files target features test delimiter",
        "Npz": "files inputs target test",
        "Images": "folder test",
        "TextFiles": "files length test",
        "Iid": "kind",
        "Dirichlet": "kind alpha within",
        "Shards": "kind classes",
        "Disjoint": "kind",
        "Own": "kind",
        "Evaluate": "at every metric mode stop_at patience keep_best",
        "Algorithm": "name lr schedule momentum batch_size edge_steps rounds participation tie "
        "options",
        "Downlink": "codec bits fraction",
        "Uplink": "codec bits fraction",
        "Channel": "kind snr_db cutoff bits digital",
        "Quorum": "devices edges step_timeout round_timeout max_missed heartbeat",
        "Security": "certs revoked insecure",
        "Privacy": "kind epsilon delta rate clip noise_multiplier",
        "Overlap": "rounds",
        "Faults": "sign_flip random_vote shout",
        "Link": "up down delay loss",
        "Links": "device edge nodes",
        "App": "path run_config node_config edge_strategy edge_rounds",
        "MetricExporters": "prometheus tensorboard mlflow wandb otlp",
        "Cloud": "address least",
        "Edge": "name address devices capacity least edges rounds uplink",
    }.items()
}
"""The keys of the first release, by the class of their section. This table never changes."""


def upgrade_config(tree: Mapping[str, Any], source: str = "") -> RawConfig:
    """Return a configuration as plain data in the present format.

    A topology that was written by hand has no number, and is in the present format.

    Args:
        tree: the configuration.
        source: its file, for errors.

    Raises:
        ConfigError: if `format` is not a positive integer.
        IncompatibleReleaseError: if a later release has written the configuration.
    """
    result: RawConfig = dict(tree)
    release = result.pop("release", "a later release")
    is_stored = "format" in result or result.keys() >= FORMAT_1_KEYS
    stored_format = result.pop(
        "format", 1 if result.keys() >= FORMAT_1_KEYS else RUN_FORMAT_VERSION
    )
    if type(stored_format) is not int or stored_format < 1:
        raise ConfigError("format", f"should be the number of a format, got {stored_format!r:.60}")
    if stored_format in (DECODED_REPLIES_FORMAT, OWN_CODE_FORMAT, APP_RUN_FORMAT):
        stored_format = 4
    if stored_format > RUN_FORMAT_VERSION:
        raise IncompatibleReleaseError(
            source,
            f"has format {stored_format} of hierfl {release}; this is hierfl {__version__}, "
            f"which reads formats up to {max(RUN_FORMAT_VERSION, APP_RUN_FORMAT)}",
            f"Install hierfl {release}.",
        )
    if steps := UPGRADE_STEPS[stored_format - 1 :]:
        result = deepcopy(result)
    for step in steps:
        step(result)
    if is_stored:
        for path, value in STORED_CONFIG_DEFAULTS.items():
            section, key = path.split(".")
            if isinstance(known := result.get(section), dict):  # Flower apps have no algorithm
                result[section] = {key: value} | known
        if may_have_own_loader(result) and isinstance(data := result.get("data"), dict):
            result["data"] = {"class_order": "sorted"} | data
            for change in UNNUMBERED_CHANGES:
                if change.is_implied_by(tree):
                    result["data"].pop(change.mark, None)
                    result["data"].setdefault(change.name, change.former)
    return result


@dataclass(frozen=True)
class UnnumberedChange:
    """A change in the use of a loader's data that came without a new format number.

    The key `release` of a stored configuration shows whether its run came before the change.

    Attributes:
        name: the key of `data` that keeps the former behaviour.
        former: the key's value for that behaviour.
        mark: a null key of `data` that stands for the value `former` in files that earlier releases
            must read, since those releases ignore unknown keys that are null.
        last_minor: the last release with the former behaviour is 0.`last_minor`.
        built_in_tasks: the only built-in tasks that are affected, besides the user's own tasks;
            None: all tasks are affected.
    """

    name: str
    former: str
    mark: str
    last_minor: int
    built_in_tasks: tuple[str, ...] | None = None

    @property
    def key(self) -> str:
        """The dotted key."""
        return f"data.{self.name}"

    def is_implied_by(self, tree: Mapping[str, Any]) -> bool:
        """Return whether stored settings have the former behaviour, unless they have the key."""
        if self.mark in tree["data"]:
            return True
        task = str(tree.get("task"))
        is_affected = self.built_in_tasks is None or task in self.built_in_tasks or ":" in task
        release = re.match(r"0\.(\d+)\.", str(tree.get("release", "0.1.0")))
        return is_affected and release is not None and int(release[1]) <= self.last_minor


UNNUMBERED_CHANGES = (
    UnnumberedChange("token_targets", "ignored", "ignores_token_targets", 7, ("next-token",)),
    UnnumberedChange("short_test_batch", "evaluated", "evaluates_short_test_batch", 9),
)


def make_change_marks(data: Mapping[str, Any]) -> RawConfig:
    """Return the marks of the `UNNUMBERED_CHANGES` whose former value a raw `data` section has."""
    return {
        change.mark: None for change in UNNUMBERED_CHANGES if data.get(change.name) == change.former
    }


def may_have_own_loader(tree: Mapping[str, Any]) -> bool:
    """Return whether a raw configuration names a user's data function or task."""
    names = (get_dotted_value(tree, key) for key in ("task", "data.dataset", "data.dataset.name"))
    return any(isinstance(name, str) and ":" in name for name in names)


def get_dotted_value(tree: Any, key: str) -> Any:
    """Return the value of a dotted key in plain data; None if it is absent."""
    for step in key.split("."):
        tree = tree.get(step) if isinstance(tree, dict) else None
    return tree


def convert_for_nodes(tree: RawConfig) -> RawConfig:
    """Return a complete raw configuration in format 2, which nodes of 0.2.0 can read, too.

    The meaning is the same, since upgrade steps only add absent keys. Nodes of 0.2.0 ignore unknown
    keys that are null and refuse all other unknown keys, so the keys whose values
    the upgrade steps restore are left out.
    """
    tree = deepcopy(tree)
    data = tree.get("data", {})
    _add_data_marks(data)
    for path in RESUMED_RUN_KEYS:
        if get_dotted_value(tree, path):
            section_name, key = path.split(".")
            del tree[section_name][key]
    if get_dotted_value(tree, "quorum.wait_for_slow_edges"):  # `round_timeout` implies it
        del tree["quorum"]["wait_for_slow_edges"]
    if tree.get("nodes_csv"):  # only the cloud reads it
        del tree["nodes_csv"]
    if tree.get("start_matching"):
        del tree["start_matching"]
    if tree.get("personal") and tree.get("personal_buffers") == "shared":
        del tree["personal_buffers"]
    csv = get_dotted_value(tree, _CSV_KEY) or {}
    if csv.items() >= _FIRST_EDITION.items() and csv["names"] is None:
        for key in (*_FIRST_EDITION, "names"):
            del csv[key]
    elif csv.get("brackets") == "codes":
        del csv["brackets"]
    for settings, key, former in (
        (csv, "filling", "two-sided"),
        (csv, "rules", "0.3.0"),
        (get_dotted_value(tree, _SOUND_KEY) or {}, "rules", "0.3.0"),
        (data, "split", "shuffled"),
        (data, "class_order", "sorted"),
    ):
        if settings.get(key) == former:
            del settings[key]
        elif settings.get(key) in ("causal", "stable", "groups", "loader"):
            settings[key] = None  # the same meaning, in the form that earlier releases ignore
    return make_format_header() | {"format": 2} | tree


def _add_data_marks(data: RawConfig) -> None:
    data.update(make_change_marks(data))
    if data.get("validation") and data.get("split") in (None, "groups"):
        data[_GROUP_SPLIT_MARK] = None


def check_format_supported(file: Path) -> None:
    """Check the format number in the first lines of a run's `config.yaml`.

    A missing file, or a file without a number, passes.

    Raises:
        IncompatibleReleaseError: if a later release has written the file.
    """
    with suppress(OSError, ValueError, KeyError), file.open(encoding="utf-8") as lines:
        head = dict(
            line.strip().split(": ", 1) for line in islice(lines, len(make_format_header()))
        )
        upgrade_config({"format": int(head["format"]), "release": head["release"]}, str(file))


def find_ignorable_keys(details: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a later release's unknown keys if all are empty and nothing else is wrong.

    Args:
        details: what is wrong in a configuration, from pydantic's `ValidationError.errors`.
    """
    if any(detail["type"] != "extra_forbidden" or detail["input"] for detail in details):
        return []
    return [".".join(map(str, detail["loc"])) for detail in details]


def drop_invalid_keys(tree: RawConfig, details: Sequence[Mapping[str, Any]]) -> RawConfig:
    """Return a copy of a raw configuration without the keys that pydantic's errors name."""
    tree = deepcopy(tree)
    for detail in details:
        *path, key = detail["loc"]
        parent: Any = tree
        for step in path:
            if isinstance(step, int) or step in parent:  # others are the kinds of unions
                parent = parent[step]
        del parent[key]
    return tree


def make_format_header() -> RawConfig:
    """Return the keys `format` and `release`, with which each stored configuration begins."""
    return {"format": RUN_FORMAT_VERSION, "release": __version__}


def make_run_header(tree: Mapping[str, Any]) -> RawConfig:
    """Return the first keys of a raw configuration, with the lowest format that is read rightly."""
    return make_format_header() | ({"format": OWN_CODE_FORMAT} if may_have_own_loader(tree) else {})


def make_app_run_header(stored: Mapping[str, Any]) -> RawConfig:
    """Return the first keys of a Flower app's `config.yaml`, given its present content, or {}.

    These keys describe the run's journal, so they do not change while the run lasts.
    """
    if stored:
        return {"format": stored.get("format", 1), "release": stored.get("release", "0.1.0")}
    return make_format_header() | {"format": max(RUN_FORMAT_VERSION, APP_RUN_FORMAT)}


def make_model_header(follows_recent_past: bool, has_unsorted_classes: bool = False) -> RawConfig:
    """Return the first keys of a `model.json`, with the lowest format that is read rightly."""
    header = make_format_header()
    if follows_recent_past:
        header["format"] = max(RUN_FORMAT_VERSION, RECENT_PAST_MODEL_FORMAT)
    if has_unsorted_classes:
        header["format"] = OWN_CODE_FORMAT
    return header


def convert_model_header(tree: RawConfig) -> RawConfig:
    """Return the content of a `model.json` with the format of its settings as `format`."""
    return tree | {"format": 4} if tree["format"] == RECENT_PAST_MODEL_FORMAT else tree


def drop_unused_new_keys(part: Any, plain: Any, path: str = "") -> Any:
    """Return a serialized section without the keys added after the first release that are unused.

    Such a key is unused while its value gives the first release's behaviour. The result is
    therefore the same in each release, whatever keys the release knows.

    Args:
        part: the configuration, a section or a value.
        plain: `part` serialized as plain data.
        path: the dotted key of `part`, with a dot at the end; "": the whole configuration.
    """
    if isinstance(part, tuple) and isinstance(plain, list):
        return [
            drop_unused_new_keys(inner, value, path)
            for inner, value in zip(part, plain, strict=True)
        ]
    if not isinstance(part, ConfigSection) or not isinstance(plain, dict):
        return plain
    original_keys = FIRST_RELEASE_KEYS.get(type(part).__name__, frozenset())
    return {
        key: drop_unused_new_keys(getattr(part, key), value, f"{path}{key}.")
        for key, value in plain.items()
        if key in original_keys or _is_new_key_used(part, key, f"{path}{key}", value)
    }


def _is_new_key_used(part: ConfigSection, key: str, path: str, value: Any) -> bool:
    """Return whether a key added after the first release differs from what its absence means."""
    # Upgrading an empty configuration of format 1 shows what each absent key means. Below, `...`
    # marks a key that no upgrade sets: its absence means the field's default.
    implied_value: Any = upgrade_config(
        {"format": 1, **{section: {} for section in FIRST_RELEASE_KEYS["Config"]}}
    )
    for step in path.split("."):
        implied_value = implied_value.get(step, ...) if isinstance(implied_value, dict) else ...
    if path in PER_NODE_KEYS or value == implied_value:
        return False
    fields = type(part).model_fields
    default = fields[find_field_name(key, fields)].get_default(call_default_factory=True)
    return implied_value is not ... or getattr(part, key) != default
