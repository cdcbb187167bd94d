"""The names of a run's metrics in all exporters; `docs/watching.md` lists them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from hierfl.cloud.metrics import RoundMetrics
from hierfl.cloud.views.state import Node, RunState


@dataclass(frozen=True)
class Figure:
    """A metric with at most one label, in addition to the federation's name.

    Attributes:
        name: the name, without the suffix `_total` that Prometheus adds to counters.
        words: the description.
        value: its value now, or one for each value of the label; None: it is unknown.
        label: the name of the label; "": none.
        counts: whether it is a counter.
    """

    name: str
    words: str
    value: float | Mapping[str, float | None] | None
    label: str = ""
    counts: bool = False

    def samples(self, federation: str) -> Iterator[tuple[dict[str, str], float]]:
        """Yield the known values, each after its labels."""
        values = self.value if isinstance(self.value, Mapping) else {"": self.value}
        for key, value in values.items():
            if value is not None:
                own = {self.label: key} if self.label else {}
                yield {"federation": federation, **own}, float(value)


def figures(state: RunState) -> list[Figure]:
    """Return the metrics for Prometheus and OpenTelemetry: always the same, with values of now."""
    last = vars(state.metrics) if state.metrics else {}
    of_model = state.last_evaluated.figures if state.last_evaluated else {}
    costs, energy = state.costs.nodes(state.seconds), state.costs.energy(state.seconds)

    def of_edges(name: str, words: str, value: Callable[[Node], float | None]) -> Figure:
        return Figure(name, words, {edge.name: value(edge) for edge in state.edges}, "edge")

    def of_nodes(name: str, words: str, key: str, kind: type[float] = float) -> Figure:
        values = {node: kind(cost[key]) for node, cost in costs.items() if key in cost}
        return Figure(name, words, values, "node")

    return [
        Figure("hierfl_done", "Whether the run is done.", state.phase == "done"),
        Figure("hierfl_round", "The last round that is done.", last.get("round")),
        Figure("hierfl_steps", "Steps of one cluster.", last.get("steps"), counts=True),
        Figure("hierfl_metric", "A figure of the model.", of_model, "metric"),
        Figure("hierfl_train_loss", "Loss in training.", last.get("train_loss")),
        Figure("hierfl_learning_rate", "The round's learning rate.", last.get("lr")),
        Figure("hierfl_payload_bytes", "Payload on a link.", last.get("bytes"), "link", True),
        of_edges("hierfl_edge_attached", "Whether an edge is there.", lambda edge: edge.reachable),
        of_edges("hierfl_edge_devices", "Devices that are there.", lambda edge: edge.here),
        of_edges(
            "hierfl_edge_voters",
            "Devices in the last step.",
            lambda edge: edge.last.voters if edge.last else None,
        ),
        of_edges(
            "hierfl_edge_steps_per_second",
            "An edge's pace.",
            lambda edge: edge.last.steps_per_s if edge.last else None,
        ),
        of_nodes("hierfl_node_cpu_ratio", "A node's share of its cores.", "cpu"),
        of_nodes("hierfl_node_memory_bytes", "A node's memory.", "memory"),
        of_nodes("hierfl_node_celsius", "Its processor's temperature.", "celsius"),
        of_nodes("hierfl_node_throttled", "Whether it is.", "throttled", bool),
        of_nodes("hierfl_node_watts", "A node's power.", "watts"),
        of_nodes("hierfl_node_answer_seconds", "Time for a ballot.", "answer_s"),
        Figure("hierfl_energy_joules", "Energy of the nodes.", energy.get("joules"), counts=True),
        Figure(
            "hierfl_energy_estimated", "Whether a part of it is estimated.", energy.get("estimate")
        ),
    ]


def scalars(metrics: RoundMetrics) -> dict[str, float]:
    """Return a round's metrics as name -> number, for TensorBoard, MLflow and W&B.

    The first part of a name is a group. Characters that one of the three does not allow become `_`,
    or their codes where two names would become one, such as `error <5` and `error >5`.
    """
    every = {
        **{f"model/{name}": value for name, value in metrics.figures.items()},
        "training/loss": metrics.train_loss,
        "training/lr": metrics.lr,
        "training/seconds": metrics.wall_s,
        **{f"bytes/{link}": float(sent) for link, sent in metrics.bytes.items()},
        **{f"quorum/{edge}": float(voters) for edge, voters in metrics.quorum.items()},
    }
    short = {name: _allowed(name, lambda match: "_") for name in every}
    count = Counter(short.values())
    return {
        short[name] if count[short[name]] == 1 else _allowed(name, _code): value
        for name, value in every.items()
        if value is not None
    }


def _code(match: re.Match[str]) -> str:
    return "".join(f"_{ord(letter):x}" for letter in match[0]) or "_"


def _allowed(name: str, replace: Callable[[re.Match[str]], str]) -> str:
    """Return a name with other characters replaced; a path may have no part such as `..`."""
    return re.sub(r"[^\w./-]|(?<=/)\.+(?=/|$)|(?<=/)/|/$", replace, name)
