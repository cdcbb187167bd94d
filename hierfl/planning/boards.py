"""The layers of a model on a board, their memory and time there, and whether they fit."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise

from hierfl.config import CLOUD, Config
from hierfl.config.boards import list_boards, list_gateways
from hierfl.config.types import get_spec_name, get_spec_options
from hierfl.datastats.facts import Facts
from hierfl.errors import ConfigError
from hierfl.limits import MAX_BOARD_CLASSES, MAX_BOARD_PARAMETERS, MAX_BOARD_WIDTH
from hierfl.membership.policy import compute_quorum_size
from hierfl.numerics.layout import Layout
from hierfl.units import format_bytes, format_count, join_names

DEFAULT_HIDDEN_SIZES = {"linear": (), "mlp": (128,), "autoencoder": (32, 8), "statistics": (16,)}
"""The default of each model's option `hidden`, as in `hierfl.learning.models.zoo`."""

WINDOW_STATISTICS = 5
"""The inputs that the model `statistics` makes of each column of a window."""

MIN_HEAP_BYTES = 80_000
"""What a 64-bit build needs to compile the client, whatever the model, and a margin of 4 kB."""

CLIENT_HEAP_BYTES = 68_000
"""The client's compiled code and fragmentation on a 64-bit build, without TLS."""

HEAP_BYTES_PER_PARAMETER = 13
"""The weight and the algorithm's state as float32, and signs in a few buffers.

There is room for a third array, since one object in the middle of the heap can waste that much.
"""

HEAP_BYTES_PER_UNIT = 160
"""For each input, hidden unit and output: its name and scaling, and lists of boxed floats."""

HEAP_BYTES_PER_CLASS_PAIR = 16
"""The confusion matrix, and its copies on the way into a frame."""

PICO_SECONDS_PER_PARAMETER = 52e-6
"""For one sample's gradient with MicroPython on an emulated Pico W.

On that emulator, a step of the 64-16-10 network on 16 samples has taken 1.1 s.
"""

SAMPLE_OVERHEAD_PARAMETERS = 30
"""Reading and scaling a sample takes as long as so many parameters."""


def count_values_per_feature(config: Config) -> int:
    """Return the number of inputs that a board makes of each feature of its rows."""
    return WINDOW_STATISTICS if config.data.window else 1


def list_layer_sizes(config: Config, facts: Facts) -> list[int]:
    """Return the number of the model's inputs, and then the number of each layer's outputs."""
    name = get_spec_name(config.model)
    hidden = [*get_spec_options(config.model).get("hidden", DEFAULT_HIDDEN_SIZES[name])]
    inputs = len(facts.columns) * count_values_per_feature(config)
    if name == "autoencoder":
        return [inputs, *hidden, *hidden[-2::-1], inputs]
    outputs = {
        "classification": facts.classes,
        "regression": math.prod(facts.target_shape or ()),
        "reconstruction": inputs,
    }
    return [inputs, *hidden, outputs[config.task]]


def make_layout(sizes: Sequence[int]) -> Layout:
    """Return the tensors of a built-in model with these layer sizes, with PyTorch's names."""
    tensors: dict[str, tuple[int, ...]] = {}
    for layer, (inputs, outputs) in enumerate(pairwise(sizes)):
        tensors[f"{2 * layer + 1}.weight"] = (outputs, inputs)
        tensors[f"{2 * layer + 1}.bias"] = (outputs,)
    return Layout(tuple(tensors), tuple(tensors.values()))


def estimate_heap_bytes(sizes: Sequence[int], classes: int) -> int:
    """Return the heap that MicroPython needs to train a model.

    `benchmarks.resources.boards` checks this.
    """
    training = (
        CLIENT_HEAP_BYTES
        + HEAP_BYTES_PER_PARAMETER * make_layout(sizes).d
        + HEAP_BYTES_PER_UNIT * sum(sizes)
        + HEAP_BYTES_PER_CLASS_PAIR * classes**2
    )
    return max(MIN_HEAP_BYTES, training)


def estimate_step_s(sizes: Sequence[int], batch_size: int) -> float:
    """Return the seconds of a step on a Pico W; decision and signs count as one more sample."""
    parameters = make_layout(sizes).d + SAMPLE_OVERHEAD_PARAMETERS
    return PICO_SECONDS_PER_PARAMETER * parameters * (batch_size + 1)


def check_model_fits(config: Config, facts: Facts) -> None:
    """Raise ConfigError if the model exceeds a limit of boards, or a gateway's `heap_kb`."""
    sizes = list_layer_sizes(config, facts)
    parameters = make_layout(sizes).d
    remedy = "Choose a smaller model, such as {mlp: {hidden: [16]}}, or fewer features."
    if facts.classes > MAX_BOARD_CLASSES:
        raise ConfigError(
            "data.dataset.csv.target",
            f"it has {facts.classes} classes, and boards learn at most {MAX_BOARD_CLASSES}",
        )
    if parameters > MAX_BOARD_PARAMETERS or sum(sizes) > MAX_BOARD_WIDTH:
        raise ConfigError(
            "model",
            f"it has {parameters:,} parameters and {sum(sizes):,} inputs and units; on boards, "
            f"the limits are {MAX_BOARD_PARAMETERS:,} and {MAX_BOARD_WIDTH:,}",
            remedy,
        )
    needed = estimate_heap_bytes(sizes, facts.classes)
    for key, gateway in list_gateways(config.tree).items():
        if gateway.heap_kb is not None and needed > 1000 * gateway.heap_kb:
            raise ConfigError(
                f"{key}.heap_kb",
                f"the model of {parameters:,} parameters needs {math.ceil(needed / 1000)} kB of "
                f"heap, and the boards have {gateway.heap_kb}",
                remedy,
            )


def describe_boards(config: Config, facts: Facts) -> Iterator[str]:
    """Yield lines about the memory and the time of boards; see `check_model_fits` for errors."""
    gateways = list_gateways(config.tree).values()
    if not gateways:
        return
    check_model_fits(config, facts)
    sizes = list_layer_sizes(config, facts)
    heap = format_bytes(estimate_heap_bytes(sizes, facts.classes))
    flash = format_bytes(36 * make_layout(sizes).d)  # four round files, and the model
    for gateway in gateways:
        stated = "" if gateway.heap_kb is None else f" of {gateway.heap_kb} kB"
        yield (
            f"boards {join_names(gateway.devices)}: {heap}{stated} of heap without TLS, "
            f"{flash} of flash beside their rows"
        )
    batch_size = max(map(config.algorithm.batch_size_of, list_boards(config.tree)))
    step_s = estimate_step_s(sizes, batch_size)
    minutes = math.ceil(config.algorithm.rounds * _estimate_round_s(config, step_s) / 60)
    yield (
        f"with MicroPython on a Pico W, a step takes about {step_s:.2f} s, and the run "
        + format_count(minutes, "minute")
    )
    yield from (f"warning: {line}" for line in _collect_deadline_warnings(config, step_s))


def _collect_deadline_warnings(config: Config, step_s: float) -> Iterator[str]:
    """Yield a line for each deadline that boards as slow as a Pico W would always miss."""
    tree = config.tree
    boards = list_boards(tree)
    slow = {*boards, *(name for board in boards for name in _list_ancestors(config, board))}
    # With these keys, an edge with boards is as quick as the others, or is waited for.
    keeps_up = config.algorithm.round_time or config.quorum.wait_for_slow_edges
    waits_for_boards = config.quorum.wait_for_slow_devices and step_s < config.quorum.step_timeout
    for parent, children in tree.children.items():
        late = [name for name in children if name in slow]
        needed = compute_quorum_size(config.quorum_of(parent), len(children))
        is_edge = parent in tree.clusters
        is_awaited = waits_for_boards if is_edge else keeps_up
        if late and len(children) - len(late) >= needed and not is_awaited:
            remedy = (
                "Give the boards an edge of their own" if is_edge else "Set algorithm.round_time"
            )
            yield (
                f"{parent} has its quorum without {join_names(late)}, and boards are too slow to "
                f"be waited for, so their rows would not be learnt. {remedy}, or raise "
                f"quorum.{'devices' if is_edge else 'edges'}."
            )
    if (round_s := _estimate_round_s(config, step_s)) > config.quorum.round_timeout:
        yield (
            f"on a Pico W, a round takes about {round_s:.0f} s, longer than quorum.round_timeout. "
            "Choose a smaller model or algorithm.batch_size, or raise it."
        )


def _estimate_round_s(config: Config, step_s: float) -> float:
    """Return the seconds of the cloud's round, in which each region has its own rounds."""
    tree = config.tree
    regions = (_list_ancestors(config, board)[1:] for board in list_boards(tree))
    rounds = max(math.prod(tree.find(name).node.rounds for name in above) for above in regions)
    settings = config.algorithm
    return rounds * max(step_s, settings.round_seconds or step_s * settings.edge_steps)


def _list_ancestors(config: Config, node: str) -> list[str]:
    """Return the edge and the regions above a node, the nearest first."""
    parent = config.tree.parent_of(node)
    return [] if parent == CLOUD else [parent, *_list_ancestors(config, parent)]
