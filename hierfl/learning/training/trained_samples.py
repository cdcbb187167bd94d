"""Warns if a run is evaluated on samples that the model it starts from was trained on.

The split keeps a sample on its side in nearly all cases. To notice the other cases, the node that
holds out samples records the hashes of all samples that it has trained on, in NAME.trained in its
state folder. The record stays on that node.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hierfl.config import CLOUD, Config
from hierfl.config.stored_config import read_stored_config
from hierfl.file_names import NodeFiles, RunFiles
from hierfl.learning.data.identities import Hashes, hash_texts
from hierfl.learning.training.node_data import NodeData
from hierfl.process.replace_file import replace_file
from hierfl.raw_config import get_dotted_value
from hierfl.runs.repeated import list_runs
from hierfl.runs.stored_model import StoredModel

log = logging.getLogger(__name__)

_HASH_DTYPE = np.dtype("<u8")


@dataclass(frozen=True)
class TrainedSamples:
    """The samples of a node that this run, or one that it continues, has trained on.

    Attributes:
        file: the file in which the samples are recorded.
        content: a hash of the split's settings, followed by the samples' hashes, uint64 [1 + n].
        warning: a sentence on how many trained samples this run holds out; "" if none.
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
    """Compare the nodes' held-out samples with what earlier runs have trained on; log warnings.

    Args:
        config: the configuration.
        data_by_node: the data of some nodes. Devices answer for their own data, and the cloud for
            a shared data set.
        state: these nodes' state folder.

    Returns:
        The new record of each node that holds out samples, not saved yet.
    """
    if not _scores_held_out_samples(config):
        return []
    settings = hash_texts([f"{config.seed} {config.data.validation}"])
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
        earlier = np.union1d(own[1:], _read_ancestor_record(config, file.name)[1:])
        # NumPy 2.0.0 overflows with identities above 2**63 unless it sorts them.
        is_seen = np.isin(data.sides.held_out, earlier, kind="sort")
        # Inputs that occur often are on both sides by design.
        is_seen &= ~np.isin(data.sides.held_out, data.sides.trained, kind="sort")
        warning = ""
        if is_seen.any():
            warning = (
                f"{name}: {is_seen.sum():,} of its {len(is_seen):,} held-out samples were training "
                "samples of an earlier run, so a model that continues that run scores too well"
            )
            if data.test is not None and data.test.group_kind in ("blocks", "series"):
                warning += "; if its log loses old rows, set data.split: latest"
            log.warning("%s", warning)
        content = np.concatenate([settings, np.union1d(earlier, data.sides.trained)])
        records.append(TrainedSamples(file, content, warning))
    return records


def _scores_held_out_samples(config: Config) -> bool:
    if config.data.is_own and (config.privacy is not None or config.evaluate.at == "cloud"):
        return False
    return bool(config.data.validation)


def _read_ancestor_record(config: Config, file_name: str) -> Hashes:
    """Return a node's record in the run folder of `start_from`; with `repeat`, the latest one."""
    runs = []
    if config.start_from is not None:
        run = config.start_from if config.start_from.is_dir() else config.start_from.parent
        # A device that has sat out the last run has no record there.
        runs = [run, *(list_runs(run.parent) if config.repeat and run.name.isdecimal() else ())]
    for run in reversed(runs):
        if len(record := _read_record(run / RunFiles.CHECKPOINTS / file_name)):
            return record
    return np.zeros(0, np.uint64)


def _read_record(file: Path) -> Hashes:
    """Return the content of a record; empty if it is missing or cannot be read."""
    try:
        with suppress(FileNotFoundError, NotADirectoryError):
            return np.frombuffer(file.read_bytes(), _HASH_DTYPE)
    except (OSError, ValueError) as error:
        log.warning("cannot read %s, which has the samples of earlier runs: %s", file, error)
    return np.zeros(0, np.uint64)


def describe_other_split(former: StoredModel, config: Config) -> str:
    """Return which setting lets a run hold out samples that a stored model may know, or "".

    This needs no record, so it also covers model folders and runs that held out nothing.
    """
    if not _scores_held_out_samples(config):
        return ""
    # A run folder has the share; a model folder does not.
    share = get_dotted_value(read_stored_config(former.file.parent), "data.validation")
    if isinstance(share, int | float) and share < config.data.validation:
        return f"data.validation was {share:g}"
    if former.config.seed != config.seed:
        return f"seed was {former.config.seed}"
    former_split = former.config.data.split or "groups"
    if former_split != (config.data.split or "groups"):
        return f"data.split was {former_split}"
    return ""
