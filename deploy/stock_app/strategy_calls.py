"""Sees the calls of Flower's strategies, as long as a ServerApp runs.

A ServerApp makes its strategy itself, and no interface of Flower's passes it to the grid. But every
loop, that of `Strategy.start` or one of the app's own, calls the strategy's methods.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import wraps
from inspect import signature
from typing import Any

from flwr.app import Message
from flwr.serverapp.strategy import Strategy

from hierfl.deploy.stock_app.app import older_interface
from hierfl.deploy.stock_app.node_metrics import NodeMetrics
from hierfl.deploy.stock_app.rounds import Rounds
from hierfl.deploy.stock_app.strategies import layers, reduce_minima, refuse_too_few, weight_of
from hierfl.flower.wire import is_train
from hierfl.link.flower_compat import OlderStrategy

Method = Callable[..., Any]


class StrategyCalls:
    """Fits a ServerApp's strategies to the nodes that there are, and notes their own metrics.

    Args:
        devices: for the id of each node of the ServerApp, how many devices it stands for.
        rounds: receives the metrics.
        say: receives warnings.
        edges: adapts strategies to edges; None: there are none.
    """

    def __init__(
        self,
        devices: Mapping[int, int],
        rounds: Rounds,
        say: Callable[[str], None],
        edges: NodeMetrics | None = None,
    ) -> None:
        self._devices = devices
        self._rounds = rounds
        self._say = say
        self._edges = edges

    @contextmanager
    def seen(self) -> Iterator[None]:
        """Wrap the methods of all strategies, of both of Flower's interfaces."""
        aggregates = ("aggregate_train", "aggregate_fit", "aggregate_evaluate")
        both = dict.fromkeys(aggregates, self._aggregate)
        new = dict.fromkeys(("configure_train", "configure_evaluate"), self._configure)
        older = dict.fromkeys(("configure_fit", "configure_evaluate"), self._configure_older)
        with (
            wrapped(Strategy, {**both, **new, "start": self._start}),
            wrapped(OlderStrategy, {**both, **older, "evaluate": self._evaluate_older}),
        ):
            yield

    def _configure(self, method: Method, strategy: Strategy, *given: Any, **named: Any) -> Any:
        self._fit(strategy)
        self._rounds.weight = weight_of(strategy)
        if self._edges is not None:
            self._edges.prepare(strategy)
        asked: list[Message] = list(method(strategy, *given, **named))
        if asked and is_train(asked[0]):
            devices = sum(self._devices.get(one.metadata.dst_node_id, 0) for one in asked)
            refuse_too_few(layers(strategy), devices)
        if self._edges is not None:
            self._edges.mark(strategy, asked)
        return asked

    def _configure_older(self, method: Method, strategy: Any, *given: Any, **named: Any) -> Any:
        if self._edges is not None:  # in a workflow, such as that of SecAgg+
            raise older_interface("serverapp", type(strategy).__name__)
        self._fit(strategy)
        asked = method(strategy, *given, **named)
        if asked and method.__name__ == "configure_fit":
            refuse_too_few(layers(strategy), len(asked))
        return asked

    def _fit(self, strategy: Strategy | OlderStrategy) -> None:
        """Let a strategy wait for no more nodes than there are."""
        if minima := reduce_minima(strategy, nodes := len(self._devices)):
            kind = "nodes" if self._edges is None else "edges"
            self._say(f"warning: {', '.join(minima)} are reduced to {nodes}, the number of {kind}")

    def _start(self, method: Method, *given: Any, **named: Any) -> Any:
        """See the results of `evaluate_fn` after each round; not those of the initial model."""
        call = signature(method).bind(*given, **named)
        evaluate = call.arguments.get("evaluate_fn")
        if evaluate is None:
            return method(*given, **named)

        def evaluate_fn(server_round: int, *more: Any, **options: Any) -> Any:
            found = evaluate(server_round, *more, **options)
            if found and server_round:
                self._rounds.evaluated(found)
            return found

        call.arguments["evaluate_fn"] = evaluate_fn
        return method(*call.args, **call.kwargs)

    def _evaluate_older(
        self, method: Method, strategy: Any, server_round: int, *given: Any, **named: Any
    ) -> Any:
        found = method(strategy, server_round, *given, **named)
        if found is not None and server_round:
            self._rounds.evaluated({"loss": found[0], **found[1]})
        return found

    def _aggregate(self, method: Method, *given: Any, **named: Any) -> Any:
        found = method(*given, **named)
        metrics = found[-1] if isinstance(found, tuple) else found
        if isinstance(metrics, Mapping):
            self._rounds.aggregated(metrics)
        return found


@contextmanager
def wrapped(base: type, wrappers: Mapping[str, Method]) -> Iterator[None]:
    """Wrap methods of a class and of all classes that derive from it.

    A method that calls the one that it overrides is wrapped at both places.

    Args:
        base: the class.
        wrappers: for the name of a method, what is called instead, with the method and its
            arguments.
    """

    def around(method: Method, wrapper: Method) -> Method:
        return wraps(method)(lambda *given, **named: wrapper(method, *given, **named))

    def wrap(kind: type) -> None:
        for name, wrapper in wrappers.items():
            if callable(method := vars(kind).get(name)):
                undo.callback(setattr, kind, name, method)
                setattr(kind, name, around(method, wrapper))

    def below(kind: type) -> Iterator[type]:
        yield kind
        derived: list[type] = kind.__subclasses__()
        for each in derived:
            yield from below(each)

    def derive(kind: Any, **options: Any) -> None:
        """Wrap the methods of a class that the app makes while it runs."""
        super(base, kind).__init_subclass__(**options)  # type: ignore[arg-type]
        wrap(kind)

    with ExitStack() as undo:
        for kind in dict.fromkeys(below(base)):
            wrap(kind)
        base.__init_subclass__ = classmethod(derive)  # type: ignore[assignment, arg-type]
        undo.callback(delattr, base, "__init_subclass__")
        yield
