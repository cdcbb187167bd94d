"""Finds the requests of a strategy that have no effect, since devices do not run its ClientApp."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from flwr.app import ArrayRecord, Message, MessageType
from flwr.serverapp.strategy import Strategy

from hierfl.algorithms.base import Algorithm
from hierfl.algorithms.opening import EmptyRoundOpening, get_round_opening
from hierfl.cloud.flower_strategy.errors import VOTE_ADVICE
from hierfl.cloud.flower_strategy.records import is_close
from hierfl.config.nodes import STRATEGY_KEY
from hierfl.errors import ConfigError
from hierfl.flower.strategy_checks import (
    DEFAULT_WEIGHT_KEY,
    find_per_model_strategy,
    has_noise_multiplier,
    unwrap_strategy,
)
from hierfl.units import join_names

LOSS_KEY = "train_loss"

MODEL_TOLERANCE = 1e-5
"""The rounding error by which a strategy's own copy may differ from the cloud's model."""

_REMEDIES_BY_REFUSED_SETTING = {
    "proximal-mu": "Give `algorithm.name` a class with FedProx's term; docs/algorithms.md has one.",
    "clipping_norm": "For differential privacy, set `privacy`: devices then clip and add noise.",
}
"""The settings for clients without which a run would not be what its strategy's name promises."""

_UNCALLED_FUNCTIONS = (
    "start",
    "configure_fit",
    "aggregate_fit",
    "configure_evaluate",
    "aggregate_evaluate",
    "evaluate_metrics_aggr_fn",
)


def list_weight_keys(strategy: Strategy) -> list[str]:
    """Return the metrics under which a reply has its number of samples, Flower's default first."""
    keys = [getattr(layer, "weighted_by_key", None) for layer in unwrap_strategy(strategy)]
    own_keys = (key for key in keys if isinstance(key, str) and key != LOSS_KEY)
    return [*dict.fromkeys([DEFAULT_WEIGHT_KEY, *own_keys])]


def describe_strategy_limits(strategy: Strategy, algorithm: Algorithm) -> Iterator[str]:
    """Yield the warnings about a strategy that its messages for training cannot show."""
    layers = unwrap_strategy(strategy)
    unused = [
        name
        for name in _UNCALLED_FUNCTIONS
        if any(_is_user_function(getattr(layer, name, None)) for layer in layers)
    ]
    if any(0 < getattr(layer, "fraction_evaluate", 1) < 1 for layer in layers):
        unused.append("fraction_evaluate")
    if unused:
        yield (
            f"the cloud does not use its {', '.join(unused)}; `algorithm.rounds` sets the rounds, "
            f"and `evaluate` the evaluation; {VOTE_ADVICE}"
        )
    if own_keys := list_weight_keys(strategy)[1:]:
        yield (
            f"its weighted_by_key ({join_names(own_keys)}) gets an edge's number of samples; for "
            f"clients' own metrics, {VOTE_ADVICE}"
        )
    exchanges_gradients = not isinstance(get_round_opening(algorithm), EmptyRoundOpening)
    corrects_drift = exchanges_gradients or algorithm.sizes().edges
    if has_noise_multiplier(strategy):
        exact = "data statistics and metrics"
        if corrects_drift:
            exact = f"the algorithm's drift corrections, {exact}"
        yield f"its noise hides only the edges' weights, not {exact}; `privacy` protects devices"
    elif corrects_drift and find_per_model_strategy(strategy):
        yield (
            "the algorithm's drift corrections are still means over all edges, which a bad edge "
            "can move; `algorithm.name: hier-signsgd` has none"
        )


def check_requests(
    requests: Sequence[Message],
    model: ArrayRecord,
    node_ids: Collection[int],
    lr: float,
    statistics: Collection[str],
) -> list[str]:
    """Return warnings about the messages of `configure_train`.

    Args:
        requests: the messages.
        model: the model that the strategy was given.
        node_ids: the cloud's children.
        lr: the learning rate with which the devices train.
        statistics: the buffers in which a strategy's own copy of the model may differ.

    Raises:
        ConfigError: if the replies would not be what the strategy takes them for.
    """
    addressed = [request.metadata.dst_node_id for request in requests]
    if len({*addressed} & {*node_ids}) != len(addressed):
        raise ConfigError(
            STRATEGY_KEY,
            f"configure_train made messages for the nodes {addressed!r:.80}",
            "Make at most one for each of grid.get_node_ids().",
        )
    first = next(
        (sent for request in requests for sent in request.content.array_records.values()), model
    )
    expected = ArrayRecord({**model, **{name: first[name] for name in statistics if name in first}})
    ignored = set[str]()
    for request in requests:
        content = request.content
        if not all(_is_same_model(sent, expected) for sent in content.array_records.values()):
            raise ConfigError(
                STRATEGY_KEY,
                "configure_train sends other arrays than the global model, from which all edges "
                "start",
                "Change the model in aggregate_train. For models that differ between devices, set "
                "`personal` or `adapt`.",
            )
        for record in content.values():
            if isinstance(record, ArrayRecord):
                continue
            for setting, remedy in _REMEDIES_BY_REFUSED_SETTING.items():
                if record.get(setting):
                    problem = f"it sends {setting} to clients, but devices run no ClientApp"
                    raise ConfigError(STRATEGY_KEY, problem, remedy)
            ignored |= record.keys() - {"server-round", "lr"}
            if record.get("lr", lr) != lr:
                ignored.add("lr")
        if request.metadata.message_type != MessageType.TRAIN:
            ignored.add(f"the message type {request.metadata.message_type}")
    warnings = []
    if not _is_same_model(expected, model):
        warnings.append("configure_train sends other statistics than the model's, without effect")
    if ignored:
        warnings.append(
            f"its config for clients ({join_names(sorted(ignored))}) has no effect; set "
            "`algorithm.lr`, `algorithm.schedule`, `algorithm.edge_steps` or `algorithm.options`; "
            f"{VOTE_ADVICE}"
        )
    if len(addressed) < len(node_ids):
        warnings.append(
            "it samples edges and gets only their replies, but all edges train and send; "
            "`algorithm.participation` lets fewer devices work"
        )
    return warnings


def _is_user_function(function: object) -> bool:
    return function is not None and not str(getattr(function, "__module__", "")).startswith("flwr.")


def _is_same_model(sent: ArrayRecord, model: ArrayRecord) -> bool:
    return sent.keys() == model.keys() and all(
        is_close(sent[name], array, MODEL_TOLERANCE) for name, array in model.items()
    )
