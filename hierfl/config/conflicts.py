"""The table of features that exclude each other, and the changes that resolve all conflicts.

docs/conflicts.md and the refusals of tests/truth are generated from `CONFLICTS`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from pydantic import BaseModel
from pydantic_core import PydanticCustomError

from hierfl.config import boards
from hierfl.config import features as f
from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.error_report import CONFLICT_ERROR_TYPE
from hierfl.config.features import AlgorithmTrait as Trait
from hierfl.config.features import Feature, KeyChanges, RunMode, RunSetup
from hierfl.config.features import make_algorithm_feature as algorithms
from hierfl.config.features import make_mode_feature as mode
from hierfl.errors import ConfigError
from hierfl.quoting import format_shell_command

KEYS_REPLACED_BY_APP = (
    "seed",
    "task",
    "model",
    "start_from",
    "start_matching",
    "data",
    "loss",
    "evaluate",
    "adapt",
    "device",
    "algorithm",
    "weights",
    "downlink",
    "uplink",
    "channel",
    "overlap",
    "faults",
    "privacy",
    "report_loss",
    "personal",
    "watts",
    "radio_watts",
    "meter",
)


@dataclass(frozen=True)
class Conflict:
    """Two features that cannot be used together.

    Attributes:
        first: the feature that the remedy switches off.
        second: the feature that is kept, unless another remedy needs the first one.
        reason: why, as a clause.
        is_fundamental: whether the pair is impossible in principle, and not only not built.
    """

    first: Feature
    second: Feature
    reason: str
    is_fundamental: bool


def _impossible(first: Feature, second: Feature, reason: str) -> Conflict:
    return Conflict(first, second, reason, is_fundamental=True)


def _not_built(first: Feature, second: Feature, reason: str) -> Conflict:
    return Conflict(first, second, reason, is_fundamental=False)


def _list_conflicts_of_moves(moves: Feature) -> list[Conflict]:
    return [
        _impossible(moves, f.OVERLAP, "edges that run ahead start from different models"),
        _impossible(f.FOREIGN_EDGES, moves, "only the edges of one parent have the same model"),
        _impossible(moves, algorithms(Trait.NO_RENEWAL), "that state belongs to one cluster"),
        _not_built(moves, mode(RunMode.TESTBED), "a device has a link to its own edge only"),
        _not_built(moves, mode(RunMode.ENGINE), "a SuperNode belongs to the SuperLink of one edge"),
    ]


def _list_conflicts_of_emulation(emulated: Feature) -> list[Conflict]:
    return [
        _impossible(emulated, f.SECURE_SUM, "it works on single ballots, which are masked"),
        _not_built(emulated, algorithms(Trait.CODED_BALLOTS), "it changes single coordinates"),
    ]


_CLASSIFICATION_ONLY = f.make_other_task_feature("classification")

CONFLICTS: dict[str, list[Conflict]] = {
    "Flower apps": [
        *(
            _not_built(feature, f.APP, "the Flower app defines it")
            for feature in (*map(f.make_key_feature, KEYS_REPLACED_BY_APP), f.EDGE_UPLINK)
        ),
        _not_built(f.MEMORY, f.APP, "a Flower app needs a process for each node"),
        _not_built(f.HOSTS, f.APP, "a Flower app needs a process for each device"),
        _not_built(f.SPEEDS, f.APP, "a Flower app runs in real time"),
        _not_built(f.REPEAT, f.APP, "a Flower app has one run"),
        _not_built(f.MOBILITY, f.APP, "a Flower app has no fixed rounds"),
        _impossible(
            f.FAILOVER,
            f.APP_WITHOUT_EDGES,
            "a device has no other edge to go to; to go on with fewer nodes, set `cloud.min_edges`",
        ),
    ],
    "Privacy": [
        _impossible(f.SECURE_SUM, f.SMALL_CLUSTER, "a sum of two ballots shows each to the other"),
        _impossible(
            f.FEW_PARTICIPANTS, f.SECURE_SUM, "a sum of two ballots shows each to the other"
        ),
        _impossible(algorithms(Trait.SINGLE_BALLOTS), f.SECURE_SUM, "an edge gets only the sum"),
        _impossible(
            f.SINGLE_BALLOT_OPTIONS, f.SECURE_SUM, "an edge gets only the sum, of all coordinates"
        ),
        _not_built(algorithms(Trait.NO_PLAIN_SIGNS), f.NOISE, "the noise is made for such signs"),
        _not_built(
            f.SHARED_NOISE,
            algorithms(Trait.NO_SHARED_NOISE),
            "only the devices of hier-signsgd share the noise",
        ),
        _impossible(
            algorithms(Trait.MEASURES_DEVICES), f.PRIVACY, "these have neither noise nor masks"
        ),
        _not_built(
            f.ROUND_TIME,
            f.PRIVACY,
            "noise and masks are made for a number of steps that is known before",
        ),
        _not_built(
            f.EVALUATION_AT_DEVICES,
            f.NOISE_WITHOUT_METRICS,
            "the noise needs a limit on what one sample adds to a metric",
        ),
        _not_built(
            f.PERSONAL,
            f.NOISE,
            "these parameters are trained without noise, and the votes on the others depend "
            "on them",
        ),
        _not_built(
            f.SELECTION, f.SECURE_SUM, "an edge would choose with whom a device shares masks"
        ),
        _impossible(f.GRADIENT_CLIP, f.NOISE, "`privacy.clip` takes its place"),
    ],
    "Devices that move": [
        *_list_conflicts_of_moves(f.FAILOVER),
        *_list_conflicts_of_moves(f.MOBILITY),
        _not_built(f.MOBILITY_ALONE, f.OPTIONAL_NODES, "it needs failover if nodes may be missing"),
    ],
    "Rounds": [
        _not_built(f.OVERLAP, f.REGIONS, "only edges run ahead"),
        _impossible(f.EVALUATION_AT_DEVICES, f.OVERLAP, "devices are one global model behind"),
        _impossible(
            f.PERSONAL, f.OVERLAP, "only devices can evaluate, and they are one global model behind"
        ),
        _not_built(f.ADAPT_LR, f.OVERLAP, "edges compute the learning rates"),
        _impossible(
            f.OVERLAP, algorithms(Trait.NEEDS_AVERAGE), "that average arrives a round late"
        ),
        _impossible(f.ROUND_TIME, algorithms(Trait.NEEDS_EQUAL_STEPS), "faster edges take more"),
    ],
    "Tasks and data": [
        _impossible(f.BALANCE, _CLASSIFICATION_ONLY, "it weights the classes of samples"),
        _impossible(f.LABEL_FLIP, _CLASSIFICATION_ONLY, "it changes the classes of samples"),
        _impossible(
            f.FALSE_ALARMS,
            f.make_other_task_feature("reconstruction"),
            "only a reconstruction raises alarms",
        ),
        _impossible(f.EVALUATION_AT_CLOUD, f.PERSONAL, "the cloud has no personal parameters"),
        _impossible(f.NEW_ROWS_TRIGGER, f.SHARED_DATA, "it counts the rows of devices' own data"),
        _not_built(
            f.WINDOW,
            f.NO_TABLES,
            "it needs the reader csv; your own code returns its series itself",
        ),
        _impossible(f.ENCODER, f.WINDOW, "an encoder sees single samples"),
        _not_built(f.ENCODER, f.SOUND, "an encoder takes pictures and texts, but no sound"),
        _not_built(
            f.AUGMENT,
            f.ENCODER,
            "an encoder sees each sample once, and a varied one would need the whole network "
            "in each step",
        ),
        _impossible(f.TRANSFORMS, f.RECORDINGS, "they are for pictures"),
    ],
    "Channels and attacks": [
        *_list_conflicts_of_emulation(f.BALLOT_CHANNEL),
        *_list_conflicts_of_emulation(f.COLLUSION),
        _impossible(f.FSK_CHANNEL, algorithms(Trait.NO_PLAIN_MAJORITY), "it detects that majority"),
        _impossible(
            f.AVERAGING_CHANNEL,
            algorithms(Trait.NO_FLOAT_MEAN),
            "it computes averages of vectors; for signs, there are the kinds errors and fsk",
        ),
        _not_built(f.PROCESSES, f.CHANNEL, "a channel is emulated in one process"),
        _not_built(f.PROCESSES, f.COLLUSION, "the attack is emulated in one process"),
    ],
    "Ways of running": [
        _not_built(
            mode(RunMode.ONE_PROCESS), f.LEAST, "nodes cannot join and leave in one process"
        ),
        _not_built(
            mode(RunMode.RESUME),
            f.MEMORY,
            "such a run has no checkpoints; start it again, with another folder",
        ),
        _impossible(f.MEMORY, mode(RunMode.TESTBED), "one process has no links"),
        _impossible(
            f.HOSTS,
            mode(RunMode.TESTBED),
            "each device has its own link and therefore its own process",
        ),
        _impossible(
            mode(RunMode.REPLAY),
            f.NOISE,
            "the secrets that the noise depends on are deleted at the end of a run",
        ),
        _not_built(
            mode(RunMode.REPLAY),
            f.MASKED_ERROR_FEEDBACK,
            "these ballots have another form, which cannot be repeated without masks",
        ),
        _not_built(
            f.SECURE_SUM,
            mode(RunMode.FLOWER_LINK),
            "each message can be processed by another process, and keys do not leave a "
            "process; link = stream works",
        ),
        _not_built(f.HOSTS, mode(RunMode.ENGINE), "each device is a process"),
        _not_built(f.REPEAT, mode(RunMode.ENGINE), "each `flwr run` is one run"),
        _impossible(f.APP, mode(RunMode.ENGINE), "this is a Flower app itself"),
    ],
}
"""The conflicts by topic. Remedies are applied in this order, so those that remove most are first.

With boards, the rule is the reverse: `hierfl.config.boards` lists the keys that work.
"""

ALL_CONFLICTS = [conflict for rows in CONFLICTS.values() for conflict in rows]


def check_key_conflicts(config: Any) -> None:
    """If keys conflict with each other, raise a validation error that has all conflicts.

    Conflicts with the algorithm or the runtime alone are left to `hierfl.planning`, which knows
    the algorithm's class, and whether the nodes run in this process.
    """
    # `hierfl.run` can still choose another runtime for a configuration that has been loaded.
    if all(row.first is f.PROCESSES for row in find_conflicts(RunSetup(config))):
        return
    traits = f.get_built_in_traits(config.algorithm.name)
    try:
        check_conflicts(config, *list_runtime_modes(config), traits=traits)
    except ConfigError as error:
        raise PydanticCustomError(
            CONFLICT_ERROR_TYPE, "{message}", {"message": error.message, "error": error}
        ) from None


def list_runtime_modes(config: Any) -> frozenset[RunMode]:
    """Return the ways of running that follow from the key `runtime` in `hierfl run`."""
    return frozenset({RunMode.ONE_PROCESS} if config.runtime == "memory" else ())


def check_conflicts(config: Any, *modes: RunMode, traits: frozenset[Trait] | None = None) -> None:
    """Raise one error with all conflicts of a `Config`, and the changes that resolve them.

    Args:
        config: the configuration.
        modes: the ways in which the caller runs it.
        traits: those of the algorithm; None: those that a built-in one has with any options.

    Raises:
        ConfigError: if there is a conflict.
    """
    if traits is None:
        traits = f.get_built_in_traits(config.algorithm.name) - f.OPTION_TRAITS
    setup = RunSetup(config, traits, frozenset(modes))
    found = [_describe_conflict(conflict, config) for conflict in find_conflicts(setup)]
    if not found:
        return
    options = format_set_options(resolve_conflicts(setup))
    hint = "All conflicts: `hierfl docs conflicts`."
    if options:
        command = format_shell_command(*(word for one in options for word in ("--set", one)))
        hint = f"Make these changes in the topology, or add: {command}\n{hint}"
    if len(found) == 1:
        raise ConfigError(*found[0], hint)
    lines = [f"  {key}: {problem}" for key, problem in found]
    raise ConfigError("", "\n".join([f"{len(found)} conflicts between keys", *lines]), hint)


def find_conflicts(setup: RunSetup) -> list[Conflict]:
    """Return the rows whose two features are both on, and the keys that boards do not support."""
    rows = [row for row in ALL_CONFLICTS if row.second.is_on(setup) and row.first.is_on(setup)]
    return [*_find_board_conflicts(setup.config), *rows]


def resolve_conflicts(setup: RunSetup) -> KeyChanges:
    """Return changes after which no conflict is left; none if changing keys does not suffice.

    A remedy can remove other conflicts or cause new ones, so they are looked for after each. No
    key is changed twice: the other feature of the row then gives way.
    """
    changes: dict[str, object] = {}
    while conflicts := find_conflicts(setup):
        config = setup.config
        sides = [conflicts[0].first, conflicts[0].second]
        if sides[0].mode in (RunMode.RESUME, RunMode.REPLAY):  # a stored run keeps its keys
            return {}
        remedies = (side.switch_off(config) for side in sides)
        remedy = next((one for one in remedies if one and changes.keys().isdisjoint(one)), None)
        if remedy is None:
            return {}
        changes = {
            key: value for key, value in changes.items() if key.partition(".")[0] not in remedy
        } | dict(remedy)
        setup = replace(setup, config=replace_config_values(config, remedy))
        if remedy.keys() & {"algorithm", "algorithm.name", "algorithm.options"}:
            setup = replace(setup, traits=f.get_built_in_traits(setup.config.algorithm.name))
        if "runtime" in remedy:
            modes = setup.modes - {RunMode.ONE_PROCESS} | list_runtime_modes(setup.config)
            setup = replace(setup, modes=modes)
    return changes


def format_set_options(changes: KeyChanges) -> list[str]:
    """Return changes as the texts `key=value` of the option `--set`."""
    return [f"{key}={_format_value(value)}" for key, value in changes.items()]


def list_refused_keys(run_mode: RunMode) -> dict[str, str]:
    """Return the reason for each top-level key that a way of running does not support."""
    rows = (row for row in ALL_CONFLICTS if row.second.mode is run_mode)
    return {row.first.name.strip("`"): row.reason for row in rows}


def _format_value(value: object) -> str:
    if isinstance(value, BaseModel):  # a section is only ever reset
        return "{}"
    return value if isinstance(value, str) else json.dumps(value)


def _describe_conflict(conflict: Conflict, config: Any) -> tuple[str, str]:
    """Return the key that gives way, and what is wrong with it."""
    first, second = (
        f"{config.algorithm.name}, {side.trait.value}" if side.trait else side.name
        for side in (conflict.first, conflict.second)
    )
    key, value = next(iter(conflict.first.switch_off(config).items()), (first, None))
    if conflict.first.trait:
        problem = f"{first}, does not work with {second}"
    elif first == f"`{key}`":
        is_unset = value is None or isinstance(value, BaseModel | dict | tuple)
        has_value = not is_unset and conflict.second is not f.APP
        problem = (
            f"should {f'be {_format_value(value)}' if has_value else 'not be set'} with {second}"
        )
    elif first.startswith(f"`{key}: ") and value is not None:
        problem = f"should be {_format_value(value)} with {second}"
    else:
        problem = f"{'' if key == first else f'{first} '}does not work with {second}"
    return key.strip("`"), f"{problem}: {conflict.reason}".replace("`", "")


def _find_board_conflicts(config: Any) -> Iterator[Conflict]:
    """Yield a conflict for each key that the topology's boards do not support."""
    gateways = boards.list_gateways(config.tree)
    if not gateways:
        return
    with_boards = Feature(
        f"boards ({next(iter(gateways))})", bool, lambda _: dict.fromkeys(gateways)
    )
    for key, problem in boards._find_problems(config):
        yield _not_built(_make_board_feature(config, key, problem), with_boards, f"it {problem}")


def _make_board_feature(config: Any, key: str, problem: str) -> Feature:
    """Return a key as a feature; it cannot be switched off if boards need other data or code."""
    remedy: dict[str, object] = {}
    if key != "task" and (values := boards.KEYS_WITH_BOARDS.get(key)):
        remedy = {key: values[0]}
    elif problem == "should not be set" and key != "app":
        remedy = {key: f.get_default(config, key)}
    return Feature(f"`{key}`", bool, lambda _: remedy)
