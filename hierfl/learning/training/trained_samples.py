"""Keeps the samples that a model has learnt out of its evaluation.

The split keeps a sample on its side in nearly all cases. For the other cases, each node with data
records the hashes of all samples that it has trained on, in NAME.trained in its state folder. The
record stays on that node, since it would show whether a given sample was among the data.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from hierfl.config import CLOUD, Config
from hierfl.config.paths import find_model_description, resolve_model_file
from hierfl.config.stored_config import read_stored_config
from hierfl.datastats.facts import Facts
from hierfl.errors import ConfigError
from hierfl.file_names import NodeFiles, RunFiles
from hierfl.learning.data.identities import Hashes, hash_texts, mix_hashes
from hierfl.learning.data.samples import SampleSet, WindowSamples
from hierfl.learning.data.types import Data
from hierfl.learning.splitting.arrangement import MAX_COPIES_ON_ONE_SIDE, arrange_samples
from hierfl.learning.splitting.groups import holds_out_latest
from hierfl.learning.splitting.layout import Mask
from hierfl.learning.training.node_data import NodeData
from hierfl.learning.training.validation_split import has_builtin_samples
from hierfl.process.replace_file import replace_file
from hierfl.raw_config import get_dotted_value
from hierfl.runs.repeated import list_runs
from hierfl.runs.results import read_metrics
from hierfl.runs.stored_model import HELD_OUT_SHARE_KEY, StoredModel, read_stored_model

log = logging.getLogger(__name__)

MIN_MATCHING_ROWS = 8
"""So many consecutive rows must equal training rows; fewer can be equal readings of a sensor."""

_HASH_DTYPE = np.dtype("<u8")

_SPLIT_REMEDY = (
    "Keep the seed, data.split and data.validation of that model, or leave out start_from.\n"
    "To evaluate on a separate test set, set data.validation: 0."
)


@dataclass(frozen=True)
class TrainedSamples:
    """The samples of a node that this run, or one that it continues, has trained on.

    Attributes:
        file: the file in which the samples are recorded.
        content: a hash of the split's settings, followed by the samples' hashes, uint64 [1 + n].
        warning: a sentence if earlier runs have learnt all held-out samples; else "".
    """

    file: Path
    content: Hashes
    warning: str

    def save(self) -> None:
        """Write the record. A failure is only logged, since the run does not need the file."""
        try:
            self.file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(self.file, self.content.astype(_HASH_DTYPE).tobytes(), mode=0o600)
        except OSError as error:
            log.warning("cannot write %s: %s", self.file, error.strerror)


def check_held_out_samples(
    config: Config, data_by_node: Mapping[str, NodeData], state: Path
) -> list[TrainedSamples]:
    """Mark the held-out samples that earlier runs have trained on, in `NodeData.sides`.

    Args:
        config: the configuration.
        data_by_node: the data of some nodes. Devices answer for their own data, and the cloud for
            a shared data set.
        state: these nodes' state folder.

    Returns:
        The new record of each node that trains, not saved yet.

    Raises:
        ConfigError: if devices would evaluate on such samples of a shared data set.
    """
    if config.data.is_own and config.is_noisy:
        return []  # the noise does not cover a choice of samples that depends on the others
    split = f"{config.data.validation} {config.data.split} {holds_out_latest(config)}"
    settings = hash_texts([f"{config.seed} {split}"])
    continues_model = config.start_from is not None or config.repeat is not None
    records = []
    for name, data in data_by_node.items():
        if data.sides is None or config.data.is_own == (name == CLOUD):
            continue
        file = NodeFiles(state, name).trained_samples
        own = _read_record(file)
        # With other settings, this is no resumed run, but a new one in the same state folder.
        if not continues_model and not np.array_equal(own[:1], settings):
            own = own[:0]
        earlier = np.union1d(own[1:], _read_ancestor_samples(config, name))
        warning = _mark_learnt_samples(config, name, data, earlier)
        content = np.concatenate([settings, np.union1d(earlier, data.sides.trained)])
        records.append(TrainedSamples(file, content, warning))
    return records


def _mark_learnt_samples(config: Config, name: str, data: NodeData, earlier: Hashes) -> str:
    """Set `data.sides.is_learnt`; return a warning if no sample is left, else ""."""
    assert data.sides is not None
    held_out = data.sides.held_out
    is_learnt = _find_learnt_held_out(data, earlier)
    if not is_learnt.any():
        return ""
    problem = f"an earlier run has learnt {is_learnt.sum():,} of {len(held_out):,} held-out samples"
    devices_use_them = config.devices_evaluate or config.adapt or config.evaluate.false_alarms
    if devices_use_them and not config.data.is_own:  # only the cloud has the record
        raise ConfigError("start_from", f"{problem}, on which devices evaluate", _SPLIT_REMEDY)
    data.sides.is_learnt[:] = is_learnt
    if not is_learnt.all():
        log.info("%s: %s, which are left out of the metrics", name, problem)
        return ""
    warning = f"{name}: {problem}, so it has no metrics: add new samples, or train a new model"
    log.warning("%s", warning)
    return warning


def _find_learnt_held_out(data: NodeData, earlier: Hashes) -> Mask:
    """Return which of a node's h held-out samples are among `earlier` samples, bool [h]."""
    assert data.sides is not None
    held_out = data.sides.held_out
    # Inputs that occur often are on both sides by design.
    is_apart = ~_find_among(held_out, data.sides.trained)
    is_log = data.test is not None and data.test.group_kind not in ("samples", "groups")
    if is_log and not isinstance(data.test, WindowSamples):
        return is_apart & find_learnt_rows(held_out, earlier)
    return is_apart & _find_among(held_out, earlier)


def find_learnt_rows(identities: Hashes, trained: Hashes) -> Mask:
    """Return which of n rows, given in their order, are training rows, bool [n].

    Coarse readings recur by chance. So inputs that were frequent in training never count, and the
    others count only if `MIN_MATCHING_ROWS` consecutive ones, or all rows, are training rows.
    """
    is_learnt = _find_among(identities, trained)
    if not is_learnt.any():
        return is_learnt
    is_frequent = _find_among(identities, _list_frequent_copies(np.union1d(identities, trained)))
    is_learnt &= ~is_frequent
    others = np.flatnonzero(np.concatenate([[True], ~is_learnt[~is_frequent], [True]]))
    if np.diff(others).max() - 1 < min(MIN_MATCHING_ROWS, len(identities)):
        is_learnt[:] = False
    return is_learnt


def _list_frequent_copies(identities: Hashes) -> Hashes:
    """Return the identities of all copies of inputs that exceed `MAX_COPIES_ON_ONE_SIDE`.

    The identity of each further copy is that of the first one, combined with the copy's number.
    """
    found = []
    firsts = identities
    number = MAX_COPIES_ON_ONE_SIDE
    while len(firsts):
        copies = firsts[:, None] ^ mix_hashes(np.arange(number, 2 * number, dtype=np.uint64))
        is_present = _find_among(copies, identities)
        firsts = firsts[is_present.any(axis=1)]
        found += [firsts, copies[is_present]]
        number *= 2
    return np.concatenate(found)


def _find_among(identities: Hashes, known: Hashes) -> Mask:
    # NumPy 2.0.0 overflows with identities above 2**63 unless it sorts them.
    return np.isin(identities, known, kind="sort")


def _list_records(weights: Path) -> list[Path]:
    """Return the records of the run folder or the state folder in which a model lies."""
    folder = weights.parent
    # A run folder and a node's state folder hold copies of models in folders with these names.
    while folder.suffix.startswith((".model", ".kept-", ".retired-", ".earlier-")):
        folder = folder.parent
    if folder.name.startswith(f"{RunFiles.EARLIER_RESULTS}-"):
        folder = folder.parent
    pattern = NodeFiles(folder, "*").trained_samples.name
    return [*folder.glob(pattern), *(folder / RunFiles.CHECKPOINTS).glob(pattern)]


def find_learnt_samples(config: Config, weights: Path, source: Data, samples: SampleSet) -> Mask:
    """Return which of n samples a saved model has learnt, by the records beside it, bool [n].

    Args:
        config: the configuration of the model's run.
        weights: the model's file.
        source: data as they were loaded, whose `train` holds the samples.
        samples: these samples after transforms and the encoder.
    """
    trained = _merge_records(_list_records(weights.absolute()))
    # Names of groups and indices recur in other data, and do not identify a sample.
    if len(trained) and source.groups is None:
        identities = arrange_samples(config, replace(source, origins=None), samples, None)[0]
        if not np.array_equal(identities, np.arange(len(samples))):
            return find_learnt_rows(identities, trained)
    return np.zeros(len(samples), bool)


def drop_learnt_cloud_samples(config: Config, weights: Path, data: NodeData) -> NodeData:
    """Return the cloud's data without the test samples that a saved model has learnt."""
    if data.test is None:
        return data
    if data.sides is not None:
        trained = _merge_records(_list_records(weights.absolute()))
        data.sides.is_learnt[:] = _find_learnt_held_out(data, trained)
        return data.drop_learnt_samples()
    is_single_set = config.data.is_own and data.data.test is None
    # The records know only inputs, which a test set may share with the training data. The run has
    # compared whole data sets, and has evaluated on the cloud's only if no device has the same.
    if not is_single_set or _has_cloud_evaluated(weights.parent):
        return data
    if find_learnt_samples(config, weights, data.data, data.test).any():
        return replace(data, test=None)  # these are a device's data
    return data


def _has_cloud_evaluated(run: Path) -> bool:
    """Return whether a round of the run in a folder has been evaluated by the cloud."""
    lines, _ = read_metrics(run / RunFiles.METRICS)
    return any(get_dotted_value(line, "evaluated_on.devices") == 0 for line in lines)


def _merge_records(files: Iterable[Path]) -> Hashes:
    return np.concatenate([np.zeros(0, np.uint64), *(_read_record(file)[1:] for file in files)])


def _iter_ancestor_records(config: Config) -> Iterator[list[Path]]:
    """Yield the records beside `start_from` and, with `repeat`, of the other runs, latest first."""
    if config.start_from is None:
        return
    weights = resolve_model_file(config.start_from).absolute()
    yield _list_records(weights)
    if config.repeat and weights.parent.name.isdecimal():
        # A device that has sat out the last run has no record there.
        for run in reversed(list_runs(weights.parent.parent)):
            yield _list_records(run / RunFiles.WEIGHTS)


def _read_ancestor_samples(config: Config, name: str) -> Hashes:
    """Return the samples in a node's latest record; without one, in those of all other nodes."""
    for records in _iter_ancestor_records(config):
        if own := [file for file in records if file.stem == name]:
            return _merge_records(own)
    return _merge_records(next(_iter_ancestor_records(config), []))


def _read_record(file: Path) -> Hashes:
    """Return the content of a record; empty if it is missing or cannot be read."""
    try:
        with suppress(FileNotFoundError, NotADirectoryError):
            return np.frombuffer(file.read_bytes(), _HASH_DTYPE)
    except (OSError, ValueError) as error:
        log.warning("cannot read %s, which has the samples of earlier runs: %s", file, error)
    return np.zeros(0, np.uint64)


def check_start_split(config: Config, file: Path, facts: Facts) -> list[str]:
    """Check a start model without records: it must have held out what this run holds out.

    Args:
        config: the configuration.
        file: the weights of `start_from`.
        facts: the facts about this run's data.

    Returns:
        A warning if the splits differ, and only the user knows whether the data are the same.

    Raises:
        ConfigError: if the splits differ, and the data are the same.
    """
    is_own = config.data.is_own
    if not config.data.validation or (is_own and config.evaluate.at == "cloud"):
        return []
    # The devices of repeated runs have their records on their own machines.
    has_device_records = is_own and config.repeat is not None and file.parent.name.isdecimal()
    has_records = has_device_records or _list_records(file.absolute())
    if has_records and not (is_own and config.is_noisy):
        return []
    former = read_stored_model(file)
    if former is None or not (change := _describe_other_split(former, config)):
        return []
    cause = f"{change} when {file} was trained"
    if _has_same_data(former, config, facts):
        problem = f"{cause} on the same data, so it has learnt samples that are now held out"
        raise ConfigError("start_from", problem, _SPLIT_REMEDY)
    return [
        f"{cause}: if it has learnt from the same data, it knows samples that are now held out, "
        "and scores too well on them"
    ]


def _has_same_data(former: StoredModel, config: Config, facts: Facts) -> bool:
    if has_builtin_samples(config):
        return former.config.data.dataset.name == config.data.dataset.name
    before = former.facts.targets or former.facts.inputs
    now = facts.targets or facts.inputs
    if before is None or now is None or len(before.mean) != len(now.mean):
        return False
    # Inputs that their loader has standardized have the same moments in any data set.
    if np.allclose(now.mean, 0, atol=1e-3):
        return False
    spreads = [np.concatenate([moments.mean, moments.deviation()]) for moments in (before, now)]
    return np.allclose(spreads[0], spreads[1], rtol=1e-7, atol=0)


def _describe_other_split(former: StoredModel, config: Config) -> str:
    """Return which setting lets a run hold out samples that a stored model may know, or ""."""
    share = get_dotted_value(read_stored_config(former.file.parent), "data.validation")
    if description := find_model_description(former.file):
        share = json.loads(description.read_bytes()).get(HELD_OUT_SHARE_KEY, share)
    if isinstance(share, int | float) and share < config.data.validation:
        return f"data.validation was {share:g}"
    if former.config.seed != config.seed:
        return f"seed was {former.config.seed}"
    former_split = former.config.data.split or "groups"
    if former_split != (config.data.split or "groups"):
        return f"data.split was {former_split}"
    return ""
