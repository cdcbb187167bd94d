"""Loads a node's data, computes their summary (`Facts`), and prepares samples for the model."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from copy import copy
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path

import numpy as np
import torch

from hierfl.config import CLOUD, Config, Edge
from hierfl.config.types import get_spec_name
from hierfl.config.user_modules import has_own_loader
from hierfl.datastats.class_numbering import ClassNumbering
from hierfl.datastats.data_notes import make_findings
from hierfl.datastats.data_warnings import describe_duplicate_data
from hierfl.datastats.facts import (
    Facts,
    InputKind,
    find_largest_compatible_group,
    make_conflict_error,
    merge_facts,
)
from hierfl.datastats.isolated_warnings import drop_isolated_values, hold_isolated_values
from hierfl.datastats.name_matching import match_column_names
from hierfl.datastats.node_comparison import describe_mismatched_nodes
from hierfl.datastats.summed_facts import add_even_examples, merge_as_secure_sum
from hierfl.errors import ConfigError, DataError, HierflError, RefusedDataError
from hierfl.findings import Finding
from hierfl.learning.data.constant_features import (
    remove_merged_rounding_variance,
    remove_rounding_variance,
)
from hierfl.learning.data.dataset_classes import add_numbering, match_dataset_classes
from hierfl.learning.data.datasets import choose_loader_batch_size
from hierfl.learning.data.fingerprints import hash_samples
from hierfl.learning.data.glitch_repair import GlitchColumns, describe_glitches, find_glitches
from hierfl.learning.data.identities import Hashes, is_augmented
from hierfl.learning.data.image_tensors import is_channels_last
from hierfl.learning.data.loader_results import convert_loader_results
from hierfl.learning.data.noisy_facts import add_noise_to_facts
from hierfl.learning.data.partition import SampleIndices, partition_samples
from hierfl.learning.data.partition_function import partition_by_function
from hierfl.learning.data.preprocessing import InputStandardizer, PreparedSamples
from hierfl.learning.data.profiling import (
    describe_mixed_time_steps,
    measure_profile,
    restrict_profile,
)
from hierfl.learning.data.readers.images import ImageFolderDataset
from hierfl.learning.data.samples import (
    DatasetSamples,
    SampleSet,
    TextSamples,
    as_samples,
    detect_text_samples,
)
from hierfl.learning.data.statistics import (
    count_samples_per_class,
    make_class_mapper,
    read_class_labels,
    split_inputs_and_targets,
)
from hierfl.learning.data.transforms import apply_transforms
from hierfl.learning.data.types import TRAIN_TEST_PAIR_HINT, Data, Node
from hierfl.learning.models.embeddings import embed_samples
from hierfl.learning.models.encoder import load_encoder
from hierfl.learning.models.zoo import MODEL_INPUT_KINDS
from hierfl.learning.runtime.dataset_sources import BUILTIN_DATASET_FACTS
from hierfl.learning.runtime.first_call import first_call_lock
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.thread_counts import choose_threads
from hierfl.learning.runtime.torch_settings import get_torch_thread_count, use_threads
from hierfl.learning.runtime.user_code import (
    UserCodeError,
    accepts_any_keyword,
    guard_user_code,
    import_user_object,
    is_user_reference,
)
from hierfl.learning.splitting.layout import Integers
from hierfl.learning.training.forecast_layout import describe_missing_past, share_target_scaling
from hierfl.learning.training.model_trial import choose_classes
from hierfl.learning.training.sample_hashes import count_missing_hashes, hash_timed_samples
from hierfl.learning.training.target_kinds import (
    adopt_soft_targets,
    find_needed_dtype,
    summarize_samples,
)
from hierfl.learning.training.tasks import (
    Reconstruction,
    Task,
    choose_sample_form,
    has_own_method,
    make_task,
)
from hierfl.learning.training.validation_split import (
    SplitSampleIdentities,
    identify_unsplit_samples,
    split_node_samples,
)
from hierfl.numerics.secret_noise import draw_secret
from hierfl.process.held_warnings import hold_warnings
from hierfl.runs.new_rows import load_sample_count, load_sample_hashes
from hierfl.signatures import read_signature

log = logging.getLogger(__name__)

MISSING_ROOT_HINT_PREFIX = "The folder of data.root"

AUGMENTED_WARNING = (
    "the held-out samples differ each time they are read, as if augmented, so the metrics can be "
    "worse than in use: move random transforms to data.augment, or return test samples without "
    "them and leave out data.validation"
)

NODE_ARGUMENTS = frozenset({"node", "name", "edge", "role"})
"""The arguments through which the user's loader learns for which node it is called."""


@dataclass(frozen=True)
class NodeData:
    """The data that a node has loaded, with their task and summary, before the model is built.

    Attributes:
        task: the task.
        train: the training samples, unprepared; None at a cloud without data.
        test: the samples for evaluation; None: there are none.
        facts: the facts about these data; None without data.
        data: the data set that the samples belong to.
        digest: a hash of the samples, to detect nodes with identical data; b"" for a shared data
            set.
        remarks: warnings about the data, for the user.
        sides: the identities of the training samples and the held-out ones, if they have any.
        logged_remarks: those of `remarks` that this process has logged already.
        held_out_groups: the group of each sample of `test`, such as its block of time, numbered
            from 0, int64 [n]. Only groups are independent of each other. None: they are unknown.
        noise_key: with differential privacy, identifies the noise in `facts`; "": there is none.
        sample_hashes: with `repeat.when`, a device's `hash_timed_samples`; else None.
        shared_classes: if the cloud decides the order of a shared data set's `Data.labels`, the
            labels that have samples, sorted; else ().
        function_shares: the results of `data.partition.function`, by its arguments. A second call
            would give other shares if the function draws from a generator of its module.
        is_of_device: at the cloud, whether the data have turned out to be those of a device.
        glitches: what is repaired in `train`, but not in `data.train`.
    """

    task: Task
    train: SampleSet | None
    test: SampleSet | None
    facts: Facts | None
    data: Data
    digest: bytes = b""
    remarks: tuple[Finding, ...] = ()
    sides: SplitSampleIdentities | None = None
    logged_remarks: tuple[Finding, ...] = ()
    held_out_groups: Integers | None = None
    noise_key: str = ""
    sample_hashes: Hashes | None = None
    shared_classes: tuple[str, ...] = ()
    function_shares: dict[str, dict[str, SampleIndices]] = field(
        default_factory=dict, compare=False, repr=False
    )
    is_of_device: bool = False
    glitches: GlitchColumns = field(default_factory=GlitchColumns)

    def count_samples_before_split(self) -> int:
        """Return the number of training samples with those that are held out or lie in a gap."""
        return 0 if self.train is None else len(self.data.train)

    def drop_learnt_samples(self) -> NodeData:
        """Return the data without the held-out samples that an earlier run has learnt."""
        if self.sides is None or self.test is None or not self.sides.is_learnt.any():
            return self
        unseen = np.flatnonzero(~self.sides.is_learnt)
        if not len(unseen):
            return replace(self, test=None, sides=None, held_out_groups=None)
        test = self.test.take_subset(torch.from_numpy(unseen))
        test.group_kind = self.test.group_kind
        groups = self.held_out_groups
        if groups is not None:
            groups = np.unique(groups[unseen], return_inverse=True)[1]
        return replace(self, test=test, sides=None, held_out_groups=groups)

    def leave_to_device(self) -> NodeData:
        """Return a cloud's data that are a device's: only a test set apart stays for evaluation."""
        if self.data.train is not None and self.data.test is not None:
            return replace(self, is_of_device=True)
        return replace(self, test=None, is_of_device=True)

    def require_train_samples(self) -> SampleSet:
        """Return the training samples.

        Raises:
            DataError: if the node has no training samples.
        """
        if self.train is None:
            raise DataError("there are no training samples")
        return self.train


def make_node(config: Config, name: str) -> Node:
    """Return the `Node` description (name, edge, role, data folder) that `Task.load` receives."""
    role = config.tree.roles[name]
    edge = config.tree.parent_of(name) if role == "device" else ""
    return Node(name, edge, role, config.data_root(name) or Path("."))


def load_node_data(config: Config, name: str = CLOUD, secret: bytes = b"") -> NodeData:
    """Load the data of a node.

    If all devices share one data set (any partition except `own`), each node loads all of it. With
    `own`, a device loads its own data and holds out a share of `data.validation`. The cloud loads
    data for evaluation if its `data.root` exists; without the key, see `_load_cloud_test_data`.

    Args:
        config: the configuration.
        name: the name of a device, or the cloud.
        secret: with differential privacy, keys the noise in a device's summary; b"": a new one.

    Raises:
        DataError: if the data are missing or invalid.
        ConfigError: if there is no such data set or task.
        UserCodeError: if the user's code fails.
    """
    task = copy(make_task(config))  # the topology may name one object for all nodes of a process
    node = make_node(config, name)
    is_own_cloud = config.data.is_own and node.role == "cloud"
    if is_own_cloud and (not _has_data_folder(config, node) or _loads_partitions(config, task)):
        return _load_cloud_test_data(config, task, node)
    loaded = _run_loader(config, task, node)
    if not (config.is_noisy and config.data.is_own and node.role == "device"):
        return loaded
    facts, key = add_noise_to_facts(
        config,
        require_facts(loaded),
        loaded.require_train_samples(),
        secret or draw_secret(),
        has_fixed_scaling=loaded.data.standard is not None and config.data.standardize is None,
    )
    return replace(loaded, facts=facts, noise_key=key)


def list_loader_node_arguments(config: Config, task: Task) -> frozenset[str]:
    """Return which `NODE_ARGUMENTS` the user's `Task.load` or data function receives."""
    if type(task).load is not Task.load:
        return frozenset({"node"})
    reference = config.data.dataset.name
    if reference is None or not is_user_reference(reference):
        return frozenset()
    function = import_user_object(reference, "data.dataset")
    if not callable(function):
        return NODE_ARGUMENTS
    if accepts_any_keyword(function) and "partition_id" not in read_signature(function).parameters:
        return NODE_ARGUMENTS
    return (NODE_ARGUMENTS | {"partition_id"}).intersection(read_signature(function).parameters)


def _loads_partitions(config: Config, task: Task) -> bool:
    """Return whether the user's function knows only devices: the cloud would get their samples."""
    arguments = list_loader_node_arguments(config, task)
    return "partition_id" in arguments and arguments.isdisjoint({"node", "role"})


def _load_cloud_test_data(config: Config, task: Task, node: Node) -> NodeData:
    """Return the test data that the user's loader has for a cloud without `data.root`.

    Only a loader that can tell the cloud by its role is asked, and only if the topology does not
    let the devices evaluate. A result or an error that is not used becomes a remark.
    """
    empty = NodeData(task, None, None, None, Data(None))
    is_required = config.evaluate.at == "cloud"
    devices_evaluate = (
        config.data.validation or config.evaluate.at == "devices" or config.has_device_models
    )
    if config.data.root is not None or (devices_evaluate and not is_required):
        return empty
    if list_loader_node_arguments(config, task).isdisjoint({"node", "role"}):
        return empty
    try:
        loaded = _run_loader(config, task, node)
    except HierflError as error:  # a loader that is meant for devices alone has to keep working
        if is_required:
            raise
        problem = f"it has no test data: {' '.join(error.message.split())}"
    else:
        if loaded.test is None or loaded.data.test is not None or is_required:
            return loaded
        problem = (
            f"its {len(loaded.test):,} samples are not used, since a single set is a training set: "
            "to evaluate on them, set evaluate.at: cloud, or return hierfl.Data(test=...)"
        )
    remedy = "With evaluate.at: devices, the loader is not called for the cloud"
    return replace(empty, remarks=(Finding("no-test-data", problem, remedy, CLOUD),))


@hold_isolated_values()
def _run_loader(config: Config, task: Task, node: Node) -> NodeData:
    """Call the task's `load` for a node, and summarize the result; see `load_node_data`."""
    loader_name = (
        f"{config.task}.load" if is_user_reference(config.task) else str(config.data.dataset)
    )
    error_prefix = f"{node.name}, {loader_name}" if config.data.is_own else loader_name
    is_user_code = is_user_reference(loader_name)
    try:
        with (
            first_call_lock(f"load of {loader_name}") if is_user_code else nullcontext(),
            seeded_rng(config.seed % 2**63, user_code=True),
            guard_user_code(loader_name),
        ):
            data = task.load(node)
        only_evaluates = config.data.is_own and node.role == "cloud"
        if only_evaluates and _is_empty(data):
            return NodeData(task, None, None, None, Data(None))
        if not isinstance(data, Data):
            raise DataError(f"load must return hierfl.Data, not {type(data).__name__}")
        with guard_user_code(loader_name):
            given = data
            if is_user_code:
                data = _convert_user_data(config, task, node, data, only_evaluates)
            data, classes = read_dataset_classes(config, task, given, data)
            loaded, left_out = _build_without_damaged_images(config, task, node, data)
            if has_own_loader(config, task):
                loaded = _keep_class_numbers(config, loaded, data.labels, classes)
            if is_user_code and loaded.test and is_augmented(loaded.test):
                remarks = (*loaded.data.remarks, AUGMENTED_WARNING)
                loaded = replace(loaded, data=replace(loaded.data, remarks=remarks))
            return _report_remarks(config, node, data, loaded, left_out)
    except UserCodeError as error:
        if config.data.root is None or node.root.is_dir():
            raise
        raise UserCodeError(
            error.message, f"{MISSING_ROOT_HINT_PREFIX}, {node.root}, does not exist."
        ) from error
    except RefusedDataError as error:
        raise RefusedDataError(f"{error_prefix}: {error.message}", error.hint) from error
    except DataError as error:
        raise DataError(f"{error_prefix}: {error.message}", error.hint) from error
    except OSError as error:  # from a reader; the user's code raises UserCodeErrors
        raise DataError(f"{error_prefix}: {error}") from error


def _build_without_damaged_images(
    config: Config, task: Task, node: Node, data: Data
) -> tuple[NodeData, list[str]]:
    """Return `_build_node_data` of the readable samples, and warnings about dropped images."""
    folders = [split for split in (data.train, data.test) if isinstance(split, ImageFolderDataset)]
    for folder in folders:
        # Damaged images are discovered only while the facts are computed. If there are any,
        # they are dropped, and the facts are computed again without them.
        folder.skips_unreadable = True
    loaded = _build_node_data(config, task, node, data)
    left_out = [folder.drop_unreadable_images(config.data.max_damaged_share) for folder in folders]
    if any(left_out):
        loaded = _build_node_data(config, task, node, data)
    return loaded, [*filter(None, left_out)]


def _report_remarks(
    config: Config, node: Node, data: Data, loaded: NodeData, left_out: Sequence[str]
) -> NodeData:
    """Log the warnings about a node's data; return `loaded` with `remarks` and `logged_remarks`.

    Args:
        config: the configuration.
        node: the node that has loaded the data.
        data: the loader's result, with the loader's remarks and the readers' notes.
        loaded: the node's data, whose `data.remarks` also have what hierfl has found since.
        left_out: the warnings about damaged images that were dropped.
    """
    # The loader's remarks are shown by the parents, unless privacy keeps them here.
    shown = data.remarks if config.privacy is None and config.data.is_own else ()
    found = [line for line in loaded.data.remarks if line not in shown]
    logged = tuple(make_findings(found, node.name))
    for line in logged if config.data.is_own else found:
        log.warning("%s", line)
    # Readers log their own warnings, with details that must stay on the device.
    noted = [line for note in data.notes for line in note.remarks]
    logged += tuple(make_findings(noted, node.name))
    loaded = replace(loaded, logged_remarks=logged)
    data_warnings = [*noted, *loaded.data.remarks, *left_out]
    remarks = tuple(make_findings(data_warnings, node.name))
    return replace(loaded, remarks=restrict_remarks(config, node.name, remarks))


def _convert_user_data(
    config: Config, task: Task, node: Node, data: Data, only_evaluates: bool
) -> Data:
    """Return the result of a user's loader as samples, with remarks on what is not used."""
    is_trained = not only_evaluates or data.test is not None
    size = choose_loader_batch_size(config, node) if is_trained else None
    has_own_loss = has_own_method(task, "loss")
    data = convert_loader_results(data, choose_sample_form(task), size, has_own_loss)
    return replace(data, remarks=(*data.remarks, *_describe_unused_parts(config, data)))


def _is_empty(data: object) -> bool:
    return data is None or (isinstance(data, Data) and data.train is None and data.test is None)


def _describe_unused_parts(config: Config, data: Data) -> Iterator[str]:
    """Yield what the topology's keys override of a loader's converted result."""
    settings = config.data
    if settings.validation and data.test is not None and not settings.is_own:
        yield "the loader's test set is not used, since data.validation takes its place"
    keys = {
        "data.transforms": settings.transforms,
        "data.augment": settings.augment,
        "data.encoder": settings.encoder,
        "privacy.epsilon": config.is_noisy,
    }
    key = next((key for key, is_set in keys.items() if is_set), None)
    if key and isinstance(data.train, DatasetSamples) and data.train.collate:
        yield f"with {key}, collate_fn gets each sample alone, so it cannot mix samples"


def read_dataset_classes(
    config: Config, task: Task, given: Data, data: Data
) -> tuple[Data, ClassNumbering]:
    """Return the data with the class names of a user's data sets, and the classes' numbering.

    See `match_dataset_classes`. Without a loader of the user's, or without classes as targets, the
    data are unchanged and the numbering is empty.
    """
    if task.targets not in ("classes", "auto") or not has_own_loader(config, task):
        return data, ClassNumbering()
    return match_dataset_classes(given, data, by_number=config.data.class_order == "sorted")


def _keep_class_numbers(
    config: Config, loaded: NodeData, labels: Sequence[str] | None, classes: ClassNumbering
) -> NodeData:
    """Return a node's data with the numbering of the user's loader; see `add_numbering`."""
    facts = add_numbering(require_facts(loaded), labels, classes)
    if facts.numbering is not None and facts.numbering.is_inferred:
        loaded = replace(loaded, data=replace(loaded.data, labels=classes.names))
    if config.data.is_own or config.data.class_order == "sorted" or facts.numbering is None:
        return replace(loaded, facts=facts)
    return replace(
        loaded, facts=choose_classes(config, loaded.task, facts), shared_classes=facts.class_names
    )


def restrict_remarks(
    config: Config, name: str, remarks: tuple[Finding, ...]
) -> tuple[Finding, ...]:
    """Return what parents may learn of a node's warnings: with `privacy`, that there are some."""
    if config.privacy is None:
        return remarks
    if all(remark.level == "note" for remark in remarks):
        return ()
    return (
        Finding("private-data", "something is unusual about its data; see its log", place=name),
    )


def load_all_node_data(config: Config) -> tuple[dict[str, NodeData], Facts]:
    """Load the data of all nodes, and return them with one merged data summary (`Facts`).

    Raises:
        HierflError: see `load_node_data`; also if the data of two nodes are incompatible.
    """
    node_data = load_cloud_and_device_data(config, config.tree.devices)
    return node_data, _merge_node_facts(config, node_data)


def load_compatible_node_data(
    config: Config, previous_facts: Facts | None
) -> tuple[Config, dict[str, NodeData], Facts]:
    """Load all nodes' data for one of repeated runs; skip devices whose data do not fit.

    Args:
        config: the configuration.
        previous_facts: see `find_largest_compatible_group`.

    Returns:
        The configuration without these devices, and the result of `load_all_node_data` for it.

    Raises:
        DataError: if no device is left.
    """
    node_data = {CLOUD: load_node_data(config)}
    reasons = {}
    for name in config.tree.devices:
        try:
            node_data[name] = load_node_data(config, name)
        except HierflError as error:
            reasons[name] = error.message
    facts = {
        name: require_facts(node_data[name]) for name in config.tree.devices if name in node_data
    }
    compatible = find_largest_compatible_group(facts, previous_facts)
    for name in facts.keys() - compatible.keys():
        reasons[name] = make_conflict_error(name, facts[name], compatible).message
    for name, reason in sorted(reasons.items()):
        log.warning("%s sits out this run: %s", name, reason)
    if not compatible:
        raise DataError("no device has data that can be used")
    config = config.model_copy(update={"edges": _keep_only_devices(config.edges, compatible)})
    node_data = {name: node_data[name] for name in (CLOUD, *config.tree.devices)}
    node_data = _mark_device_data_at_cloud(node_data)
    return config, node_data, _merge_node_facts(config, node_data)


def _keep_only_devices(edges: Iterable[Edge], devices: Collection[str]) -> tuple[Edge, ...]:
    """Return the edges with only the given devices, without edges that become empty."""
    pruned = (
        edge.model_copy(
            update={
                "edges": _keep_only_devices(edge.edges, devices),
                "devices": tuple(name for name in edge.devices if name in devices),
            }
        )
        for edge in edges
    )
    return tuple(edge for edge in pruned if edge.edges or edge.devices)


def _merge_node_facts(config: Config, node_data: Mapping[str, NodeData]) -> Facts:
    """Return the facts about the data of all nodes together."""
    if not config.data.is_own:
        return require_facts(node_data[CLOUD])
    # Merge edge by edge, as a real run does, so that both give the same facts.
    merge_cluster = merge_as_secure_sum if config.is_masked else merge_facts
    by_edge = {}
    for edge, devices in config.tree.clusters.items():
        cluster_facts = merge_cluster({name: require_facts(node_data[name]) for name in devices})
        by_edge[edge] = add_even_examples(config, cluster_facts, devices)
    cloud = node_data[CLOUD].facts
    merged = merge_facts(by_edge | ({CLOUD: cloud} if cloud else {}))
    return remove_merged_rounding_variance(
        config, choose_classes(config, node_data[CLOUD].task, merged)
    )


def collect_node_data_warnings(node_data: Mapping[str, NodeData]) -> list[Finding]:
    """Return the warnings about some nodes' data, such as damaged files or identical data."""
    data_warnings = [line for loaded in node_data.values() for line in loaded.remarks]
    digests = {name: [loaded.digest] for name, loaded in node_data.items() if loaded.digest}
    return [*data_warnings, *describe_duplicate_data(digests)]


def compare_node_profiles(config: Config, node_data: Mapping[str, NodeData]) -> list[Finding]:
    """Return warnings about nodes whose own data have other units or time steps than the rest."""
    # The cloud comes last, so that a single device is the reference.
    names = sorted(node_data, key=CLOUD.__eq__) if config.data.is_own else ()
    lines = describe_mismatched_nodes(
        config, {name: facts for name in names if (facts := node_data[name].facts)}
    )
    return make_findings(lines, code="mismatched-data")


def load_cloud_and_device_data(config: Config, devices: Iterable[str]) -> dict[str, NodeData]:
    """Load the data of the cloud and of some devices, by name; a shared data set only once."""
    names = [CLOUD, *devices]
    if not config.data.is_own:
        return dict.fromkeys(names, load_node_data(config))
    with hold_warnings():
        return _mark_device_data_at_cloud({name: load_node_data(config, name) for name in names})


def _mark_device_data_at_cloud(node_data: dict[str, NodeData]) -> dict[str, NodeData]:
    """Return the nodes' data, after `leave_to_device` if the cloud has the data of a device."""
    cloud = node_data[CLOUD]
    digests = [data.digest for name, data in node_data.items() if name != CLOUD]
    if not cloud.digest or cloud.digest not in digests:
        return node_data
    return node_data | {CLOUD: cloud.leave_to_device()}


def count_training_samples(config: Config, names: Iterable[str], state: Path | None = None) -> int:
    """Return how many training samples some devices have now, before any are held out.

    Devices whose data cannot be read, or whose folder is on another machine, have none.

    Args:
        config: the configuration.
        names: the devices.
        state: their state folder. If it is given, the samples of their last run that are gone
            count too, so that the result has grown by the number of new samples.
    """
    total = 0
    for name in names:
        data = None
        if config.data.root is None or _has_data_folder(config, make_node(config, name)):
            with suppress(HierflError):
                data = load_node_data(config, name)
        count = data.count_samples_before_split() if data else 0
        if state is not None:
            count += _count_deleted_samples(config, name, data, state)
            count = max(count, load_sample_count(state, [name]))
        total += count
    return total


def _count_deleted_samples(config: Config, name: str, data: NodeData | None, state: Path) -> int:
    """Return how many samples of a device's last run are gone; 0 if that cannot be told."""
    if data is None or data.sample_hashes is None:
        return 0
    earlier = load_sample_hashes(state, name)
    deleted = count_missing_hashes(earlier, data.sample_hashes)
    is_own_code = config.data.dataset.name is not None or is_user_reference(config.task)
    if is_own_code and 0 < deleted == len(earlier):
        # A loader that scales by the mean changes all samples with each row that is added.
        log.warning(
            "%s: its loader returns none of the last run's rows, so only their growth counts for "
            "repeat.when.rows; if they were deleted, keep some, or use repeat.every",
            name,
        )
        return 0
    return deleted


def find_local_devices(config: Config) -> Sequence[str]:
    """Return the devices whose data are on this machine; only the first for a built-in data set.

    Without `data.root`, these are all devices that the run starts with. If no device has data here,
    the first device is returned.
    """
    tree = config.tree
    if config.data.root is None:
        local_devices = [name for name in tree.devices if name not in tree.later]
    else:
        local_devices = [
            name for name in tree.devices if _has_data_folder(config, make_node(config, name))
        ]
    local_devices = local_devices or tree.devices[:1]
    return local_devices[:1] if uses_builtin_dataset(config) else local_devices


def uses_builtin_dataset(config: Config) -> bool:
    """Return whether the data set is built in, so that its summary is known without loading it."""
    is_known = config.data.dataset.name in BUILTIN_DATASET_FACTS and config.data.encoder is None
    return is_known and not is_user_reference(config.task)


def _has_data_folder(config: Config, node: Node) -> bool:
    return config.data.root is not None and node.root.is_dir()


def convert_tables(data: Data, has_text_encoder: bool) -> Data:
    """Return `convert_dataframes` of the data; for tensors, without importing that code."""
    splits = [split for split in (data.train, data.test) if split is not None]
    if all(isinstance(split, tuple) and all(map(torch.is_tensor, split)) for split in splits):
        return replace(data, columns=data.columns or ())
    from hierfl.learning.data.dataframes import convert_dataframes

    return convert_dataframes(data, has_text_encoder)


def _choose_encoder_threads(config: Config, name: str) -> int | None:
    """Return the number of threads with which a node runs `data.encoder`.

    The result is None without an encoder, or if the process has several threads anyway, as in
    `hierfl evaluate`.
    """
    if config.data.encoder is None or get_torch_thread_count() > 1:
        return None
    load_encoder(config.data.encoder)  # on one thread: all nodes must build the same weights
    return choose_threads(config, name)


def _build_node_data(config: Config, task: Task, node: Node, data: Data) -> NodeData:
    """Convert the data to samples, compute the facts, and hold out samples for evaluation."""
    source = convert_tables(data, has_text_encoder=config.data.encoder is not None)
    with use_threads(_choose_encoder_threads(config, node.name)):
        data = convert_to_samples(config, source)
    train = data.train
    test = data.test
    if train is None and config.data.is_own and node.role == "cloud":
        train = test  # the cloud only evaluates
    if train is None and test is not None and not config.data.is_own:
        raise DataError(
            f"there are no samples for training at {node.name}, but all nodes need the same data",
            "If each node loads its own, set data.partition: {kind: own}.",
        )
    if train is None and test is not None:
        raise DataError(
            "there are samples for evaluation, but none for training",
            "A device needs hierfl.Data(train, test). Only the cloud can have Data(test=...).",
        )
    if train is None or not len(train) or (test is not None and not len(test)):
        raise DataError("there are no samples")
    is_own_cloud = config.data.is_own and node.role == "cloud"
    facts, glitches, data, test = _summarize_splits(config, task, data, train, is_own_cloud)
    repaired = glitches.repair(train)
    if data.standard is not None and config.data.standardize is None:
        facts = replace(facts, inputs=data.standard.moments(len(train)))
    profile = measure_profile(config, facts, repaired)
    data = replace(data, remarks=(*data.remarks, *describe_mixed_time_steps(profile)))
    facts = replace(facts, profile=restrict_profile(config, profile, facts))
    digest = hash_samples(train) if config.data.is_own else b""
    if is_own_cloud:
        return NodeData(task, None, test or repaired, facts.without_samples(), data, digest)
    sides = None
    groups = None
    if config.data.validation:
        # A sample is known by the values in its file, so the split precedes the repair.
        split = split_node_samples(config, node, source, train, facts)
        repaired = glitches.repair(split.train)
        test = split.held_out
        if test is not None:
            test.group_kind = split.kind
            test = glitches.repair(test)
        sides = split.sides
        groups = split.groups
        data = replace(data, remarks=(*data.remarks, *split.warnings))
    elif config.data.is_own or node.role == "cloud":
        sides = identify_unsplit_samples(config, source, train)
    train = repaired
    counts = count_samples_per_class(data, train, facts.labels) if config.loss.balance else ()
    facts = replace(facts, examples=len(train), counts=counts)
    loaded = NodeData(
        task,
        train,
        test,
        facts,
        data,
        digest,
        sides=sides,
        held_out_groups=groups,
        glitches=glitches,
    )
    if config.repeat is None or config.repeat.when is None:
        return loaded
    return replace(loaded, sample_hashes=hash_timed_samples(config, source))


def _summarize_splits(
    config: Config, task: Task, data: Data, train: SampleSet, only_evaluates: bool
) -> tuple[Facts, GlitchColumns, Data, SampleSet | None]:
    """Return the facts without glitches, those of `train`, data with remarks, and the test set.

    The glitches of the test set are repaired already.
    """
    test = data.test
    moments = _needs_input_moments(config, data, train)
    splits = [train] if test is None else [train, test]
    (facts, *other_facts), target_warnings = summarize_samples(task, data, splits, moments)
    # A test set for alarms has far values on purpose.
    repairs_test = not isinstance(task, Reconstruction) and facts.target_shape is not None
    glitches = test_glitches = GlitchColumns()
    if repairs_test or not only_evaluates:
        glitches = find_glitches(config, facts, train)
    if glitches.bulks:
        train = glitches.repair(train)
        (facts,), _ = summarize_samples(task, data, [train], moments)
    facts, constant_warnings = remove_rounding_variance(config, facts, train)
    remarks = (*data.remarks, *target_warnings, *constant_warnings)
    remarks += (*describe_missing_past(config, facts),)
    if test is not None:
        test_facts = adopt_soft_targets(task, facts, other_facts[0].without_samples())
        if difference := facts.difference(test_facts, "train", "test"):
            raise DataError(difference, TRAIN_TEST_PAIR_HINT)
        if repairs_test:
            test_glitches = find_glitches(config, other_facts[0], test).keep_unknown(test, train)
            test = test_glitches.repair(test)
        # The test split adds the classes and columns that only it has, but no sample counts.
        facts = merge_facts({"a": facts, "b": test_facts})
    for found in (glitches, test_glitches):
        for place, bulk in found.bulks.items():
            drop_isolated_values(found.names[place], bulk)
    warnings = describe_glitches(glitches, test_glitches)
    data = replace(data, remarks=(*remarks, *warnings), has_glitches=bool(warnings))
    return facts, glitches, data, test


def convert_to_samples(config: Config, data: Data, model_facts: Facts | None = None) -> Data:
    """Convert the train and test splits to `SampleSet`s, applying transforms and the encoder.

    Images have their channels first afterwards.

    Args:
        config: the configuration, with `data.transforms` and `data.encoder`.
        data: the data as they were loaded.
        model_facts: the facts of the trained model that is to be applied to the data; None for
            training.
    """
    encodes = config.data.encoder is not None
    data = convert_tables(data, has_text_encoder=encodes)
    if encodes and data.columns and not isinstance(data.train, TextSamples):
        raise DataError(
            f"data.encoder needs a column of texts, and there are only {', '.join(data.columns)}",
            "A model learns from numbers and categories without it.",
        )
    train, test = (
        None if split is None else _convert_split(config, as_samples(split), model_facts)
        for split in (data.train, data.test)
    )
    if (vectors := train or test) and (encoding := vectors.encoding):
        vector_columns = [name for column in encoding.columns for name in encoding.names(column)]
        # The data set's standardization is for pixels, and does not apply to embeddings.
        data = replace(data, columns=(*data.columns, *vector_columns), standard=None)
    remarks = [line for split in (train, test) if split is not None for line in split.remarks]
    return replace(data, train=train, test=test, remarks=(*data.remarks, *remarks))


def _convert_split(config: Config, source: SampleSet, model_facts: Facts | None) -> SampleSet:
    samples = source if config.data.encoder is None else detect_text_samples(source)
    if not isinstance(samples, TextSamples):
        samples = _move_channels_first(config, samples)
    samples = apply_transforms(samples, config.data.transforms, "data.transforms")
    return (
        samples
        if config.data.encoder is None
        else embed_samples(config, source, samples, model_facts)
    )


def _get_expected_input_kind(config: Config) -> InputKind | None:
    """Return the kind of inputs that the encoder takes, or else the model.

    It is None for the user's own encoders, models and tasks, which get what the data have.
    """
    if config.data.encoder is not None:
        return load_encoder(config.data.encoder).input_kind
    if is_user_reference(config.task) or is_user_reference(name := get_spec_name(config.model)):
        return None
    return "tokens" if config.task == "next-token" else MODEL_INPUT_KINDS.get(name)


def _move_channels_first(config: Config, samples: SampleSet) -> SampleSet:
    """Return image samples as [channels, height, width], as models and transforms need them.

    NumPy, Keras and PIL have the channels last, and none for gray pictures.
    """
    input_kind = _get_expected_input_kind(config)
    takes_images = input_kind == "pixels"
    if input_kind is None or not len(samples):
        return samples
    if not (takes_images or config.data.transforms or config.data.augment):
        return samples
    inputs = _read_first_input(samples)
    if inputs is None:
        return samples
    shape = tuple(inputs.shape[1:])
    if is_channels_last(shape):
        log.info("inputs %s are taken for pictures with the channels last", list(shape))
        return PreparedSamples(samples, lambda inputs: inputs.movedim(-1, 1))
    if takes_images and len(shape) == 2 and (shape[0] == shape[1] or inputs.dtype == torch.uint8):
        log.info("inputs %s are taken for gray pictures", list(shape))
        return PreparedSamples(samples, lambda inputs: inputs[:, None])
    return samples


def _read_first_input(samples: SampleSet) -> torch.Tensor | None:
    """Return the input of the first sample, [1, ...]; None if it is not a tensor."""
    with seeded_rng(0, user_code=samples.runs_user_code):
        return split_inputs_and_targets(samples.get_batch(slice(0, 1)))[0]


def _needs_input_moments(config: Config, data: Data, samples: SampleSet) -> bool:
    """Return whether the inputs' moments are needed for standardizing."""
    if config.data.standardize is not None:
        return config.data.standardize != "none"
    if config.data.encoder is not None:
        return True
    if data.standard is not None:
        return False
    inputs = _read_first_input(samples)
    if inputs is None or inputs.is_complex():
        return False
    if inputs.dtype == torch.uint8 and inputs.ndim > 2:
        return True  # images
    return data.raw and (
        inputs.is_floating_point() or _get_expected_input_kind(config) in ("pixels", "readings")
    )


def prepare_samples(
    config: Config, loaded: NodeData, samples: SampleSet, facts: Facts
) -> PreparedSamples:
    """Return samples as the model needs them: standardized, with its columns and class indices.

    Args:
        config: the configuration.
        loaded: the data that the samples belong to.
        samples: the samples, unprepared.
        facts: the facts about all nodes' data.
    """
    mode = config.data.standardize
    local_facts = None if loaded.facts is None else loaded.facts.arranged(facts.columns)
    local_moments = local_facts.inputs if mode == "device" and local_facts else None
    moments = local_moments.complete_from(facts.inputs) if local_moments else facts.inputs
    standard = loaded.data.standard if mode is None else None
    if standard is None and mode != "none" and moments is not None and facts.shape is not None:
        standard = InputStandardizer.of(moments, facts.shape, facts.dtype)
        if local_moments:
            standard = share_target_scaling(config, facts, standard)
    map_targets = make_class_mapper(loaded.data.labels, facts.labels) if facts.labels else None
    columns = _find_model_columns(loaded.data, facts)
    allows_nan = loaded.data.allows_nan or config.data.fills_with_mean
    prepared = PreparedSamples(samples, standard, map_targets, columns, allows_nan)
    prepared.batch_size = loaded.data.test_batch_size
    prepared.drops_last = loaded.data.test_drop_last
    if map_targets and (dtype := find_needed_dtype(loaded.task, facts, samples, prepared)):
        prepared.map_targets = lambda targets: map_targets(targets).to(dtype)
    return prepared


def _find_model_columns(data: Data, facts: Facts) -> torch.Tensor | None:
    """Return the position of each model column in a node's inputs; None if no reordering."""
    names = tuple(data.columns)
    if not names or names == facts.columns or facts.shape != (len(facts.columns),):
        return None
    positions = match_column_names(facts.columns, names)
    if unknown := [name for i, name in enumerate(names) if i not in positions]:
        log.warning("no device had %s when the run began: the model ignores it", unknown[0])
    return torch.tensor(positions)


def partition_node_data(config: Config, data: NodeData) -> dict[str, SampleIndices]:
    """Partition the training samples; return the positions of each device's samples.

    Raises:
        ConfigError: if a device would have no samples, or if each device has its own data.
        DataError: if the partition needs classes and the samples have none.
    """
    settings = config.data.partition
    if settings.kind == "own":
        raise ConfigError("data.partition", "with kind own, there is nothing to partition")
    samples = data.require_train_samples()
    tree = config.data.homes or config.tree.clusters
    labels = np.zeros(len(samples), np.int64)
    if settings.kind == "function":
        with suppress(DataError):  # the function can also divide samples without classes
            labels = _read_cloud_class_numbers(data)
        call = repr((settings.function, sha256(labels.tobytes()).digest(), tree, config.seed))
        if call not in data.function_shares:
            shares = partition_by_function(settings.function, labels, tree, config.seed)
            data.function_shares[call] = shares
        return data.function_shares[call]
    if settings.kind not in ("iid", "unbalanced"):
        labels = _read_cloud_class_numbers(data)
    options = settings.model_dump(exclude={"kind"})
    return partition_samples(labels, tree, settings.kind, seed=config.seed, **options)


def _read_cloud_class_numbers(data: NodeData) -> Integers:
    """Return the training samples' classes as the cloud's loader numbers them, for equal shares."""
    labels = read_class_labels(data.require_train_samples())
    if data.shared_classes and (numbering := require_facts(data).numbering):
        labels = make_class_mapper(data.data.labels, numbering.names)(torch.tensor(labels)).numpy()
    return labels


def require_facts(data: NodeData) -> Facts:
    """Return the summary of a node's data (shapes, classes, statistics), which must exist.

    Raises:
        DataError: if the node has no data.
    """
    if data.facts is None:
        raise DataError("this node has no data")
    return data.facts
