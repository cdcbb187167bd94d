"""Checks a topology with boards: devices without PyTorch, which vote through a gateway."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from hierfl.config.nodes import Gateway
from hierfl.config.tree import Tree
from hierfl.config.types import ConfigSection, get_spec_name
from hierfl.config.validators import check_names_known, check_no_duplicates, make_validation_error
from hierfl.errors import ConfigError

ANY_VALUE = None

KEYS_WITH_BOARDS: Mapping[str, tuple[str, ...] | None] = {
    **dict.fromkeys(
        (
            "name",
            "seed",
            "restart",
            "folder",
            "start_from",
            "start_matching",
            "data.root",
            "data.dataset.csv.target",
            "data.dataset.csv.features",
            "data.dataset.csv.missing",
            "data.dataset.csv.optional",
            "data.window",
            "data.stride",
            "data.horizon",
            "data.partition",
            "data.validation",
            "data.max_examples",
            "evaluate",
            "adapt",
            "device",
            "algorithm.lr",
            "algorithm.adapt_lr",
            "algorithm.schedule",
            "algorithm.momentum",
            "algorithm.batch_size",
            "algorithm.edge_steps",
            "algorithm.round_time",
            "algorithm.rounds",
            "algorithm.participation",
            "algorithm.zeros",
            "algorithm.weight_decay",
            "algorithm.warmup",
            "algorithm.options",
            "weights",
            "loss.balance",
            "quorum",
            "failover",
            "allowed_edges",
            "hosts",
            "security",
            "cloud",
            "edges",
            "notify",
            "repeat.every",
            "repeat.at",
            "repeat.accept_worse",
            "report_loss",
            "allow_differences",
            "metrics",
            "model",
        ),
        ANY_VALUE,
    ),
    "runtime": ("process",),
    "task": ("classification", "regression", "reconstruction"),
    "data.split": ("stable",),  # stored runs have these three, which do not concern a board
    "algorithm.region_rule": ("separate",),
    "data.dataset.csv.rules": ("0.3.0",),
    "data.standardize": ("federation", "none"),
    "algorithm.name": ("hier-signsgd", "ef-lion"),
    "algorithm.tie": ("random", "keep"),
    "downlink.codec": ("sign",),
    "uplink.codec": ("tally",),
}
"""The keys and values that work with boards. All others must have their defaults, so that a new key
is refused until somebody has tried it."""

BOARD_MODELS = ("linear", "mlp", "autoencoder")
BOARD_WINDOW_MODEL = "statistics"


def list_gateways(tree: Tree) -> dict[str, Gateway]:
    """Return the gateways by the dotted keys of their sections."""
    return {f"{key}.gateway": edge.gateway for key, _, _, edge in tree.inner if edge.gateway}


def list_gateway_addresses(tree: Tree) -> dict[str, str]:
    """Return the addresses of the gateways, by dotted key."""
    return {f"{key}.address": gateway.address for key, gateway in list_gateways(tree).items()}


def list_boards(tree: Tree, edge: str | None = None) -> list[str]:
    """Return the names of an edge's boards; without an edge, those of all boards."""
    gateways = (node.gateway for *_, node in tree.inner if edge in (None, node.name))
    return [name for gateway in gateways if gateway for name in gateway.devices]


def refuse_boards(tree: Tree, command: str) -> None:
    """Raise ConfigError if a tree has boards, which `command` does not support."""
    for key in list_gateways(tree):
        raise ConfigError(
            key,
            f"{command} does not support boards",
            f"With --set {key}=null, a new run has ordinary devices in their place.",
        )


def check_boards(config: Any) -> None:
    """Raise a validation error if a `Config` with boards has a key that they do not support."""
    gateways = list_gateways(config.tree)
    if not gateways:
        return
    for key, _, _, edge in config.tree.inner:
        if edge.gateway is None:
            continue
        boards = [(f"{key}.gateway.devices.{i}", one) for i, one in enumerate(edge.gateway.devices)]
        check_names_known(f"device of {edge.name}", boards, [*edge.devices])
        check_no_duplicates("board", boards)
        ports = {f"{key}.gateway.serial.{name}": name for name in edge.gateway.serial}
        check_names_known("board", ports.items(), [*edge.gateway.devices])
        check_no_duplicates("port", zip(ports, edge.gateway.serial.values(), strict=True))
        if edge.least is not None:
            raise make_validation_error(
                f"{key}.least: should not be set with a gateway; min_devices lets boards be absent"
            )
    reason = f"with boards ({next(iter(gateways))})"
    for key, problem in _find_problems(config):
        raise make_validation_error(f"{key}: {problem} {reason}")


def _find_problems(config: Any) -> Iterator[tuple[str, str]]:
    """Yield each key that boards do not support, and what it should be."""
    if config.app is not None:
        yield "app", "should not be set"
    if config.data.window is not None:
        yield from _find_window_problems(config)
    elif get_spec_name(config.model) not in BOARD_MODELS:
        yield "model", f"should be {' or '.join(BOARD_MODELS)}"
    if config.data.dataset.csv is None:
        yield "data.dataset", "should be {csv: {...}}"
    elif config.task in ("classification", "regression") and not config.data.dataset.csv.target:
        yield "data.dataset.csv.target", "should be set"
    if not config.data.is_own:
        yield "data.partition", "should be {kind: own}"
    boards = set(list_boards(config.tree))
    if any(boards.intersection(devices) for devices in config.hosts.values()):
        yield "hosts", "should name only other devices"
    yield from _find_unsupported_keys(config, "")


def _find_window_problems(config: Any) -> Iterator[tuple[str, str]]:
    """Yield what keeps a board from storing each window as its statistics and its own target."""
    data = config.data
    if config.task == "reconstruction" or data.window < 2:
        yield "data.window", "should be 2 or more, and not be set for a reconstruction"
        return
    if get_spec_name(config.model) != BOARD_WINDOW_MODEL:
        yield "model", f"should be {BOARD_WINDOW_MODEL} for data.window"
    if config.task == "classification" and data.stride is None:
        yield "data.stride", "should be set for data.window"
    if data.horizon or (data.horizon is None and config.task == "regression"):
        yield "data.horizon", "should be 0 for data.window"


def _find_unsupported_keys(section: ConfigSection, prefix: str) -> Iterator[tuple[str, str]]:
    for name, field in type(section).model_fields.items():
        key = prefix + name
        value = getattr(section, name)
        if value == field.get_default(call_default_factory=True):
            continue
        if key in KEYS_WITH_BOARDS:
            values = KEYS_WITH_BOARDS[key]
            if values is not ANY_VALUE and value not in values:
                yield key, f"should be {' or '.join(values)}"
        elif isinstance(value, ConfigSection) and (
            field.default is not None or _has_supported_keys(key)
        ):
            yield from _find_unsupported_keys(value, f"{key}.")
        else:
            yield key, "should not be set"


def _has_supported_keys(section: str) -> bool:
    """Return whether boards support a key of a section."""
    return any(key.startswith(f"{section}.") for key in KEYS_WITH_BOARDS)
