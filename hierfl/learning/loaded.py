"""Loads the data of a node, and computes the facts about them and the node's share."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch

from hierfl.config import CLOUD, Config, Edge
from hierfl.config.types import name_of
from hierfl.errors import ConfigError, DataError, HierflError
from hierfl.learning.copies import digest_of
from hierfl.learning.data import PAIR, Data, Node
from hierfl.learning.encoder import load_encoder
from hierfl.learning.frames import with_columns
from hierfl.learning.partition import Indices, partition
from hierfl.learning.pictures import are_last
from hierfl.learning.prepare import Prepared, Standard, transformed
from hierfl.learning.readers.images import Folder
from hierfl.learning.samples import (
    Samples,
    Texts,
    Windows,
    as_samples,
    drawing,
    with_texts,
)
from hierfl.learning.sources import FORMS
from hierfl.learning.survey import class_counts, labels_of, number_by, parts_of, survey
from hierfl.learning.tasks import Task, make_task
from hierfl.learning.user_code import UserCodeError, guard, is_own, one_goes_first
from hierfl.learning.vectors import encoded
from hierfl.learning.zoo import TAKES
from hierfl.numerics.rng import generator
from hierfl.protocol.facts import Facts, InputKind, conflict, fitting, merge
from hierfl.protocol.names import places
from hierfl.protocol.remarks import same_data
from hierfl.protocol.summed_facts import summed

log = logging.getLogger(__name__)

NO_FOLDER = "The folder of data.root"

_STREAM = 0x76616C69  # separates these random numbers from others with the same seed


@dataclass(frozen=True)
class Loaded:
    """The data of a node, before the model is built.

    Attributes:
        task: the task.
        train: the training samples, unprepared; None at a cloud without data.
        test: the samples for evaluation; None: there are none.
        facts: the facts about these data; None without data.
        data: the data set that the samples belong to.
        digest: of the data of a device or cloud with its own, so that copies of them are found.
        remarks: what is unusual about the data, for people.
    """

    task: Task
    train: Samples | None
    test: Samples | None
    facts: Facts | None
    data: Data
    digest: bytes = b""
    remarks: tuple[str, ...] = ()

    def held(self) -> Samples:
        """Return the training samples.

        Raises:
            DataError: if there are none.
        """
        if self.train is None:
            raise DataError("there are no training samples")
        return self.train


def node_of(config: Config, name: str) -> Node:
    """Return the `Node` with this name."""
    role = config.tree.roles[name]
    edge = config.tree.parent_of(name) if role == "device" else ""
    return Node(name, edge, role, config.data_root(name) or Path("."))


def load_data(config: Config, name: str = CLOUD) -> Loaded:
    """Load the data of a node.

    If all devices share one data set (any partition except `own`), each node loads all of it. With
    `own`, a device loads its own data and holds out a share of `data.validation`. The cloud loads
    data for evaluation, or none if its `data.root` does not exist.

    Args:
        config: the configuration.
        name: the name of a device, or the cloud.

    Raises:
        DataError: if the data are missing or invalid.
        ConfigError: if there is no such data set or task.
        UserCodeError: if the user's code fails.
    """
    task, node = make_task(config), node_of(config, name)
    if config.data.is_own and node.role == "cloud" and not _has_data(config, node):
        return Loaded(task, None, None, None, Data(None))
    what = f"{config.task}.load" if is_own(config.task) else str(config.data.dataset)
    where = f"{name}, {what}" if config.data.is_own else what
    try:
        with (
            one_goes_first(f"load of {what}") if is_own(what) else nullcontext(),
            drawing(config.seed % 2**63, user_code=True),
            guard(what),
        ):
            data = task.load(node)
        if not isinstance(data, Data):
            raise DataError(f"load must return hierfl.Data, not {type(data).__name__}")
        with guard(what):
            folders = [half for half in (data.train, data.test) if isinstance(half, Folder)]
            for folder in folders:
                folder.skips = True
            loaded = _loaded(config, task, node, data)
            left_out = [folder.leave_out(config.data.damaged) for folder in folders]
            if any(left_out):
                loaded = _loaded(config, task, node, data)
            told = [*data.remarks, *filter(None, left_out)]
            if told and config.privacy is not None:  # numbers do not leave the device
                told = ["something is unusual about its data; its log says what"]
            return replace(loaded, remarks=tuple(f"{node.name}: {line}" for line in told))
    except UserCodeError as error:
        if config.data.root is None or node.root.is_dir():
            raise
        raise UserCodeError(error.message, f"{NO_FOLDER}, {node.root}, does not exist.") from error
    except DataError as error:
        raise DataError(f"{where}: {error.message}", error.hint) from error
    except OSError as error:  # of a reader; those of the user's code are UserCodeErrors
        raise DataError(f"{where}: {error}") from error


def load_all(config: Config) -> tuple[dict[str, Loaded], Facts]:
    """Load the data of all nodes, and return them with the merged facts.

    Raises:
        HierflError: see `load_data`; also if the data of two nodes are incompatible.
    """
    held = load_each(config, config.tree.devices)
    return held, _merged(config, held)


def load_usable(config: Config, before: Facts | None) -> tuple[Config, dict[str, Loaded], Facts]:
    """Load the data of all nodes for one of several runs; devices whose data do not fit sit out.

    Args:
        config: the configuration.
        before: see `fitting`.

    Returns:
        The configuration without these devices, and the result of `load_all` for it.

    Raises:
        DataError: if no device is left.
    """
    held, reasons = {CLOUD: load_data(config)}, {}
    for name in config.tree.devices:
        try:
            held[name] = load_data(config, name)
        except HierflError as error:
            reasons[name] = error.message
    facts = {name: known(held[name]) for name in config.tree.devices if name in held}
    group = fitting(facts, before)
    for name in facts.keys() - group.keys():
        reasons[name] = conflict(name, facts[name], group).message
    for name, reason in sorted(reasons.items()):
        log.warning("%s sits out this run: %s", name, reason)
    if not group:
        raise DataError("no device has data that can be used")
    config = config.model_copy(update={"edges": _with(config.edges, group)})
    held = {name: held[name] for name in (CLOUD, *config.tree.devices)}
    return config, held, _merged(config, held)


def _with(edges: Iterable[Edge], devices: Collection[str]) -> tuple[Edge, ...]:
    """Return a tree with only some of its devices, and without edges that have none."""
    left = (
        edge.model_copy(
            update={
                "edges": _with(edge.edges, devices),
                "devices": tuple(name for name in edge.devices if name in devices),
            }
        )
        for edge in edges
    )
    return tuple(edge for edge in left if edge.edges or edge.devices)


def _merged(config: Config, held: Mapping[str, Loaded]) -> Facts:
    """Return the facts about the data of all nodes together."""
    if not config.data.is_own:
        return known(held[CLOUD])
    merge_cluster = summed if config.is_masked else merge
    by_edge = {
        edge: merge_cluster({name: known(held[name]) for name in devices})
        for edge, devices in config.tree.clusters.items()
    }
    cloud = held[CLOUD].facts
    return merge(by_edge | ({CLOUD: cloud} if cloud else {}))


def remarks_on(held: Mapping[str, Loaded]) -> list[str]:
    """Return what is unusual about the data of some nodes: damaged files, the same data twice."""
    told = [line for loaded in held.values() for line in loaded.remarks]
    digests = {name: [loaded.digest] for name, loaded in held.items() if loaded.digest}
    return [*told, *same_data(digests)]


def load_each(config: Config, devices: Iterable[str]) -> dict[str, Loaded]:
    """Return the data of the cloud and of some devices; see `load_all`."""
    names = [CLOUD, *devices]
    if not config.data.is_own:
        return dict.fromkeys(names, load_data(config))
    return {name: load_data(config, name) for name in names}


def count(config: Config, names: Iterable[str]) -> int:
    """Return how many training samples some devices with their own data have now, in all.

    Devices whose data cannot be read, or whose folder is elsewhere, have none.
    """
    total = 0
    for name in names:
        if config.data.root is None or _has_data(config, node_of(config, name)):
            with suppress(HierflError):
                total += known(load_data(config, name)).examples
    return total


def devices_here(config: Config) -> Sequence[str]:
    """Return the devices whose data are on this machine, but only one if all have the same.

    Without `data.root`, these are all that the run starts with. If there are none, the first device
    is returned.
    """
    tree = config.tree
    if config.data.root is None:
        here = [name for name in tree.devices if name not in tree.later]
    else:
        here = [name for name in tree.devices if _has_data(config, node_of(config, name))]
    here = here or tree.devices[:1]
    return here[:1] if is_built_in(config) else here


def is_built_in(config: Config) -> bool:
    """Return whether the data set is built in, so that its form is known without loading it."""
    is_known = config.data.dataset.name in FORMS and config.data.encoder is None
    return is_known and not is_own(config.task)


def _has_data(config: Config, node: Node) -> bool:
    return config.data.root is not None and node.root.is_dir()


def _loaded(config: Config, task: Task, node: Node, data: Data) -> Loaded:
    """Convert the data to samples, compute the facts, and hold out samples for evaluation."""
    data = with_samples(config, data)
    train, test = data.train, data.test
    if train is None or not len(train) or (test is not None and not len(test)):
        raise DataError("there are no samples")
    moments = _wants_moments(config, data, train)
    facts = survey(data, train, task.targets, moments)
    if test is not None:
        of_test = survey(data, test, task.targets, moments).without_samples()
        if difference := facts.difference(of_test, "train", "test"):
            raise DataError(difference, PAIR)
        facts = merge({"a": facts, "b": of_test})
    if data.standard is not None and config.data.standardize is None:
        facts = replace(facts, inputs=data.standard.moments(len(train)))
    digest = digest_of(train) if config.data.is_own else b""
    if config.data.is_own and config.is_noisy:
        facts = replace(facts, targets=None)  # they would be sent without noise
    if config.data.is_own and node.role == "cloud":
        return Loaded(task, None, test or train, facts.without_samples(), data, digest)
    if config.data.validation:
        train, test = held_out(config, node, train)
    counts = class_counts(data, train, facts.labels) if config.loss.balance else ()
    facts = replace(facts, examples=len(train), counts=counts)
    return Loaded(task, train, test, facts, data, digest)


def with_samples(config: Config, data: Data, of_model: Facts | None = None) -> Data:
    """Return data whose halves are `Samples`, after `data.transforms` and `data.encoder`.

    Pictures have the channels first.

    Args:
        config: the configuration.
        data: the data as they were loaded.
        of_model: the facts of the trained model that is to be applied to them; None: there is none.
    """
    encodes = config.data.encoder is not None
    data = with_columns(data, texts=encodes)
    if encodes and data.columns and not isinstance(data.train, Texts):
        raise DataError(
            f"data.encoder needs a column of texts, and there are only {', '.join(data.columns)}",
            "A model learns from numbers and categories without it.",
        )
    train, test = (
        None if half is None else _converted(config, as_samples(half), of_model)
        for half in (data.train, data.test)
    )
    if (vectors := train or test) and (encoding := vectors.encoding):
        made = [name for column in encoding.columns for name in encoding.names(column)]
        data = replace(data, columns=(*data.columns, *made), standard=None)  # not that of pixels
    return replace(data, train=train, test=test)


def _converted(config: Config, source: Samples, of_model: Facts | None) -> Samples:
    samples = source if config.data.encoder is None else with_texts(source)
    if not isinstance(samples, Texts):
        samples = _channels_first(config, samples)
    samples = transformed(samples, config.data.transforms, "data.transforms")
    return samples if config.data.encoder is None else encoded(config, source, samples, of_model)


def _takes(config: Config) -> InputKind | None:
    """Return the kind of inputs that the encoder takes, or else the model.

    It is None for the user's own encoders, models and tasks, which get what the data have.
    """
    if config.data.encoder is not None:
        return load_encoder(config.data.encoder).takes
    if is_own(config.task) or is_own(name := name_of(config.model)):
        return None
    return "tokens" if config.task == "next-token" else TAKES.get(name)


def _channels_first(config: Config, samples: Samples) -> Samples:
    """Return samples as built-in models for pictures and transforms need them.

    NumPy, Keras and PIL have the channels last, and none for gray pictures.
    """
    takes = _takes(config)
    of_pictures = takes == "pixels"
    if takes is None or not len(samples):
        return samples
    if not (of_pictures or config.data.transforms or config.data.augment):
        return samples
    inputs = _first_input(samples)
    if inputs is None:
        return samples
    shape = tuple(inputs.shape[1:])
    if are_last(shape):
        log.info("inputs %s are taken for pictures with the channels last", list(shape))
        return Prepared(samples, lambda inputs: inputs.movedim(-1, 1))
    if of_pictures and len(shape) == 2 and (shape[0] == shape[1] or inputs.dtype == torch.uint8):
        log.info("inputs %s are taken for gray pictures", list(shape))
        return Prepared(samples, lambda inputs: inputs[:, None])
    return samples


def _first_input(samples: Samples) -> torch.Tensor | None:
    """Return the input of the first sample, [1, ...]; None if it is not a tensor."""
    with drawing(0, user_code=samples.reads):
        return parts_of(samples.batch(slice(0, 1)))[0]


def _wants_moments(config: Config, data: Data, samples: Samples) -> bool:
    """Return whether the inputs' moments are needed for standardizing."""
    if config.data.standardize is not None:
        return config.data.standardize != "none"
    if config.data.encoder is not None:
        return True
    if data.standard is not None:
        return False
    inputs = _first_input(samples)
    if inputs is None or inputs.is_complex():
        return False
    if inputs.dtype == torch.uint8 and inputs.ndim > 2:
        return True  # images
    return data.raw and (inputs.is_floating_point() or _takes(config) in ("pixels", "readings"))


def held_out(config: Config, node: Node, samples: Samples) -> tuple[Samples, Samples | None]:
    """Split samples at random into training samples and a share for evaluation; series by time.

    A device whose own samples are too few for this uses all of them for training.

    Raises:
        DataError: if one of the two parts of a common data set would be empty.
    """
    total, share = len(samples), config.data.validation
    held = round(total * share)
    if not 0 < held < total:
        if config.data.is_own:
            log.warning("%s has too few samples to hold out some for evaluation", node.name)
            return samples, None
        raise DataError(
            f"a share of {share:g} of {total} training samples cannot be held out",
            "Change data.validation, so that neither part is empty.",
        )
    if config.data.is_own:
        draw = generator(config.seed, node.name, 0, 0, "validation")
    else:
        sequence = np.random.SeedSequence([config.seed, _STREAM])
        draw = np.random.Generator(np.random.PCG64(sequence))
    order = draw.permutation(total)
    if isinstance(samples, Windows):  # neighbours have rows in common
        order = samples.latest_first()
    out, kept = (torch.from_numpy(np.sort(part)) for part in np.split(order, [held]))
    return samples.take(kept), samples.take(out)


def prepared(config: Config, loaded: Loaded, samples: Samples, facts: Facts) -> Prepared:
    """Return samples in the form that the model needs.

    Args:
        config: the configuration.
        loaded: the data that the samples belong to.
        samples: the samples, unprepared.
        facts: the facts about all nodes' data.
    """
    mode = config.data.standardize
    here = None if loaded.facts is None else loaded.facts.arranged(facts.columns)
    own = here.inputs if mode == "device" and here else None
    moments = own or facts.inputs
    standard = loaded.data.standard if mode is None else None
    if standard is None and mode != "none" and moments is not None and facts.shape is not None:
        standard = Standard.of(moments, facts.shape, facts.dtype)
    number = number_by(loaded.data.labels, facts.labels) if facts.labels else None
    return Prepared(samples, standard, number, _columns(loaded.data, facts))


def _columns(data: Data, facts: Facts) -> torch.Tensor | None:
    """Return where a node's inputs have the model's columns; None if they are the same."""
    names = tuple(data.columns)
    if not names or names == facts.columns or facts.shape != (len(facts.columns),):
        return None
    found = places(facts.columns, names)
    if unknown := [name for i, name in enumerate(names) if i not in found]:
        log.warning("no device had %s when the run began: the model ignores it", unknown[0])
    return torch.tensor(found)


def share_out(config: Config, data: Loaded) -> dict[str, Indices]:
    """Partition the training samples; return the positions of each device's samples.

    Raises:
        ConfigError: if a device would have no samples, or if each device has its own data.
        DataError: if the partition needs classes and the samples have none.
    """
    chosen = config.data.partition
    if chosen.kind == "own":
        raise ConfigError("data.partition", "with kind own, there is nothing to partition")
    samples = data.held()
    labels = np.zeros(len(samples), np.int64) if chosen.kind == "iid" else labels_of(samples)
    options = chosen.model_dump(exclude={"kind"})
    tree = config.data.homes or config.tree.clusters
    return partition(labels, tree, chosen.kind, seed=config.seed, **options)


def known(data: Loaded) -> Facts:
    """Return the facts about a node's data.

    Raises:
        DataError: if it has none.
    """
    if data.facts is None:
        raise DataError("this node has no data")
    return data.facts
