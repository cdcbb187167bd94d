"""The table of features that exclude each other, and the changes that resolve all conflicts.

A feature (`hierfl.config.features`) is a setting, a trait of the algorithm, or a way of running.
Each row of `CONFLICTS` names two features that cannot be combined. One error lists all rows that
apply, with the `--set` options that resolve them.

docs/reference/conflicts.md and the refusals of tests/truth are generated from `CONFLICTS`.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from pydantic import BaseModel
from pydantic_core import PydanticCustomError

from hierfl.config import features as f
from hierfl.config.boards import CSV_KEYS_THAT_BOARDS_LACK
from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.error_report import CONFLICT_ERROR_TYPE
from hierfl.config.features import AlgorithmTrait as Trait
from hierfl.config.features import Feature, KeyChanges, RunMode, RunSetup, UserCodeTrait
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
    "threads",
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
    "radio_watts",
)


@dataclass(frozen=True)
class Conflict:
    """Two features that cannot be used together.

    Attributes:
        first: the feature that the remedy switches off.
        second: the feature that is kept, unless another remedy needs the first one.
        reason: why the features exclude each other, as a clause.
        is_fundamental: whether the pair is impossible in principle, and not only not built.
        key: the key or option that the error names; empty: the key that the remedy changes.
    """

    first: Feature
    second: Feature
    reason: str
    is_fundamental: bool
    key: str = ""


def _impossible(first: Feature, second: Feature, reason: str, key: str = "") -> Conflict:
    return Conflict(first, second, reason, is_fundamental=True, key=key)


def _not_built(first: Feature, second: Feature, reason: str, key: str = "") -> Conflict:
    return Conflict(first, second, reason, is_fundamental=False, key=key)


def _list_conflicts_of_moves(moves: Feature) -> list[Conflict]:
    return [
        _impossible(moves, f.OVERLAP, "edges that run ahead start from different models"),
        _impossible(f.FOREIGN_EDGES, moves, "only the edges of one parent have the same model"),
        _impossible(moves, algorithms(Trait.NO_RENEWAL), "a device's state fits only one cluster"),
        _not_built(moves, mode(RunMode.TESTBED), "a device has a link to its own edge only"),
        *(
            _not_built(moves, mode(way), "a SuperNode belongs to the SuperLink of one edge")
            for way in (RunMode.ENGINE, RunMode.LOCAL_ENGINE)
        ),
    ]


def _list_conflicts_of_emulation(emulated: Feature) -> list[Conflict]:
    return [
        _impossible(emulated, f.SECURE_SUM, "the emulation needs unmasked ballots"),
        _not_built(
            emulated,
            algorithms(Trait.CODED_BALLOTS),
            "the emulation changes individual coordinates",
        ),
    ]


def _list_conflicts_with_boards(reason: str, *features: Feature | str) -> list[Conflict]:
    """Return a row for each feature or dotted key that boards lack for the same reason."""
    sides = (
        f.make_key_feature(feature) if isinstance(feature, str) else feature for feature in features
    )
    return [_not_built(side, f.BOARDS, reason) for side in sides]


_CLASSIFICATION_ONLY = f.make_other_task_feature("classification")
_USER_TASK_WITHOUT_CLASSES = f.make_user_task_feature(UserCodeTrait.TASK_WITHOUT_CLASSES)
_USER_TOKEN_TASK = f.make_user_task_feature(UserCodeTrait.TOKEN_TASK)

CONFLICTS: dict[str, list[Conflict]] = {
    "Flower apps": [
        *(
            _not_built(feature, f.APP, "the Flower app defines it")
            for feature in (*map(f.make_key_feature, KEYS_REPLACED_BY_APP), f.EDGE_UPLINK)
        ),
        _impossible(f.make_key_feature("cloud.strategy"), f.APP, "the ServerApp has the strategy"),
        _not_built(f.MEMORY, f.APP, "a Flower app needs real links"),
        _impossible(
            f.RELAYING_EDGES,
            f.EDGE_STRATEGY,
            "an edge that relays runs no strategy",
            "app.edge_mode",
        ),
        _not_built(
            f.APP_VOTE,
            f.SHARED_PROCESSES,
            "they train in turn, and a vote needs them at the same time",
        ),
        _not_built(
            f.APP_WEIGHT_VOTES,
            f.SHARED_PROCESSES,
            "they train in turn, and a vote needs them at the same time",
        ),
        _impossible(
            f.APP_VOTE,
            f.APP_WEIGHT_VOTES,
            "nodes that take each step together have nothing left to average",
        ),
        _not_built(f.SPEEDS, f.APP, "a Flower app runs in real time"),
        _not_built(f.REPEAT, f.APP, "a Flower app has one run"),
        _not_built(f.MOBILITY, f.APP, "a Flower app has no fixed rounds"),
        _not_built(f.LATE_BALLOTS, f.APP, "a Flower app's votes wait for all of their nodes"),
        _impossible(
            f.FAILOVER,
            f.APP_WITHOUT_EDGES,
            "a device has no other edge to go to; to go on with fewer nodes, set `cloud.min_edges`",
        ),
    ],
    "Boards": [
        _not_built(f.BOARDS, f.APP, "a board cannot run a Flower app"),
        _not_built(f.BOARDS, f.NO_BOARD_TASK, "a board's client has only these tasks"),
        _not_built(f.BOARDS, f.NO_TABLES, "a board needs `data.dataset: {csv: {...}}`"),
        _not_built(f.BOARDS, f.NO_TARGET, "a board needs the name of the target column"),
        _not_built(f.BOARDS, f.PAST_OF_TARGET, "a board makes no forecasts"),
        _impossible(f.PARTITIONED_DATA, f.BOARDS, "a board has only its own rows"),
        *_list_conflicts_with_boards(
            "a board stores only statistics of two or more rows, and the target of these rows",
            f.ONE_ROW_WINDOW,
            f.RECONSTRUCTED_WINDOW,
            f.WINDOW_WITHOUT_STRIDE,
            f.LATER_TARGET,
        ),
        *_list_conflicts_with_boards(
            "boards have `linear`, `mlp` and `autoencoder`; for `data.window` only `statistics`",
            f.NO_BOARD_MODEL,
        ),
        *_list_conflicts_with_boards(
            "a board learns from plain rows of numbers, and holds out blocks of them",
            *(f"data.dataset.csv.{key}" for key in CSV_KEYS_THAT_BOARDS_LACK),
            f.SCALING_PER_DEVICE,
            f.CHOSEN_SPLIT,
            f.TRANSFORMS,
            f.AUGMENT,
            f.ENCODER,
            "data.homes",
        ),
        *_list_conflicts_with_boards(
            "a board sends plain signs of its gradients, and moves each weight by a sign",
            f.NO_BOARD_ALGORITHM,
            f.OTHER_DOWNLINK,
            f.OTHER_UPLINK,
            f.ZERO_TIES,
            f.PRIVACY,
            f.PERSONAL,
            f.GRADIENT_CLIP,
            "algorithm.lr_factors",
            "algorithm.largest_only",
            "loss.error",
        ),
        *_list_conflicts_with_boards(
            "a gateway does not implement this feature",
            f.OVERLAP,
            f.MOBILITY,
            f.SELECTION,
            f.NEW_ROWS_TRIGGER,
            "faults",
            "proxy",
            "watts",
            "radio_watts",
            "meter",
        ),
        *_list_conflicts_with_boards(
            "a board is a machine or a process of its own",
            f.MEMORY,
            f.CHANNEL,
            f.SPEEDS,
            f.BOARD_IN_HOSTS,
            "links",
            "machines",
        ),
        *_list_conflicts_with_boards(
            "a board does not prepare its rows in this way",
            "data.constant",
            "data.dataset.csv.filling",
        ),
        _not_built(f.LEAST_BESIDE_GATEWAY, f.BOARDS, "use `min_devices` to let boards be absent"),
        _not_built(mode(RunMode.REPLAY), f.BOARDS, "a board's rounding differs from PyTorch's"),
        *(
            _not_built(f.BOARDS, mode(way), "this launcher starts no gateway")
            for way in (RunMode.TESTBED, RunMode.SLURM, RunMode.SSH_HOSTS, RunMode.LOCAL_ENGINE)
        ),
    ],
    "Privacy": [
        _impossible(f.SECURE_SUM, f.SMALL_CLUSTER, "a sum of two ballots shows each to the other"),
        _impossible(
            f.FEW_PARTICIPANTS, f.SECURE_SUM, "a sum of two ballots shows each to the other"
        ),
        _impossible(
            f.LATE_BALLOTS, f.SECURE_SUM, "masks cancel only among the ballots of one step"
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
            algorithms(Trait.MEASURES_DEVICES),
            f.PRIVACY,
            "these numbers get neither noise nor masks",
        ),
        _not_built(
            f.ROUND_TIME,
            f.PRIVACY,
            "noise and masks need the number of steps in advance",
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
        _impossible(f.DEVICE_BATCH_SIZES, f.NOISE, "`privacy.sample_rate` draws the minibatches"),
        _not_built(f.SAMPLE_SPEEDS, f.NOISE, "the size of a private minibatch is random"),
    ],
    "Devices that move": [
        *_list_conflicts_of_moves(f.FAILOVER),
        *_list_conflicts_of_moves(f.MOBILITY),
        _not_built(
            f.MOBILITY_ALONE, f.OPTIONAL_NODES, "mobility needs failover if nodes may be missing"
        ),
    ],
    "Rounds": [
        _not_built(f.OVERLAP, f.REGIONS, "a region cannot start a round before its parent"),
        _impossible(f.EVALUATION_AT_DEVICES, f.OVERLAP, "devices are one global model behind"),
        _impossible(
            f.PERSONAL, f.OVERLAP, "only devices can evaluate, and they are one global model behind"
        ),
        _not_built(f.ADAPT_LR, f.OVERLAP, "edges compute the learning rates"),
        _impossible(
            f.OVERLAP, algorithms(Trait.NEEDS_AVERAGE), "that average arrives a round late"
        ),
        _impossible(
            f.ROUND_TIME, algorithms(Trait.NEEDS_EQUAL_STEPS), "faster edges take more steps"
        ),
        _impossible(
            f.FULL_QUORUM, f.LATE_BALLOTS, "no ballot is late if each step waits for all devices"
        ),
        _impossible(
            f.WAITING_FOR_SLOW_DEVICES,
            f.LATE_BALLOTS,
            "a step either waits for a slow device, or counts its ballot later",
        ),
    ],
    "Codecs": [
        _impossible(
            f.VECTOR_UPLINK, algorithms(Trait.TALLY_REPORTS), "only a tally encodes them exactly"
        ),
        _impossible(f.TALLY_UPLINK, algorithms(Trait.NO_TALLY_REPORTS), "a tally needs counts"),
        _impossible(
            f.BIASED_UPLINK,
            algorithms(Trait.NO_RESIDUAL),
            "the errors of a biased codec would add up; `float32` and `qsgd` are unbiased",
        ),
    ],
    "Tasks and data": [
        _impossible(f.BALANCE, _CLASSIFICATION_ONLY, "it weights the classes of samples"),
        *(
            _impossible(f.LABEL_FLIP, task, "it changes the classes of samples")
            for task in (_CLASSIFICATION_ONLY, _USER_TASK_WITHOUT_CLASSES)
        ),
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
        _impossible(f.TRANSFORMS, f.RECORDINGS, "transforms are for pictures"),
        *(
            _impossible(f.STANDARDIZING, task, "tokens cannot be standardized")
            for task in (f.NEXT_TOKEN, _USER_TOKEN_TASK)
        ),
        _impossible(
            f.SERIES, f.LONG_TABLE, "`long` makes one series; add the column to `long.sensor`"
        ),
        _impossible(
            f.CLASS_FROM,
            f.LONG_TABLE,
            "`long` makes one table of all files; name a sensor as the target",
        ),
        _impossible(f.CLASS_FROM, f.TARGET, "a class comes from either the file or a column"),
        _impossible(f.HORIZON, f.CLASS_FROM, "a file has one class"),
        _impossible(f.SHUFFLED_SPLIT, f.RECORDINGS, "whole recordings must be held out"),
    ],
    "Models": [
        _impossible(
            f.FORECASTER, f.make_other_task_feature("regression"), "a forecaster predicts numbers"
        ),
        _impossible(
            f.FORECASTER, f.SINGLE_ROWS, "a forecaster learns from the changes within a window"
        ),
        _impossible(
            f.FORECASTER,
            f.NO_PAST_OF_TARGET,
            "a forecaster adds a change to each target's last value",
        ),
        _impossible(f.FORECASTER, f.NO_HORIZON, "a forecaster predicts a later row"),
        _impossible(f.STATISTICS_MODEL, f.ONE_ROW_WINDOW, "one row has no deviation or change"),
    ],
    "Channels and attacks": [
        *_list_conflicts_of_emulation(f.BALLOT_CHANNEL),
        *_list_conflicts_of_emulation(f.COLLUSION),
        _impossible(
            f.FSK_CHANNEL, algorithms(Trait.NO_PLAIN_MAJORITY), "fsk can only detect a majority"
        ),
        _impossible(
            f.AVERAGING_CHANNEL,
            algorithms(Trait.NO_FLOAT_MEAN),
            "this channel averages vectors; for signs, use the kind errors or fsk",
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
        _impossible(f.MEMORY, mode(RunMode.SSH_HOSTS), "each node needs a process on its machine"),
        _not_built(f.REPEAT, mode(RunMode.SSH_HOSTS), "use `hierfl deploy` for repeated runs"),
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
            "replay cannot compute the masked ballots of these algorithms",
        ),
        _not_built(
            f.SECURE_SUM,
            mode(RunMode.FLOWER_LINK),
            "each message can be processed by another process, and keys do not leave a "
            "process; link = stream works",
        ),
        _not_built(f.HOSTS, mode(RunMode.ENGINE), "each device is a process"),
        _not_built(f.REPEAT, mode(RunMode.ENGINE), "each `flwr run` is one run"),
        _impossible(f.APP, mode(RunMode.ENGINE), "hierfl is itself the Flower app there"),
        _not_built(f.MINIMUMS, mode(RunMode.LOCAL_ENGINE), "the engine has `quorum` instead"),
        _not_built(
            f.LATE_EDGES,
            mode(RunMode.LOCAL_ENGINE),
            "start later edges with `hierfl flower up edge`, and name them in the run config's "
            "`later`",
        ),
    ],
    "Commands and their options": [
        _not_built(mode(RunMode.BENCH), f.APP, "it measures the steps of hierfl's own devices"),
        _not_built(mode(RunMode.BENCH), mode(RunMode.BOARD_DEVICE), "a board does not use PyTorch"),
        *(
            _not_built(mode(RunMode.SEVERAL_DEVICES), other, reason, "--name")
            for other, reason in (
                (mode(RunMode.BENCH), "`--bench` measures only one"),
                (mode(RunMode.BOARD_DEVICE), "a board needs its own process"),
            )
        ),
        _impossible(
            mode(RunMode.ASSIGN),
            f.APP,
            "the data of a Flower app's devices are not known to hierfl",
            "app",
        ),
        _not_built(
            mode(RunMode.ASSIGN),
            f.OWN_DATA,
            "the data of each device are not known here; it needs one data set that a partition "
            "divides",
            "data.partition",
        ),
        _not_built(
            mode(RunMode.ASSIGN),
            f.REGIONS,
            "devices can be assigned to the cloud's own edges, not to those of regions",
            "edges",
        ),
        _impossible(
            mode(RunMode.PLAN),
            f.APP,
            "the traffic of a Flower app is not known before it runs",
            "app",
        ),
        _impossible(
            mode(RunMode.OTHER_SPLITS),
            f.OWN_DATA,
            "each device has its own data, which cannot be partitioned differently",
            "--splits",
        ),
        _not_built(
            mode(RunMode.PYTHON_RUN),
            f.APP,
            "a Flower app can only be run from the command line",
            "app",
        ),
    ],
}
"""The conflicts by topic. Remedies apply in this order, so those that remove most are first."""

ALL_CONFLICTS = [conflict for rows in CONFLICTS.values() for conflict in rows]

_COMMAND_MODES = frozenset(RunMode) - {RunMode.ONE_PROCESS}
"""The ways of running that a command chooses, so that no change of keys ends them."""

_ADVICE_BY_MODE = {
    RunMode.SEVERAL_DEVICES: "Name one device in each command.",
    RunMode.OTHER_SPLITS: "Use --splits topology.",
    RunMode.PYTHON_RUN: "Use the command `hierfl run`.",
}


class ConflictError(ConfigError):
    """Features exclude each other; the error has all conflicts of a setup, and their remedy.

    Attributes:
        setup: what was checked.
        advice: the part of the hint that has the remedy.
    """

    def __init__(self, setup: RunSetup) -> None:
        found = [_describe_conflict(row, setup.config) for row in find_conflicts(setup)]
        self.setup = setup
        self.advice = _describe_remedy(*resolve_conflicts(setup))
        if len(found) == 1:
            super().__init__(*found[0], self.advice)
            return
        lines = [f"  {key}: {problem}" for key, problem in found]
        message = "\n".join([f"{len(found)} conflicts between keys", *lines])
        super().__init__("", message, self.advice)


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
        modes: the ways in which the caller runs the configuration.
        traits: the traits of the algorithm; None: the traits that a built-in algorithm has with any
            options.

    Raises:
        ConfigError: if there is a conflict.
    """
    if traits is None:
        traits = f.get_built_in_traits(config.algorithm.name) - f.OPTION_TRAITS
    setup = RunSetup(config, traits, frozenset(modes))
    if find_conflicts(setup):
        raise ConflictError(setup)


def find_conflicts(setup: RunSetup) -> list[Conflict]:
    """Return the rows whose two features are both on."""
    is_on = cache(lambda feature: feature.is_on(setup))  # some are in many rows, and walk the tree
    return [row for row in ALL_CONFLICTS if is_on(row.second) and is_on(row.first)]


def resolve_conflicts(setup: RunSetup) -> tuple[KeyChanges, list[RunMode]]:
    """Return the changes of keys, and the ways of running to give up, that leave no conflict.

    A remedy can remove other conflicts or cause new ones, so conflicts are looked for after each
    remedy. No key is changed twice: the other feature of the row then gives way. If neither feature
    can give way, the result is empty.
    """
    changes: dict[str, object] = {}
    given_up: list[RunMode] = []
    while conflicts := find_conflicts(setup):
        config = setup.config
        sides = [conflicts[0].first, conflicts[0].second]
        remedies = (side.switch_off(config) for side in sides)
        remedy = next(
            (proposed for proposed in remedies if proposed and changes.keys().isdisjoint(proposed)),
            None,
        )
        first_way, second_way = (
            side.mode if side.mode in _COMMAND_MODES else None for side in sides
        )
        if way := first_way or (second_way if remedy is None else None):
            given_up.append(way)
            setup = replace(setup, modes=setup.modes - {way})
            continue
        if remedy is None:
            return {}, []
        changes = {
            key: value for key, value in changes.items() if key.partition(".")[0] not in remedy
        } | dict(remedy)
        setup = replace(setup, config=replace_config_values(config, remedy))
        if remedy.keys() & {"algorithm", "algorithm.name", "algorithm.options"}:
            setup = replace(setup, traits=f.get_built_in_traits(setup.config.algorithm.name))
        if "runtime" in remedy:
            modes = setup.modes - {RunMode.ONE_PROCESS} | list_runtime_modes(setup.config)
            setup = replace(setup, modes=modes)
    return changes, given_up


def describe_mode_remedy(run_mode: RunMode) -> str:
    """Return the sentence that advises to give up a way of running."""
    return _ADVICE_BY_MODE.get(run_mode, f"Do without {mode(run_mode).name}.")


def format_set_options(changes: KeyChanges) -> list[str]:
    """Return changes as the texts `key=value` of the option `--set`."""
    return [f"{key}={_format_value(value)}" for key, value in changes.items()]


def list_refused_keys(run_mode: RunMode) -> dict[str, str]:
    """Return the reason for each top-level key that a way of running does not support."""
    rows = (row for row in ALL_CONFLICTS if row.second.mode is run_mode)
    return {row.first.name.strip("`"): row.reason for row in rows}


def _describe_remedy(changes: KeyChanges, given_up: list[RunMode]) -> str:
    lines = [*map(describe_mode_remedy, given_up), "All conflicts: `hierfl docs conflicts`."]
    if options := format_set_options(changes):
        command = format_shell_command(*(word for option in options for word in ("--set", option)))
        lines.insert(0, f"Make these changes in the topology, or add: {command}")
    return "\n".join(lines)


def _format_value(value: object) -> str:
    if isinstance(value, BaseModel):
        return json.dumps({key: getattr(value, key) for key in sorted(value.model_fields_set)})
    is_plain_word = isinstance(value, str) and value.replace("-", "").isalnum()
    return str(value) if is_plain_word else json.dumps(value)


def _describe_conflict(conflict: Conflict, config: Any) -> tuple[str, str]:
    """Return the key that the error about a conflict names, and what is wrong with that key."""
    first, second = (
        f"{config.algorithm.name}, {side.trait.value}" if side.trait else side.name
        for side in (conflict.first, conflict.second)
    )
    key, value = next(iter(conflict.first.switch_off(config).items()), (first, None))
    if conflict.key:
        key = conflict.key
        problem = f"{first} does not work with {second}"
    elif conflict.first.trait:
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
