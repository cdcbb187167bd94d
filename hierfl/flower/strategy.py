"""OneBit: a Flower strategy that wraps another one and compresses its models."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import wraps
from inspect import ismethod, signature
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideAdaptiveClipping,
    DifferentialPrivacyClientSideFixedClipping,
    Result,
    Strategy,
)

from hierfl.errors import ConfigError
from hierfl.flower.compression.flat.compressor import (
    ModelCompressor,
    make_insufficient_noise_error,
    make_uncompressed_error,
)
from hierfl.flower.compression.flat.records import CodecSpec
from hierfl.flower.compression.grid import CompressedGrid
from hierfl.flower.older_strategy import OlderOneBit
from hierfl.link.flower_compat import OlderStrategy

CLIENT_SIDE_CLIPPING_STRATEGIES = (
    DifferentialPrivacyClientSideAdaptiveClipping,
    DifferentialPrivacyClientSideFixedClipping,
)
"""Strategies whose noise assumes a bounded update norm, which error feedback can exceed."""


class OneBit(Strategy):
    """Runs any Flower strategy with compressed models in both directions.

    The ClientApp needs the mod: `ClientApp(mods=[hierfl.flower.onebit()])`. The wrapped strategy
    gets whole models as replies: its own model plus each node's decoded update. The first message
    to a node has the whole model, later ones have the encoded change. Other attributes and methods
    are those of the wrapped strategy.

    Args:
        strategy: any strategy of `flwr.serverapp.strategy` or `flwr.server.strategy`.
        codec: the codec of the nodes' updates: "sign" (one bit per coordinate and a scale per
            tensor), any other codec of hierfl, your own `module:Class`, or {name: {option: value}}.
        downlink: the codec of the model's changes, in the same form.

    Raises:
        ConfigError: `strategy` is not a Flower strategy, or relies on updates that nodes have
            clipped; or (in the first round) a codec is invalid.
    """

    def __new__(cls, strategy: Any = None, *arguments: Any, **options: Any) -> Any:
        """Return an instance, or its counterpart for a strategy of the older interface."""
        if isinstance(strategy, OlderStrategy):
            return OlderOneBit(strategy, *arguments, **options)
        return super().__new__(cls)

    def __init__(
        self, strategy: Strategy, *, codec: CodecSpec = "sign", downlink: CodecSpec = "sign"
    ) -> None:
        if not isinstance(strategy, Strategy):
            raise ConfigError(
                "OneBit",
                f"{type(strategy).__module__}.{type(strategy).__name__} is not a "
                "flwr.serverapp.strategy.Strategy",
                "Pass an instance, such as FedAvg().",
            )
        if isinstance(strategy, CLIENT_SIDE_CLIPPING_STRATEGIES):
            raise make_insufficient_noise_error(type(strategy).__name__)
        self._codecs = codec, downlink
        self.forget_model()
        self.strategy = strategy  # last: later attributes are set on the wrapped strategy

    def __getattr__(self, name: str) -> Any:
        if name == "strategy":  # a copy that has no attributes yet
            raise AttributeError(name)
        attribute = getattr(self.strategy, name)
        return self._wrap_grid_arguments(attribute) if ismethod(attribute) else attribute

    def _wrap_grid_arguments(self, method: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a method so that its Grid arguments compress; it may be a custom training loop."""

        def compress(argument: object) -> object:
            if isinstance(argument, Grid) and not isinstance(argument, CompressedGrid):
                return CompressedGrid(argument, self._compression)
            return argument

        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            named = {name: compress(value) for name, value in kwargs.items()}
            return method(*map(compress, args), **named)

        return call

    def __setattr__(self, name: str, value: object) -> None:
        own = vars(self)
        if "strategy" not in own or name in own or hasattr(type(self), name):
            super().__setattr__(name, value)
        else:
            setattr(self.strategy, name, value)

    def forget_model(self) -> None:
        """Reset the compression: nodes get the whole model again, and drop their residuals."""
        self._compression = ModelCompressor(*self._codecs)

    def start(
        self, grid: Grid, initial_arrays: ArrayRecord | None = None, *arguments: Any, **options: Any
    ) -> Result:
        """Run the wrapped strategy's `start` over a compressing grid, beginning with a whole model.

        Raises:
            ConfigError: the strategy has trained without sending a model over `grid`.
        """
        self.forget_model()
        compressed = CompressedGrid(grid, self._compression)
        start: Callable[..., Result] = self.strategy.start
        named: dict[str, Any] = {"grid": compressed, "initial_arrays": initial_arrays}
        if arguments:
            result = start(compressed, initial_arrays, *arguments, **options)
        elif isinstance(initial_arrays, ArrayRecord) and {*named} <= {*signature(start).parameters}:
            result = start(**named, **options)  # it may have them in another order
        else:
            arrays = () if initial_arrays is None else (initial_arrays,)
            result = start(compressed, *arrays, **options)
        has_trained = isinstance(result, Result) and bool(result.train_metrics_clientapp)
        if has_trained and not self._compression.has_compressed:
            name = type(self.strategy).__name__
            raise make_uncompressed_error(f"{name}.start has not used the grid that it was given")
        return result

    def configure_train(
        self,
        server_round: int,
        arrays: ArrayRecord,
        config: ConfigRecord,
        grid: Grid,
        *arguments: Any,
        **options: Any,
    ) -> Iterable[Message]:
        messages = self.strategy.configure_train(
            server_round, arrays, config, grid, *arguments, **options
        )
        return self._compression.compress(messages)

    def configure_evaluate(
        self,
        server_round: int,
        arrays: ArrayRecord,
        config: ConfigRecord,
        grid: Grid,
        *arguments: Any,
        **options: Any,
    ) -> Iterable[Message]:
        messages = self.strategy.configure_evaluate(
            server_round, arrays, config, grid, *arguments, **options
        )
        return self._compression.compress(messages)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message], *arguments: Any, **options: Any
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Aggregate the decompressed replies.

        Raises:
            ConfigError: a node's ClientApp does not have the mod, or a node was sent a model that
                `configure_train` has not returned.
        """
        decoded_replies = self._compression.decompress(replies)
        return self.strategy.aggregate_train(server_round, decoded_replies, *arguments, **options)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message], *arguments: Any, **options: Any
    ) -> MetricRecord | None:
        decoded_replies = self._compression.decompress(replies)
        return self.strategy.aggregate_evaluate(
            server_round, decoded_replies, *arguments, **options
        )

    def summary(self, *arguments: Any, **options: Any) -> None:
        """Log the settings of the wrapped strategy."""
        self.strategy.summary(*arguments, **options)
