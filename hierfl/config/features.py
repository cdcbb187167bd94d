"""The features that can exclude each other: how each is recognized, and how it is switched off.

`hierfl.config.conflicts` has the pairs. The configuration is typed as `Any` in both modules,
because `Config` calls them while it validates itself.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any
from unicodedata import normalize

from hierfl.config import boards
from hierfl.config.data_section import Own
from hierfl.config.dotted_keys import find_key_section
from hierfl.config.sections import DEFAULT_BATCH_SIZE
from hierfl.config.types import get_spec_name
from hierfl.limits import MIN_MASKED_BALLOTS

KeyChanges = Mapping[str, object]
"""New values by dotted key."""


class RunMode(Enum):
    """A way of running that a command chooses; the values are their names in messages."""

    ONE_PROCESS = "runtime: memory"
    RESUME = "--resume"
    TESTBED = "--testbed"
    SLURM = "a Slurm job"
    SSH_HOSTS = "--hosts"
    REPLAY = "hierfl replay"
    ENGINE = "Flower's engine"
    LOCAL_ENGINE = "hierfl flower up local"
    FLOWER_LINK = "link = flower"
    BENCH = "--bench"
    SEVERAL_DEVICES = "several devices in --name"
    BOARD_DEVICE = "a board in --name"
    ASSIGN = "hierfl assign"
    PLAN = "hierfl plan"
    OTHER_SPLITS = "a partition in --splits"
    PYTHON_RUN = "hierfl.run"


class AlgorithmTrait(Enum):
    """What an algorithm does that some feature cannot work with; the values describe it."""

    NO_PLAIN_SIGNS = "whose devices send more than the signs of one gradient per step"
    NO_SHARED_NOISE = "whose devices do not send noisy gradients for a sum"
    SINGLE_BALLOTS = "whose edges need each ballot"
    MEASURES_DEVICES = "whose devices log numbers with measure_device"
    NEEDS_AVERAGE = "whose devices compare themselves with the average of all clusters"
    NEEDS_EQUAL_STEPS = "whose reports or devices need equally many steps at all edges"
    NO_RENEWAL = "whose state lacks renew_device_state or renew_edge_state"
    NO_FLOAT_MEAN = "whose edges do not average vectors of float32"
    NO_PLAIN_MAJORITY = "whose edges do not take a plain majority of signs"
    CODED_BALLOTS = "whose ballots have neither a sign nor a float32 for each coordinate"
    COMMON_SCALES = "whose masked ballots are integers with common scales"
    TALLY_REPORTS = "whose reports are counts of votes"
    NO_TALLY_REPORTS = "whose reports are not counts of votes"
    NO_RESIDUAL = "whose edges keep no residual"


class UserCodeTrait(Enum):
    """What only the code of a user's task or codec shows; the values describe it."""

    TOKEN_TASK = "a subclass of `hierfl.NextToken` that keeps its `form`"
    TASK_WITHOUT_CLASSES = "a task of your own whose `targets` are no classes"
    BIASED_UPLINK = "a biased uplink codec of your own"


OPTION_TRAITS = frozenset(
    {AlgorithmTrait.SINGLE_BALLOTS, AlgorithmTrait.NO_PLAIN_MAJORITY, AlgorithmTrait.CODED_BALLOTS}
)
"""The traits that can depend on `algorithm.options`; the others follow from the class."""

BUILT_IN_TRAITS: Mapping[str, str] = {
    "hier-signsgd": "NO_FLOAT_MEAN TALLY_REPORTS",
    "dc-hier-signsgd": "NO_PLAIN_SIGNS SINGLE_BALLOTS NEEDS_AVERAGE NO_FLOAT_MEAN TALLY_REPORTS",
    "hier-sgd": (
        "NO_PLAIN_SIGNS SINGLE_BALLOTS NEEDS_EQUAL_STEPS NO_PLAIN_MAJORITY NO_TALLY_REPORTS"
    ),
    "ef-muon": "NO_PLAIN_SIGNS NO_FLOAT_MEAN NO_PLAIN_MAJORITY COMMON_SCALES TALLY_REPORTS",
    "ef-lion": "NO_PLAIN_SIGNS NO_FLOAT_MEAN NO_PLAIN_MAJORITY COMMON_SCALES TALLY_REPORTS",
    "ef-signsgd": (
        "NO_PLAIN_SIGNS NEEDS_EQUAL_STEPS NO_FLOAT_MEAN NO_PLAIN_MAJORITY COMMON_SCALES "
        "NO_TALLY_REPORTS"
    ),
    "tally-corrected": (
        "NO_SHARED_NOISE NEEDS_AVERAGE NEEDS_EQUAL_STEPS NO_FLOAT_MEAN TALLY_REPORTS"
    ),
    "sparse-signsgd": "NO_SHARED_NOISE NO_FLOAT_MEAN NO_PLAIN_MAJORITY CODED_BALLOTS TALLY_REPORTS",
    "hier-qsgd": (
        "NO_PLAIN_SIGNS SINGLE_BALLOTS NEEDS_EQUAL_STEPS NO_FLOAT_MEAN NO_PLAIN_MAJORITY "
        "CODED_BALLOTS NO_TALLY_REPORTS NO_RESIDUAL"
    ),
    "hier-fedavg": (
        "NO_PLAIN_SIGNS SINGLE_BALLOTS NEEDS_EQUAL_STEPS NO_PLAIN_MAJORITY NO_TALLY_REPORTS"
    ),
    "ef-fedavg": (
        "NO_PLAIN_SIGNS NEEDS_EQUAL_STEPS NO_FLOAT_MEAN NO_PLAIN_MAJORITY COMMON_SCALES "
        "NO_TALLY_REPORTS"
    ),
    "distributed-lion": "NO_SHARED_NOISE NO_FLOAT_MEAN TALLY_REPORTS",
    "distributed-lion-mean": (
        "NO_SHARED_NOISE NEEDS_EQUAL_STEPS NO_FLOAT_MEAN NO_PLAIN_MAJORITY NO_TALLY_REPORTS"
    ),
    "z-signfedavg": (
        "NO_PLAIN_SIGNS NEEDS_EQUAL_STEPS NO_FLOAT_MEAN NO_PLAIN_MAJORITY NO_TALLY_REPORTS"
    ),
    "sto-signsgd": "NO_SHARED_NOISE NO_FLOAT_MEAN TALLY_REPORTS",
    "signsgd-fv": "NO_SHARED_NOISE SINGLE_BALLOTS NO_FLOAT_MEAN NO_PLAIN_MAJORITY TALLY_REPORTS",
    "sparseloco": (
        "NO_PLAIN_SIGNS SINGLE_BALLOTS NEEDS_EQUAL_STEPS NO_FLOAT_MEAN NO_PLAIN_MAJORITY "
        "CODED_BALLOTS NO_TALLY_REPORTS"
    ),
}
"""The names of each built-in algorithm's traits with its default options.

`hierfl.planning.traits` reads them from the classes, which this layer cannot import. With this
copy, which a test keeps equal, one error lists both the keys' and the algorithm's conflicts.
"""


BIASED_CODECS = frozenset(
    {"drive", "factored-sign", "random-k", "rounding", "sign", "ternary"}
    | {"topk", "topk-2bit", "topk-sign"}
)
"""The built-in codecs that are not `unbiased`; a test keeps this copy equal, too."""


def get_built_in_traits(algorithm: str) -> frozenset[AlgorithmTrait]:
    """Return the traits of a built-in algorithm; none for any other name."""
    return frozenset(AlgorithmTrait[name] for name in BUILT_IN_TRAITS.get(algorithm, "").split())


@dataclass(frozen=True)
class RunSetup:
    """A `Config`, the traits of its algorithm and of the user's code, and its ways of running."""

    config: Any
    traits: frozenset[AlgorithmTrait] = frozenset()
    modes: frozenset[RunMode] = frozenset()
    user_traits: frozenset[UserCodeTrait] = frozenset()


@dataclass(frozen=True, eq=False)
class Feature:
    """One side of a conflict.

    Attributes:
        name: its name in messages and in the manual; keys are in backticks.
        is_on: returns whether a setup has the feature.
        switch_off: returns the changes after which a `Config` lacks it; none if keys cannot do so.
        trait: set if the feature is a kind of algorithm.
        mode: set if the feature is a way of running.
    """

    name: str
    is_on: Callable[[RunSetup], object]
    switch_off: Callable[[Any], KeyChanges] = lambda config: {}
    trait: AlgorithmTrait | None = None
    mode: RunMode | None = None


def get_default(config: Any, key: str) -> object:
    """Return the default of a dotted key whose section exists."""
    section, name = find_key_section(config, key)
    return type(section).model_fields[name].get_default(call_default_factory=True)


def make_key_feature(key: str) -> Feature:
    """Return the feature that a dotted key differs from its default."""
    defaults: list[object] = []  # looked up once: pydantic copies a default for each call

    def is_on(setup: RunSetup) -> bool:
        section, name = find_key_section(setup.config, key)
        if section is None:
            return False
        if not defaults:
            defaults.append(get_default(setup.config, key))
        return bool(getattr(section, name) != defaults[0])

    return Feature(f"`{key}`", is_on, lambda config: {key: get_default(config, key)})


def _make_feature(
    name: str, is_on: Callable[[Any], object], off: KeyChanges | None = None
) -> Feature:
    return Feature(name, lambda setup: is_on(setup.config), lambda config: off or {})


def _make_value_feature(key: str, value: str | int, replacement: str | None) -> Feature:
    """Return the feature that a dotted key, whose section always exists, has a value."""
    return _make_feature(
        f"`{key}: {value}`",
        lambda config: getattr(*find_key_section(config, key)) == value,
        {key: replacement},
    )


def _replace_algorithm(config: Any, name: str = "hier-signsgd") -> KeyChanges:
    # Options and the codec of the reports belong to the algorithm that is replaced.
    defaults = {key: get_default(config, key) for key in ("algorithm.options", "uplink")}
    given = {"algorithm.options": config.algorithm.options, "uplink": config.uplink}
    changes = {} if config.algorithm.name == name else {"algorithm.name": name}
    return changes | {key: default for key, default in defaults.items() if given[key] != default}


def make_algorithm_feature(trait: AlgorithmTrait) -> Feature:
    """Return the feature that the algorithm has a trait."""
    name = "hier-sgd" if trait is AlgorithmTrait.NO_FLOAT_MEAN else "hier-signsgd"
    return Feature(
        f"an algorithm {trait.value}",
        lambda setup: trait in setup.traits,
        lambda config: _replace_algorithm(config, name),
        trait,
    )


def make_mode_feature(mode: RunMode) -> Feature:
    """Return the feature that a command runs the topology in some way."""
    is_prose = mode in (
        RunMode.ENGINE,
        RunMode.SLURM,
        RunMode.SEVERAL_DEVICES,
        RunMode.BOARD_DEVICE,
        RunMode.OTHER_SPLITS,
    )
    name = re.sub(r"--\w+", r"`\g<0>`", mode.value) if is_prose else f"`{mode.value}`"
    off = {"runtime": "process"} if mode is RunMode.ONE_PROCESS else {}
    return Feature(name, lambda setup: mode in setup.modes, lambda config: off, mode=mode)


def make_user_task_feature(trait: UserCodeTrait) -> Feature:
    """Return the feature that the user's own task has a trait."""
    return Feature(trait.value, lambda setup: trait in setup.user_traits)


def make_other_task_feature(task: str) -> Feature:
    """Return the feature that the task is built in, and is not `task`."""
    return _make_feature(
        f"a task other than `{task}`",
        lambda config: config.task != task and ":" not in config.task,
    )


def _make_node_feature(name: str, find_changes: Callable[[Any], KeyChanges]) -> Feature:
    """Return a feature of some nodes, which is on as long as there are changes to make."""
    return Feature(name, lambda setup: find_changes(setup.config), find_changes)


def _reset_edge_uplinks(config: Any) -> KeyChanges:
    default = get_default(config, "uplink")
    return {
        f"{key}.uplink": default for key, *_, edge in config.tree.inner if edge.uplink != default
    }


def _remove_app(config: Any) -> KeyChanges:
    """Return the change that removes the app; none if the tree is one that only an app can have."""
    return {} if any(node.is_device for *_, node in config.tree.inner) else {"app": None}


def _remove_least(config: Any) -> KeyChanges:
    return {f"{config.tree.key_of(name)}.least": None for name in config.tree.least}


def _remove_least_of_parents_of_edges(config: Any) -> KeyChanges:
    tree = config.tree
    return {f"{tree.key_of(name)}.least": None for name in tree.least if name not in tree.clusters}


def _remove_minimums(config: Any) -> KeyChanges:
    tree = config.tree
    return {
        f"{tree.key_of(name)}.min_{'devices' if name in tree.clusters else 'edges'}": None
        for name in tree.minimums
    }


def _restrict_allowed_edges(config: Any) -> KeyChanges:
    parent_of = config.tree.parent_of
    restricted = {
        device: tuple(edge for edge in edges if parent_of(edge) == parent_of(parent_of(device)))
        for device, edges in config.allowed_edges.items()
    }
    return {} if restricted == config.allowed_edges else {"allowed_edges": restricted}


def _count_fewest_devices(config: Any) -> int:
    return min(map(len, config.tree.clusters.values()), default=MIN_MASKED_BALLOTS)


def _samples_too_few(config: Any) -> bool:
    devices = _count_fewest_devices(config)
    voters = config.algorithm.participation * devices
    return bool(devices >= MIN_MASKED_BALLOTS and voters <= MIN_MASKED_BALLOTS - 1 + 1e-9)


def _remove_secure_sum(config: Any) -> KeyChanges:
    """Return the changes that remove the masks, and keep differential privacy if it is set."""
    if not config.is_noisy:
        return {"privacy": None}
    return {"privacy.kind": "sign-dp"} | ({"privacy.noise": None} if config.privacy.noise else {})


def _make_channel_feature(name: str, is_on: Callable[[Any], object]) -> Feature:
    return _make_feature(
        name, lambda config: config.channel is not None and is_on(config.channel), {"channel": None}
    )


# -- the tree and its processes --------------------------------------------------------------------

APP = Feature("`app`", lambda setup: setup.config.app is not None, _remove_app)
APP_WITHOUT_EDGES = _make_feature(
    "`app` without edges that have devices",
    lambda c: c.app and not any(c.tree.clusters.values()),
)
RELAYING_EDGES = _make_feature(
    "`app.edge_mode: relay` or `average`",
    lambda c: c.app and c.app.relays,
    {"app.edge_mode": "strategy"},
)
EDGE_STRATEGY = _make_feature(
    "`app.edge_rounds`, `app.edge_strategy` or a region's `rounds`",
    lambda c: c.app and c.app.needs_edge_strategy(c.tree.most_rounds),
)
APP_VOTE = _make_feature(
    "`app.vote` (`--vote`)", lambda c: c.app and c.app.vote, {"app.vote": None}
)
APP_WEIGHT_VOTES = _make_feature(
    "`app.votes_per_round` (`--votes-per-round`)",
    lambda c: c.app and c.app.votes_per_round,
    {"app.votes_per_round": None},
)
HOSTS = make_key_feature("hosts")
SHARED_PROCESSES = _make_feature(
    "devices that share a process (`hosts`, `--processes`)",
    lambda c: any(len(devices) > 1 for devices in c.hosts.values()),
    {"hosts": {}},
)
SPEEDS = make_key_feature("speeds")
REPEAT = make_key_feature("repeat")
FAILOVER = make_key_feature("failover")
MOBILITY = make_key_feature("mobility")
OVERLAP = make_key_feature("overlap.rounds")
MEMORY = _make_feature("`runtime: memory`", lambda c: c.runtime == "memory", {"runtime": "process"})
PROCESSES = _make_feature(
    "`runtime: process`", lambda c: c.runtime == "process", {"runtime": "memory"}
)
REGIONS = _make_feature("regions", lambda c: c.tree.has_regions)
LEAST = _make_node_feature("`least`", _remove_least)
LATE_EDGES = _make_node_feature(
    "`least` of the cloud or a region", _remove_least_of_parents_of_edges
)
MINIMUMS = _make_node_feature("`min_devices` or `min_edges`", _remove_minimums)
EDGE_UPLINK = _make_node_feature("an edge's `uplink`", _reset_edge_uplinks)
FOREIGN_EDGES = _make_node_feature("`allowed_edges` of another parent", _restrict_allowed_edges)
MOBILITY_ALONE = _make_feature(
    "`mobility` without `failover`", lambda c: c.mobility and not c.failover, {"mobility": None}
)
OPTIONAL_NODES = _make_feature(
    "`repeat`, `least` or a minimum of nodes", lambda c: c.repeat or c.tree.min_children
)
SMALL_CLUSTER = _make_feature(
    "an edge with fewer than three devices",
    lambda c: _count_fewest_devices(c) < MIN_MASKED_BALLOTS,
)

# -- training and evaluation -----------------------------------------------------------------------

PERSONAL = make_key_feature("personal")
BALANCE = make_key_feature("loss.balance")
ROUND_TIME = make_key_feature("algorithm.round_time")
LATE_BALLOTS = make_key_feature("quorum.late")
FULL_QUORUM = _make_feature(
    "`quorum.devices: 1`", lambda c: c.quorum.devices == 1, {"quorum.devices": 0.6}
)
WAITING_FOR_SLOW_DEVICES = _make_feature(
    "`quorum.wait_for_slow_devices`",
    lambda c: c.quorum.wait_for_slow_devices,
    {"quorum.wait_for_slow_devices": None},
)
SELECTION = make_key_feature("algorithm.selection")
GRADIENT_CLIP = make_key_feature("algorithm.clip")
FALSE_ALARMS = make_key_feature("evaluate.false_alarms")
ADAPT_LR = _make_feature(
    "`algorithm.adapt_lr`", lambda c: c.algorithm.adapt_lr, {"algorithm.adapt_lr": False}
)
FEW_PARTICIPANTS = _make_feature(
    "`algorithm.participation` of fewer than three devices",
    _samples_too_few,
    {"algorithm.participation": 1.0},
)
EVALUATION_AT_CLOUD = _make_feature(
    "`evaluate.at: cloud`", lambda c: c.evaluate.at == "cloud", {"evaluate.at": "devices"}
)
EVALUATION_AT_DEVICES = _make_feature(
    "`evaluate.at: devices`", lambda c: c.evaluate.at == "devices", {"evaluate.at": None}
)
SINGLE_BALLOT_OPTIONS = Feature(
    "`aggregation` or `fraction` of an `ef-` algorithm",
    lambda setup: (
        AlgorithmTrait.COMMON_SCALES in setup.traits
        and (
            setup.config.algorithm.options.get("aggregation", "auto")
            not in ("auto", "clip", "clip-norm", "mean")
            or setup.config.algorithm.options.get("fraction", 1) != 1
        )
    ),
    lambda config: {
        "algorithm.options": {
            name: value
            for name, value in config.algorithm.options.items()
            if name not in ("aggregation", "fraction")
        }
    },
)

# -- codecs ----------------------------------------------------------------------------------------


def _reset_uplink(config: Any) -> KeyChanges:
    return {f"uplink.{key}": None for key, value in config.uplink if value is not None}


def _has_biased_uplink(setup: RunSetup) -> bool:
    codec = setup.config.uplink.codec
    is_own_and_biased = codec is not None and UserCodeTrait.BIASED_UPLINK in setup.user_traits
    return codec in BIASED_CODECS or is_own_and_biased


TALLY_UPLINK = Feature(
    "the uplink codec `tally`", lambda setup: setup.config.uplink.codec == "tally", _reset_uplink
)
VECTOR_UPLINK = Feature(
    "an uplink codec other than `tally`",
    lambda setup: setup.config.uplink.codec not in (None, "tally"),
    _reset_uplink,
)
BIASED_UPLINK = Feature("a biased uplink codec", _has_biased_uplink, _reset_uplink)

# -- data ------------------------------------------------------------------------------------------

ENCODER = make_key_feature("data.encoder")
AUGMENT = make_key_feature("data.augment")
TRANSFORMS = make_key_feature("data.transforms")
WINDOW = Feature(
    "`data.window`",
    lambda setup: setup.config.data.window,
    lambda config: {
        f"data.{key}": None
        for key in ("window", "stride", "horizon")
        if dict(config.data)[key] is not None
    },
)
NO_TABLES = _make_feature("a reader other than `csv`", lambda c: c.data.dataset.csv is None)
SOUND = _make_feature("the reader `sound`", lambda c: c.data.dataset.sound)
RECORDINGS = _make_feature(
    "sound, `data.stride` or `class_from`", lambda c: c.data.has_recordings or c.data.dataset.sound
)
SHARED_DATA = _make_feature("a partition other than `own`", lambda c: not c.data.is_own)
OWN_DATA = _make_feature("the partition `own`", lambda c: c.data.is_own)
NEW_ROWS_TRIGGER = _make_feature(
    "`repeat.when`", lambda c: c.repeat and c.repeat.when, {"repeat": None}
)
LONG_TABLE = make_key_feature("data.dataset.csv.long")
CLASS_FROM = make_key_feature("data.dataset.csv.class_from")
TARGET = make_key_feature("data.dataset.csv.target")
SERIES = _make_feature(
    "`data.dataset.csv.series`",
    lambda c: c.data.dataset.csv and c.data.dataset.csv.series,
    {"data.dataset.csv.series": None},
)
HORIZON = _make_feature("`data.horizon`", lambda c: c.data.horizon, {"data.horizon": 0})
SHUFFLED_SPLIT = _make_value_feature("data.split", "shuffled", None)
STANDARDIZING = _make_feature(
    "`data.standardize`",
    lambda c: c.data.standardize not in (None, "none"),
    {"data.standardize": "none"},
)
NEXT_TOKEN = _make_feature("`task: next-token`", lambda c: c.task == "next-token")

# -- models ----------------------------------------------------------------------------------------


def _make_model_feature(name: str) -> Feature:
    return _make_feature(
        f"`model: {name}`", lambda c: get_spec_name(c.model) == name, {"model": "mlp"}
    )


def _lacks_past_of_target(config: Any) -> bool:
    """Return whether a target is absent or no feature; names are compared as loosely as columns."""
    csv = config.data.dataset.csv
    if csv is None or not csv.target:
        return True
    if csv.features is None:  # a forecast then gets the targets as well
        return False
    features = {*map(_reduce_to_letters, csv.features)}
    return not features.issuperset(map(_reduce_to_letters, csv.target))


def _reduce_to_letters(name: str) -> str:
    return "".join(filter(str.isalnum, normalize("NFC", name).casefold()))


FORECASTER = _make_model_feature("forecaster")
STATISTICS_MODEL = _make_model_feature("statistics")
ONE_ROW_WINDOW = Feature(
    "`data.window: 1`", lambda setup: setup.config.data.window == 1, WINDOW.switch_off
)
SINGLE_ROWS = _make_feature(
    "no `data.window` of two rows or more", lambda c: (c.data.window or 1) < 2
)
NO_HORIZON = _make_value_feature("data.horizon", 0, None)
NO_PAST_OF_TARGET = _make_feature(
    "no `data.dataset.csv.target` among the features", _lacks_past_of_target
)

# -- boards ----------------------------------------------------------------------------------------


def _remove_gateways(config: Any) -> KeyChanges:
    return dict.fromkeys(boards.list_gateways(config.tree))


def _remove_least_beside_gateways(config: Any) -> KeyChanges:
    edges = config.tree.inner
    return {f"{key}.least": None for key, *_, edge in edges if edge.gateway and edge.least}


def _choose_board_model(config: Any) -> KeyChanges:
    """Return a model that boards have for the task and the data, unless it is chosen already."""
    name = get_spec_name(config.model)
    if config.data.window:
        return {} if name == boards.BOARD_WINDOW_MODEL else {"model": boards.BOARD_WINDOW_MODEL}
    if name in boards.BOARD_MODELS:
        return {}
    return {"model": "autoencoder" if config.task == "reconstruction" else "mlp"}


def _has_target_among_features(config: Any) -> bool:
    csv = config.data.dataset.csv
    return bool(csv and {*(csv.target or ())} & {*(csv.features or ())})


def _make_codec_feature(section: str, codec: str) -> Feature:
    """Return the feature that a link has another codec, or options of one."""

    def is_on(setup: RunSetup) -> bool:
        link = getattr(setup.config, section)
        return bool(link.codec not in (None, codec) or link.bits or link.fraction)

    return Feature(
        f"`{section}.codec` other than `{codec}`",
        is_on,
        lambda config: {section: get_default(config, section)},
    )


BOARDS = _make_node_feature("a `gateway` for boards", _remove_gateways)
LEAST_BESIDE_GATEWAY = _make_node_feature("`least` of its edge", _remove_least_beside_gateways)
BOARD_IN_HOSTS = _make_feature(
    "a board in `hosts`",
    lambda c: any({*boards.list_boards(c.tree)} & {*names} for names in c.hosts.values()),
    {"hosts": {}},
)
NO_BOARD_TASK = _make_feature(
    "a `task` other than `classification`, `regression` and `reconstruction`",
    lambda c: c.task not in boards.BOARD_TASKS,
)
NO_BOARD_MODEL = _make_node_feature("a `model` that boards lack", _choose_board_model)
NO_BOARD_ALGORITHM = Feature(
    "an algorithm other than `hier-signsgd` and `ef-lion`",
    lambda setup: setup.config.algorithm.name not in boards.BOARD_ALGORITHMS,
    _replace_algorithm,
)
OTHER_DOWNLINK = _make_codec_feature("downlink", "sign")
OTHER_UPLINK = _make_codec_feature("uplink", "tally")
ZERO_TIES = _make_value_feature("algorithm.tie", "zero", "random")
SCALING_PER_DEVICE = _make_value_feature("data.standardize", "device", "federation")
CHOSEN_SPLIT = _make_feature(
    "`data.split`", lambda c: c.data.split not in (None, "stable"), {"data.split": None}
)
PARTITIONED_DATA = Feature(
    SHARED_DATA.name, SHARED_DATA.is_on, lambda config: {"data.partition": Own(kind="own")}
)
NO_TARGET = _make_feature(
    "a classification or regression without `data.dataset.csv.target` or `class_from`",
    lambda c: (
        c.task != "reconstruction"
        and c.data.dataset.csv
        and not boards.list_target_columns(c.data.dataset.csv)
    ),
)
PAST_OF_TARGET = _make_feature("a target among the features", _has_target_among_features)
RECONSTRUCTED_WINDOW = Feature(
    "`data.window` of a reconstruction",
    lambda setup: setup.config.data.window and setup.config.task == "reconstruction",
    WINDOW.switch_off,
)
WINDOW_WITHOUT_STRIDE = _make_feature(
    "`data.window` of classes without `data.stride`",
    lambda c: c.data.window and c.task == "classification" and not c.data.has_recordings,
    {"data.stride": 1},
)
LATER_TARGET = _make_feature(
    "a target after its window",
    lambda c: c.data.horizon or (c.task == "regression" and c.data.get_horizon(has_classes=False)),
    {"data.horizon": 0},
)

# -- channels and attacks --------------------------------------------------------------------------

CHANNEL = make_key_feature("channel")
AVERAGING_CHANNEL = _make_channel_feature(
    "an analog or digital `channel`", lambda channel: channel.averages
)
BALLOT_CHANNEL = _make_channel_feature(
    "a `channel` that changes ballots", lambda channel: not channel.averages
)
FSK_CHANNEL = _make_channel_feature("`channel.kind: fsk`", lambda channel: channel.kind == "fsk")
LABEL_FLIP = make_key_feature("faults.label_flip")
COLLUSION = Feature(
    "`faults.colluding`",
    lambda setup: setup.config.faults.colluding,
    lambda config: (
        {"faults.colluding": ()} | ({"faults.attack": None} if config.faults.attack else {})
    ),
)

# -- privacy ---------------------------------------------------------------------------------------

TASKS_WITH_NOISY_METRICS = ("classification", "regression", "reconstruction", "next-token")

PRIVACY = make_key_feature("privacy")
SECURE_SUM = Feature(
    "`privacy.kind: secure-sum`", lambda setup: setup.config.is_masked, _remove_secure_sum
)
NOISE = _make_feature("`privacy.epsilon`", lambda c: c.is_noisy, {"privacy": None})
DEVICE_BATCH_SIZES = _make_feature(
    "`algorithm.batch_size` by device",
    lambda c: isinstance(c.algorithm.batch_size, dict),
    {"algorithm.batch_size": DEFAULT_BATCH_SIZE},
)
SAMPLE_SPEEDS = _make_feature(
    "`speeds` with a time for each sample",
    lambda c: c.has_sample_speeds,
    {"speeds": {}},
)
NOISE_WITHOUT_METRICS = _make_feature(
    "`privacy.epsilon` for `segmentation` or a task of your own",
    lambda c: c.is_noisy and c.task not in TASKS_WITH_NOISY_METRICS,
    {"privacy": None},
)
SHARED_NOISE = _make_feature(
    "shared noise", lambda c: c.is_noisy and c.privacy.shares_noise, {"privacy.noise": "own"}
)
MASKED_ERROR_FEEDBACK = Feature(
    "`secure-sum` and an `ef-` algorithm",
    lambda setup: setup.config.is_masked and AlgorithmTrait.COMMON_SCALES in setup.traits,
)
