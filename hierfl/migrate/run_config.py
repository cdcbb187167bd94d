"""Migrates a stored configuration: a `config.yaml`, a deployed topology, a model's settings.

A stored configuration has every key of its release, and begins with the keys `format` and
`release`. Its format is that of the whole run folder or model folder.

A new key needs no migration if its default is what hierfl did before. A renamed key needs one, and
so does a change in what an absent or null key means. Raise `FORMAT_VERSION` then, and add a step to
`_STEPS`. The step writes a former meaning into the configuration only where today's would be wrong
for a stored run or model: for the split, the scaling, the class numbers, the privacy noise and the
reading of files. In all else, an unfinished run goes on under today's rules.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import Any

from hierfl.errors import ConfigError, IncompatibleReleaseError
from hierfl.migrate.file_lists import migrate_file_patterns
from hierfl.migrate.key_names import rename_former_keys
from hierfl.raw_config import RawConfig, get_dotted_value
from hierfl.version import __version__

FORMAT_VERSION = 10
"""The format of the run folders and model folders that this release writes."""

FIRST_RELEASE = "0.1.0"
"""The release of a stored file that names none."""

_COMMON_KEYS = {"name", "runtime", "restart", "quorum", "security", "cloud", "edges", "reach"}

_FORMAT_1_KEY_SETS = (
    {*_COMMON_KEYS, "links", "folder", "app", "notify", "hosts", "metrics"},
    {*_COMMON_KEYS, "links", "start_from", "downlink", "uplink", "channel", "faults"},
)
"""The keys by which a stored configuration of format 1, which has no number, is recognized.

Those of the first set are in each run of 0.1.0, and those of the second in runs from before it.
"""

_CSV_KEY = "data.dataset.csv"
_CATEGORIES_KEY = f"{_CSV_KEY}.categories"
_SOUND_KEY = "data.dataset.sound"

_FORMAT_1_CSV_KEYS = {"files", "target", "features", "test", "delimiter"}

_FIRST_EDITION_CSV_VALUES = {"na": "missing", "brackets": "negative", "missing_words": "keep"}
"""How the first edition of 0.2.0 read CSV files."""

_GROUP_SPLIT_MARK = "split_by_groups"
"""A null key of `data` in the topologies that 0.4.0 to 0.12.0 deployed, all in format 2.

The mark says that a null `split` means `groups`, as it does from format 4 on.
"""

_IGNORED_TARGETS_MARK = "ignores_token_targets"
"""A null key of `data` by which 0.8.0 to 0.12.0 wrote `token_targets: ignored`."""

_READER_CHANGES_BY_FORMAT = {
    3: "the names, rows and times of unusual CSV files are found by other rules than in 0.1.0 and "
    "the first edition of 0.2.0, and tables in gzip, JSON Lines, Parquet and .xlsx that match the "
    "pattern are read, and no longer count as damaged",
    4: "long tables leave out only the readings of a clock that was not yet set, and find the "
    "order of day and month by other rules",
}
"""What has changed in reading or splitting data without a key, by the first format after it."""


def make_format_header(release: str = __version__) -> RawConfig:
    """Return the first keys of a stored configuration; `release` has begun the run."""
    return {"format": FORMAT_VERSION, "release": release}


def migrate_config(
    tree: Mapping[str, Any], source: str = "", last_model: Path | None = None
) -> RawConfig:
    """Return a raw configuration in today's format.

    A stored configuration comes back with today's `format`, and with the `release` that wrote it.
    A topology that was written by hand has no `format`, and comes back unchanged.

    Args:
        tree: the configuration; it is not changed.
        source: its file, for errors.
        last_model: the description of the run's last model, such as `model.json`; it may be absent.

    Raises:
        ConfigError: if `format` is not a positive integer.
        IncompatibleReleaseError: if the configuration has a later format.
    """
    if "format" not in tree and not any(tree.keys() >= keys for keys in _FORMAT_1_KEY_SETS):
        return dict(tree)
    stored_format = tree.get("format", 1)
    check_format_number(stored_format, tree.get("release"), source)
    migrated = deepcopy(dict(tree))
    migrated.pop("format", None)
    migrated.setdefault("release", FIRST_RELEASE if stored_format == 1 else __version__)
    if stored_format < 9 and last_model is not None:
        _follow_last_model(migrated, last_model)
    for next_format, step in _STEPS.items():
        if stored_format < next_format:
            step(migrated)
    return make_format_header(str(migrated.pop("release"))) | migrated


def check_format_number(stored_format: object, release: object, source: str) -> None:
    """Check that this release reads a format; see `migrate_config` for the errors."""
    if type(stored_format) is not int or stored_format < 1:
        raise ConfigError("format", f"should be the number of a format, got {stored_format!r:.60}")
    if stored_format > FORMAT_VERSION:
        writer = f"hierfl {release}" if release else "a later release of hierfl"
        raise IncompatibleReleaseError(
            source,
            f"has format {stored_format} of {writer}; this is hierfl {__version__}, "
            f"which reads formats up to {FORMAT_VERSION}",
            f"Install {writer}.",
        )


def migrate_run_values(
    stored: Mapping[str, Any], release: str, current: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a stored run's `collect_run_values`, with the current ones where it had no choice.

    Up to 0.12.0, secure sums of devices with their own data always had `weights: equal`. Such a run
    goes on with the `weights` of its topology. 0.13 took words for categories that must now be
    listed in `csv.categories`, so such a run goes on with today's list.

    Args:
        stored: the values of the run.
        release: the release that has begun the run.
        current: the values with which it is to go on.
    """
    kinds = stored.get("privacy.kind"), stored.get("data.partition.kind")
    if kinds == ("secure-sum", "own") and is_before_0_13(release):
        return {**stored, "weights": current.get("weights")}
    if is_0_13(release) and _CATEGORIES_KEY in current:
        return {**stored, _CATEGORIES_KEY: current[_CATEGORIES_KEY]}
    return dict(stored)


def had_batch_statistics_only(release: str) -> bool:
    """Return whether a release trained BatchNorm with each minibatch in all rounds, as 0.13 did."""
    return is_before_0_13(release) or is_0_13(release)


def describe_reader_changes(tree: Mapping[str, Any]) -> str:
    """Return what today's readers do otherwise than for a configuration as stored; "": nothing."""
    stored_format = tree.get("format", 1)
    return "; ".join(
        text for since, text in _READER_CHANGES_BY_FORMAT.items() if stored_format < since
    )


def is_0_13(release: str) -> bool:
    """Return whether a release is 0.13.0 or a patch of it."""
    return release.startswith("0.13.")


def is_before_0_13(release: str) -> bool:
    """Return whether a release is 0.12.0 or an earlier one."""
    return re.match(r"0\.(\d|1[0-2])\.", release) is not None


def _migrate_to_format_3(tree: RawConfig) -> None:
    """Keep the scaling, the warm start, the split and the reading of CSV files of formats 1, 2."""
    if tree.get("start_from"):
        tree.setdefault("start_matching", "position")
    if isinstance(data := tree.get("data"), dict):  # Flower apps have none
        data.setdefault("constant", "exact")
        if _may_hold_out_samples(data):
            data.setdefault("split", "shuffled")
    csv = get_dotted_value(tree, _CSV_KEY)
    if not isinstance(csv, dict):
        return
    if csv.get("missing") in ("previous", "linear"):
        csv.setdefault("filling", "two-sided")
    if "names" in csv and "missing_values" in csv:  # 0.2.0
        csv.setdefault("brackets", "codes")
    elif "missing_values" in csv:  # the first edition of 0.2.0
        csv.update(_FIRST_EDITION_CSV_VALUES | csv)
    elif csv.keys() >= _FORMAT_1_CSV_KEYS:
        csv.setdefault("na", "word")


def _migrate_to_format_4(tree: RawConfig) -> None:
    """Keep the ways in which 0.3.0 read and split data."""
    for key in (_CSV_KEY, _SOUND_KEY):
        if isinstance(reader := get_dotted_value(tree, key), dict):
            reader.setdefault("rules", "0.3.0")
    data = tree.get("data")
    if isinstance(data, dict) and _GROUP_SPLIT_MARK in data:
        del data[_GROUP_SPLIT_MARK]
    elif isinstance(data, dict) and _may_hold_out_samples(data):
        data["split"] = data.get("split") or "stable"


def _migrate_to_format_9(tree: RawConfig) -> None:
    """Keep the rows of tables and a user's class numbers and outputs, and use today's key names.

    Formats 5 to 8 differ from format 4 in other files of the folder, and not in the configuration.
    """
    if isinstance(data := tree.get("data"), dict):
        if _may_have_own_loader(tree):
            data.setdefault("class_order", "sorted")
            if _ignores_token_targets(tree):
                data.setdefault("token_targets", "ignored")
        data.pop(_IGNORED_TARGETS_MARK, None)
        data.pop("evaluates_short_test_batch", None)  # the mark for `short_test_batch`
    if isinstance(csv := get_dotted_value(tree, _CSV_KEY), dict):
        csv.setdefault("screening", "none")
    if get_dotted_value(tree, "algorithm.zeros") == "plus":
        # Later releases wrote both keys into a run of 0.1.0, whose user chose neither.
        tree["algorithm"].pop("largest_only", None)
    if "include_files" in tree:
        tree["include_files"] = migrate_file_patterns(tree["include_files"])
    rename_former_keys(tree)


def _migrate_to_format_10(tree: RawConfig) -> None:
    """Keep the scaling of columns with glitches."""
    if isinstance(data := tree.get("data"), dict):
        data.setdefault("glitches", "kept")


_STEPS: Mapping[int, Callable[[RawConfig], None]] = {
    3: _migrate_to_format_3,
    4: _migrate_to_format_4,
    9: _migrate_to_format_9,
    10: _migrate_to_format_10,
}
"""The step that changes a configuration in place, by the format that it leads to."""


def _may_hold_out_samples(data: Mapping[str, Any]) -> bool:
    """Return whether a section `data` holds out samples; that of a model does not tell."""
    return "validation" not in data or bool(data["validation"])


def _may_have_own_loader(tree: Mapping[str, Any]) -> bool:
    """Return whether a raw configuration names a user's data function or task."""
    names = (get_dotted_value(tree, key) for key in ("task", "data.dataset", "data.dataset.name"))
    return any(isinstance(name, str) and ":" in name for name in names)


def _ignores_token_targets(tree: Mapping[str, Any]) -> bool:
    """Return whether stored settings without `data.token_targets` ignore a loader's targets.

    0.8.0 began to use the targets without a new format number, so the release tells.
    """
    if _IGNORED_TARGETS_MARK in tree["data"]:
        return True
    task = str(tree.get("task"))
    may_predict_tokens = task == "next-token" or ":" in task
    return may_predict_tokens and re.match(r"0\.[0-7]\.", str(tree.get("release"))) is not None


def _follow_last_model(tree: RawConfig, last_model: Path) -> None:
    """Let a run use its loader's targets if its last model does.

    0.8.0 continued a run of 0.7.0 with the targets, but left the run's configuration as it was.
    """
    with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
        may_ignore_targets = _may_have_own_loader(tree) and _ignores_token_targets(tree)
        if may_ignore_targets and not _model_ignores_targets(json.loads(last_model.read_bytes())):
            tree["data"].setdefault("token_targets", None)


def _model_ignores_targets(model: Mapping[str, Any]) -> bool:
    return model["data"].get("token_targets") == "ignored" or _ignores_token_targets(model)
