"""A model folder: a trained model, and all that is needed to use it, in one form everywhere.

It has the weights in `model.safetensors`; in `model.json` the task, the model, the kind of its
inputs, the columns in their order, the constants of standardization, the names of the classes, the
usual ranges and time step, and from which run it is; and the user's own modules, if there are any.
"""

from __future__ import annotations

import filecmp
import json
import logging
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from hierfl.checkpoint.safetensors_format import read_json_header
from hierfl.config import Config
from hierfl.config.secrets import drop_cloud_secrets
from hierfl.datastats.facts import Facts
from hierfl.errors import ConfigError, HierflError
from hierfl.file_names import RunFiles
from hierfl.migrate.run_config import make_format_header
from hierfl.process.replace_file import replace_file, replace_folder, sync_files
from hierfl.records.description import ModelDescription, read_description
from hierfl.records.run_models import find_common_model
from hierfl.redaction import hide_value_secrets
from hierfl.runs.descent import Fate, TracedModel
from hierfl.runs.device_scaling import NO_THRESHOLD_WARNING
from hierfl.runs.earlier_results import find_unused_path, has_results, link_or_copy
from hierfl.runs.kept_models import (
    keep_model,
    mark_as_copy,
    retire_settled_models,
    trace_model_folder,
)
from hierfl.runs.model_scope import read_own_scope
from hierfl.runs.stored_model import STORED_CONFIG_KEYS, parse_model_json
from hierfl.runs.unneeded_files import remove_unneeded_files
from hierfl.shipping.code_bundle import read_project_file
from hierfl.shipping.project_files import list_project_files

log = logging.getLogger(__name__)

RECENT_PAST_KEY = "recent_past"
"""The key, within `anomaly_scorer` of `model.json`, of the stored `RecentPast`.

The key lies there because neither the scorer nor the `RecentPast` is of use without the other.
"""


_STORED_DATA_KEYS = {
    "class_order",
    "dataset",
    "encoder",
    "horizon",
    "split",
    "standardize",
    "stride",
    "token_targets",
    "transforms",
    "window",
}
"""What a model needs of the section `data` of its run's configuration."""


def build_model_json(config: Config, facts: Facts, details: ModelDescription) -> bytes:
    """Return the content of `model.json`: a saved model's settings and data summary.

    Args:
        config: the run's configuration.
        facts: the facts about all nodes' data.
        details: what else is known of the model, such as its round and its metrics.
    """
    stored_facts = json.loads(facts.to_bytes())
    for key in ("inputs", "targets"):
        if (moments := getattr(facts, key)) is not None:
            stored_facts[key] = {"mean": moments.mean, "deviation": moments.deviation().tolist()}
    settings = config.model_dump(mode="json", include=STORED_CONFIG_KEYS)
    settings["data"] = {key: settings["data"][key] for key in sorted(_STORED_DATA_KEYS)}
    settings = config.drop_keys_left_to_code(settings)
    if loss := config.loss.model_dump(mode="json", exclude_defaults=True):
        settings["loss"] = loss
    if config.include_files:  # for an export of this folder
        settings["include_files"] = config.include_files
    stored_facts.pop("input_kind", None)  # it stands beside the facts
    stored_facts.pop("even_examples", None)  # a model does not tell how large each cluster is
    common = ModelDescription(
        make_format_header() | hide_value_secrets("", settings, for_model=True),
        input_kind=facts.input_kind,
        learnt_from=stored_facts,
        held_out_share=config.data.validation,
        repeated=config.repeat is not None or None,
        # A device's own folder overrides these two with `details`.
        alarm_warning=NO_THRESHOLD_WARNING if config.evaluate.false_alarms else None,
        lacks_device_scaling=config.scales_per_device or None,
    )
    return common.update(details).to_bytes()


def write_model_folder(
    folder: Path,
    weights: Sequence[bytes | memoryview],
    config: Config,
    facts: Facts,
    details: ModelDescription,
) -> None:
    """Write a model folder, replacing an existing one as a whole.

    Args:
        folder: the folder.
        weights: the content of `model.safetensors`, in pieces.
        config: see `build_model_json`.
        facts: see `build_model_json`.
        details: see `build_model_json`.

    Raises:
        HierflError: if the folder cannot be written; an existing folder is then unchanged.
    """
    with replace_model_folder(folder, config) as new:
        replace_file(new / RunFiles.WEIGHTS, *weights)
        replace_file(new / RunFiles.DESCRIPTION, build_model_json(config, facts, details))


@contextmanager
def replace_model_folder(folder: Path, config: Config) -> Iterator[Path]:
    """Yield a new folder with the user's modules; after the block it replaces `folder`.

    Of the project's other files, it keeps those that the model needs or that the user lists.

    Raises:
        HierflError: if the folder cannot be written, or has a device's model that must stay in
            use; an existing folder is then unchanged.
    """
    new = folder.with_name(f"{folder.name}.new")
    code = list_project_files(drop_cloud_secrets(config))  # only the cloud has its strategy's code
    contents = {**code.read_files()}
    # A node's own model must load, and this node has these modules already. An export lacks them.
    if _is_node_model(folder) or folder.parent.name.endswith(".model.new"):
        contents |= {path: read_project_file(code.root / path) for path in code.ignored_imports}
    try:
        shutil.rmtree(new, ignore_errors=True)
        new.mkdir(parents=True)
        for path in code.list_empty_folders():
            (new / path).mkdir(parents=True, exist_ok=True)
        for path, data in contents.items():
            (new / path).parent.mkdir(parents=True, exist_ok=True)
            (new / path).write_bytes(data)
        yield new
        if is_model_intact(new / RunFiles.WEIGHTS):
            remove_unneeded_files(new, drop_cloud_secrets(config), contents)
        successor = trace_model_folder(new)
        if not any(
            _is_same_model(folder, candidate) for candidate in (new, find_common_model(new))
        ):
            keep_earlier_model(folder, config, successor)
            _protect_model_in_use(folder, new, config)
        replace_folder(folder, new)
        if _is_node_model(folder):
            retire_settled_models(folder, successor)
    except OSError as error:
        raise HierflError(f"cannot write {folder}: {error.strerror}") from error
    finally:
        shutil.rmtree(new, ignore_errors=True)


def _is_same_model(old: Path, new: Path) -> bool:
    """Return whether two model folders hold the same model.

    `model_sha256` would not do, since that hash leaves out personal layers, classes and alarms.
    """
    before = read_description(old)
    now = read_description(new)
    if before.learnt_from != now.learnt_from or before.threshold not in (None, now.threshold):
        return False
    try:
        return filecmp.cmp(old / RunFiles.WEIGHTS, new / RunFiles.WEIGHTS, shallow=False)
    except OSError:
        return False


def _is_node_model(folder: Path) -> bool:
    return folder.suffix == ".model"


def keep_earlier_model(folder: Path, config: Config, successor: TracedModel | None = None) -> None:
    """Copy a node's NAME.model before it is replaced, unless a repeated run has continued it.

    This is the one place that decides whether a node's model may be overwritten. Repeated runs keep
    an earlier model of repeated runs with `keep_model`. Any other model becomes NAME.earlier-N.

    Args:
        folder: the model folder.
        config: the configuration of the run that replaces the model.
        successor: the model that replaces the model in `folder`; None: its descent is unknown.

    Raises:
        OSError: if this fails; the model must not be replaced then.
    """
    if not (_is_node_model(folder) and has_results(folder)):
        return
    if config.repeat is not None:
        held = trace_model_folder(folder)
        fate = (successor or TracedModel()).judge(held)
        if fate is Fate.CONTINUED or not is_model_intact(folder / RunFiles.WEIGHTS):
            return
        if held.id and held.is_repeated:
            keep_model(folder, held, fate)
            return
    earlier = find_unused_path(folder.with_suffix(f".{RunFiles.EARLIER_RESULTS}"))
    shutil.copytree(folder, earlier, copy_function=link_or_copy)
    sync_files(earlier)
    log.info("the former model is kept in %s", earlier)


def _protect_model_in_use(folder: Path, new: Path, config: Config) -> None:
    """Raise HierflError if a device's model knows what no comparison with a new one has covered."""
    if config.repeat is None or config.repeat.accept_worse or not _is_node_model(folder):
        return
    # An edge uses no model, and hands the cloud's model on to its devices.
    is_device = config.tree.roles.get(folder.stem, "device") == "device"
    if not (is_device and is_model_intact(folder / RunFiles.WEIGHTS)):
        return
    held = trace_model_folder(folder)
    if held.id and held.is_repeated and trace_model_folder(new).judge(held) is Fate.LOST:
        mark_as_copy(folder)  # so that it is not taken for an ancestor that is too old to be listed
        raise HierflError(f"{folder} stays in use, since the new model does not descend from it")
    if config.personal and (gap := read_own_scope(new).describe_own_gap(read_own_scope(folder))):
        raise HierflError(
            f"{folder} stays in use, since the device's data lack {gap}, which personal parameters "
            "forget. Keep such rows in its logs, or set repeat.accept_worse: true for one run"
        )


def refuse_existing_model(out: Path, is_folder: bool = True) -> None:
    """Raise ConfigError if `--out` exists, or a folder that `replace_model_folder` would use."""
    if out.exists():
        raise ConfigError("--out", f"{out} exists already", "Choose another one.")
    for ending in ("new", "former") if is_folder else ():
        if (other := out.with_name(f"{out.name}.{ending}")).exists():
            raise ConfigError(
                "--out", f"writing {out} would replace {other}", "Rename it, or choose another one."
            )


def is_model_intact(weights: Path) -> bool:
    """Return whether a weights file has the length that its header states."""
    try:
        with weights.open("rb") as file:
            entries = read_json_header(file)
            entries.pop("__metadata__", None)
            size: int = max(entry["data_offsets"][1] for entry in entries.values())
            return file.tell() + size == weights.stat().st_size
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return False


def read_model_facts(folder: Path) -> Facts | None:
    """Return the summary of a saved model's training data; None without a valid model."""
    try:
        return parse_model_json(folder / RunFiles.DESCRIPTION)[1]
    except ConfigError:
        return None


def read_model_folder(folder: Path) -> tuple[Config, Facts]:
    """Return a model folder's configuration and data facts.

    Raises:
        ConfigError: if the folder has no model, or a later release has written it.
    """
    return parse_model_json(folder / RunFiles.DESCRIPTION)
