"""The ClientApp of an edge, which handles the cloud's messages by running a strategy on devices."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from hierfl.deploy.stock_app import node_metrics
from hierfl.deploy.stock_app.strategies import layers, weight_of
from hierfl.errors import RunFailed
from hierfl.flower.compression import CompressedGrid, Compression
from hierfl.flower.mod import onebit
from hierfl.flower.strategy import OneBit
from hierfl.flower.wire import CLIPPING_NORM, Down, is_train, reason

log = logging.getLogger(__name__)

OLDER = ("fitins.", "evaluateins.", "getparametersins.", "getpropertiesins.")
"""The prefix of record names in Flower's older interface (`server_fn`, `NumPyClient`)."""


class Order:
    """A message of the cloud with a model.

    Attributes:
        message: the message.
        arrays_key: the name of the record with the model.
        arrays: the model.
        config_key: the name of the record with the configuration, in which strategies of Flower put
            `server-round`.
        number: the cloud's round, from 1.

    Raises:
        RunFailed: if an edge cannot handle it.
    """

    def __init__(self, message: Message) -> None:
        content = message.content
        if older := [key for key in content if key.startswith(OLDER)]:
            raise RunFailed(
                f"the app sends {older[0]!r}: it uses Flower's older interface (server_fn, "
                "client_fn, NumPyClient), for which there is no edge tier",
                "Run it without --edges, or port it to the message API: @app.train(), @app.main().",
            )
        if not content.array_records:
            raise RunFailed(
                f"a message of type {message.metadata.message_type} has no ArrayRecord: an edge "
                "needs a model to run its strategy from",
                "Run the app without --edges.",
            )
        configs = content.config_records
        numbered = [key for key, config in configs.items() if "server-round" in config]
        self.message = message
        self.arrays_key, self.arrays = next(iter(content.array_records.items()))
        self.config_key = next(iter(numbered or configs), "config")
        number = self.config().get("server-round")
        self.number = number if isinstance(number, int) else 1

    def config(self) -> ConfigRecord:
        """A copy of the configuration, which a strategy may modify."""
        return ConfigRecord({**self.message.content.config_records.get(self.config_key, {})})


@dataclass(eq=False)
class EdgeApp(ClientApp):
    """Handles the cloud's messages on behalf of an edge's devices.

    For a message of the category `train`, it runs `rounds` rounds of the strategy, starting from
    the arrays in the message. The reply has the final arrays, the metrics of the last round, and
    the number of examples. Any other message is forwarded to the devices that the strategy selects,
    and the reply has their aggregated metrics. Devices receive the message's type, its
    configuration with the edge's `server-round`, and all records that the strategy does not set.

    Args:
        name: the edge's name, for error messages.
        grid: the grid of the devices.
        strategy: the strategy.
        rounds: rounds of the strategy per round of the cloud.
        timeout: seconds after which a round is closed if there is a quorum.
        screen: whether replies that FedAvg cannot aggregate are dropped.
        tell: receives a line for each device whose reply is missing or dropped.
        on_round: called after each round of the strategy with the cloud's round, the round within
            it, both from 1, and the number of replies.
        on_exchange: called when the devices have replied to messages of any type.

    Attributes:
        faults: device -> why its last reply is missing or was dropped.
    """

    name: str
    grid: Grid
    strategy: Strategy
    rounds: int
    timeout: float
    screen: bool
    tell: Callable[[str], None]
    on_round: Callable[[int, int, int], None] = lambda number, step, replies: None
    on_exchange: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        super().__init__()
        self._grid = self.grid  # or the same with compressed models
        self._session: str | None = None
        self._names: Mapping[int, str] = getattr(self.grid, "names", {})
        self.faults: dict[str, str] = {}

    def __call__(self, message: Message, context: Context) -> Message:
        """Handle a message of the cloud.

        If the app compresses its models (`hierfl.flower.OneBit`), the edge uses the same codecs
        towards the cloud and towards the devices. Each `OneBit.start` begins with a whole model.

        Raises:
            RunFailed: if an edge cannot handle the message, or no device replied as required.
        """
        down = Down.of(message.content)
        if down is None:
            self._grid, self._session = self.grid, None
            return self._answer(message, context)
        if down.session != self._session:
            self._session = down.session
            if isinstance(self.strategy, OneBit):
                self.strategy.forget_model()
            else:
                self._grid = CompressedGrid(self.grid, Compression(*down.specs()))
        return onebit()(message, context, self._answer)

    def _answer(self, message: Message, context: Context) -> Message:
        order = Order(message)
        for layer in layers(self.strategy):
            for name, key in (
                ("arrayrecord_key", order.arrays_key),
                ("configrecord_key", order.config_key),
                ("weighted_by_key", node_metrics.asked_weight(message.content)),
            ):
                if key is not None and hasattr(layer, name):
                    setattr(layer, name, key)
        content = self._train(order) if is_train(message) else self._evaluate(order)
        return Message(content, reply_to=message)

    def _train(self, order: Order) -> RecordDict:
        arrays = order.arrays
        if self.screen and {array.dtype for array in arrays.values()} == {"uint8"}:
            raise RunFailed(
                "the app's model is made of bytes, as that of FedXgbBagging and FedXgbCyclic, and "
                "an edge cannot average it",
                "Run the app without --edges, or name a strategy for the edges that can merge it.",
            )
        is_private = CLIPPING_NORM in order.config()
        if is_private and (self.rounds > 1 or not self.screen):
            raise RunFailed(
                "the cloud's noise is for the mean of updates that nodes have clipped: it is too "
                "small for the update of an edge with several rounds or another strategy",
                "Use one round and FedAvg at the edges.",
            )
        first = (order.number - 1) * self.rounds + 1
        for number in range(first, first + self.rounds):
            asked = [*self.strategy.configure_train(number, arrays, order.config(), self._grid)]
            replies = self._ask(order, asked, arrays)
            good = _good(replies)
            if is_private and len(good) < max(len(asked), len(self._names)):
                raise self._failure("the cloud's noise is made for updates of all devices")
            merged, metrics = self.strategy.aggregate_train(number, replies)
            if merged is None:
                raise self._failure("no device gave a model")
            arrays = merged
            self.on_round(order.number, number - first + 1, len(good))
        key = next((key for one in good for key in one.content.array_records), order.arrays_key)
        return RecordDict({key: arrays, **self._reply(order, good, metrics)})

    def _evaluate(self, order: Order) -> RecordDict:
        asked = self.strategy.configure_evaluate(
            order.number, order.arrays, order.config(), self._grid
        )
        replies = self._ask(order, [*asked], None)
        metrics = self.strategy.aggregate_evaluate(order.number, replies)
        if metrics is None:
            raise self._failure("no device gave metrics")
        return self._reply(order, _good(replies), metrics)

    def _ask(
        self, order: Order, messages: Sequence[Message], arrays: ArrayRecord | None
    ) -> list[Message]:
        """Send a strategy's messages, with the cloud's other records; return the replies."""
        for message in messages:
            message.metadata.message_type = order.message.metadata.message_type
            for key, record in order.message.content.items():
                message.content.setdefault(key, record)
        replies = list(self._grid.send_and_receive(messages, timeout=self.timeout))
        self.on_exchange()
        faults = {
            reply.metadata.src_node_id: reason(reply) for reply in replies if reply.has_error()
        }
        if self.screen:
            found = flaws(_good(replies), arrays, weight_of(self.strategy))
            faults |= {node: f"{flaw}: its reply is left out" for node, flaw in found.items()}
            replies = [reply for reply in replies if reply.metadata.src_node_id not in found]
        self.faults = {self._names.get(node, f"node {node}"): why for node, why in faults.items()}
        for child, why in self.faults.items():
            self.tell(f"{child}: {why}")
        return replies

    def _reply(self, order: Order, good: list[Message], metrics: MetricRecord | None) -> RecordDict:
        """Return the metrics and the number of examples over which they are averaged."""
        key = weight_of(self.strategy)
        records = [item for reply in good for item in reply.content.metric_records.items()]
        weights = [record[key] for _, record in records if key in record]
        total = sum(weight for weight in weights if isinstance(weight, int | float))
        name = records[0][0] if records else "metrics"
        more = node_metrics.answer(order.message.content, self.strategy, good)
        return RecordDict({name: MetricRecord({**(metrics or {}), key: total}), **more})

    def _failure(self, what: str) -> RunFailed:
        reasons = [f"{child}: {why}" for child, why in self.faults.items()]
        example = f", for example {reasons[0]}" if reasons else ""
        return RunFailed(f"{self.name}: {what}{example}")


def _good(replies: list[Message]) -> list[Message]:
    return [reply for reply in replies if reply.has_content()]


def flaws(replies: Sequence[Message], sent: ArrayRecord | None, weight: str) -> dict[int, str]:
    """Return node id -> problem, for the replies that FedAvg cannot aggregate.

    It would reject all replies of a round if one differs from the others.

    Args:
        replies: the replies of one round, without errors.
        sent: the arrays that were sent to the nodes; None: only metrics were requested.
        weight: the name of the metric by which replies are weighted.
    """
    found, sound = {}, {}
    for reply in replies:
        node = reply.metadata.src_node_id
        if flaw := _flaw(reply.content, sent, weight):
            found[node] = flaw
        else:
            sound[node] = _keys(reply.content)
    if sound:
        usual, _ = Counter(sound.values()).most_common(1)[0]
        for node, keys in sound.items():
            if keys != usual:
                found[node] = f"it returned {_said(keys)}, where most returned {_said(usual)}"
    return found


def _flaw(content: RecordDict, sent: ArrayRecord | None, name: str) -> str | None:
    """Return the problem of a single reply, or None."""
    if sent is not None:
        if len(content.array_records) != 1:
            return f"it returned {len(content.array_records)} ArrayRecords, where 1 is needed"
        (returned,) = content.array_records.values()
        if flaw := _difference(returned, sent):
            return flaw
    if len(content.metric_records) != 1:
        return f"it returned {len(content.metric_records)} MetricRecords, where 1 is needed"
    (metrics,) = content.metric_records.values()
    weight = metrics.get(name)
    if not isinstance(weight, int | float) or not 0 <= weight < float("inf"):
        found = "has no" if weight is None else f"has {weight!r} as"
        return f"its MetricRecord {found} {name!r}, the number of examples"
    return None


def _difference(returned: ArrayRecord, sent: ArrayRecord) -> str | None:
    """Return how the returned arrays differ in names or shapes from the sent ones, or None."""
    for key in sent:
        if key not in returned:
            return f"it returned no array {key!r}, which the model has"
        ours, theirs = tuple(sent[key].shape), tuple(returned[key].shape)
        if ours != theirs:
            return f"it returned {key!r} with the shape {theirs}, where the model has {ours}"
        if not math.isfinite(float(returned[key].numpy().sum(dtype=np.float64))):
            return f"it returned {key!r} with values that are not finite"
    more = [key for key in returned if key not in sent]
    return f"it returned an array {more[0]!r}, which the model does not have" if more else None


Keys = frozenset[tuple[str, str, int]]
"""(record name, metric name, length of the list or 0 for a number) of each metric."""


def _keys(content: RecordDict) -> Keys:
    return frozenset(
        (name, key, len(value) if isinstance(value, list) else 0)
        for name, record in content.metric_records.items()
        for key, value in record.items()
    )


def _said(keys: Keys) -> str:
    listed = sorted(f"{name}/{key}{f'[{length}]' if length else ''}" for name, key, length in keys)
    return f"the metrics {', '.join(listed)}"
