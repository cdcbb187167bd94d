"""The rounds that are found in a ServerApp's messages, and what is written of them."""

from __future__ import annotations

import json
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from hierfl.apps.attendance import ExchangeAttendance
from hierfl.apps.plain_traffic import PlainTraffic
from hierfl.apps.problem_printer import NodeProblemPrinter
from hierfl.apps.rounds import AppRoundTracker
from hierfl.apps.strategy_calls import StrategyInterceptor
from hierfl.cloud.views.base import (
    EdgeProgress,
    Event,
    Listening,
    Problem,
    RoundEvaluated,
    TrainingStarted,
    View,
)
from hierfl.cloud.views.state import RunState
from hierfl.config import Tree, make_config
from hierfl.file_names import RunFiles
from hierfl.flower.wire import LACKS_MODEL_ERROR_CODE
from hierfl.link.base_grid import DEFAULT_RUN_ID
from hierfl.link.flower_compat import ensure_task_identity
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.traffic import FaultCounts, TrafficLedger, TwoWayTraffic
from hierfl.runs.result_warnings import ResultWarnings
from hierfl.telemetry.progress import (
    AppTotals,
    DeviceStates,
    LinkTraffic,
    StepDone,
    VotesCounted,
)
from hierfl.telemetry.tier_traffic import TierTraffic
from tests.unit.cloud.views.events import CONFIG, evaluated


def tree(*edges: dict[str, Any]) -> Tree:
    return make_config({"edges": [*edges]}).tree


TWO = tree({"name": "a", "devices": 2}, {"name": "b", "devices": 2})


class Seen(View):
    def __init__(self) -> None:
        self.events: list[Event] = []

    def handle(self, event: Event) -> None:
        self.events.append(event)


def exchange(rounds: AppRoundTracker, kind: str, number: int, **metrics: Any) -> None:
    """Ask two nodes, of which `b` has three times as many examples, and returns each metric + 1."""
    ensure_task_identity(DEFAULT_RUN_ID)  # Flower makes no messages without one
    asked = []
    for node in (1, 2):
        content = RecordDict({"config": ConfigRecord({"server-round": number})})
        content["arrays"] = ArrayRecord([np.zeros((2, 3))])
        asked.append(Message(content, node, kind))
    rounds.observe_messages(asked)
    replies = {}
    for name, message, examples in zip("ab", asked, (1, 3), strict=True):
        own = {key: value + (name == "b") for key, value in metrics.items()}
        record = MetricRecord({**own, "num-examples": examples})
        replies[name] = Message(RecordDict({"metrics": record}), reply_to=message)
    rounds.observe_replies(replies.items())


def lines(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


def test_a_round_has_the_weighted_metrics_of_its_nodes(tmp_path: Path) -> None:
    seen, ledger = Seen(), TrafficLedger()
    rounds = AppRoundTracker(tmp_path, 2, ledger, TrafficLedger(), TWO, seen)
    exchange(rounds, "train", 1, train_loss=1.0, accuracy=0.0, bytes=5)
    ledger.add("a", "up", payload=10, message=20)
    exchange(rounds, "evaluate", 1, accuracy=0.5)
    exchange(rounds, "train", 2, train_loss=0.0)
    rounds.close()
    first, second = lines(tmp_path)
    assert first["train_loss"] == 1.75 and first["accuracy"] == 1.25
    assert first["metrics"]["bytes"] == 5.75
    assert first["round"] == 1 and first["steps"] == 2 and first["quorum"] == {"a": 1, "b": 1}
    assert first["bytes"]["edge_up"] == 10
    assert second["round"] == 2 and "accuracy" not in second
    assert [type(event) for event in seen.events] == [TrainingStarted, *[RoundEvaluated] * 2]
    assert rounds.num_parameters == 6


def test_a_restarted_cloud_does_not_write_its_rounds_again(tmp_path: Path) -> None:
    for until in (2, 3):
        rounds = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, Seen())
        for number in range(1, until + 1):
            exchange(rounds, "train", number, loss=float(number))
        rounds.close()
    assert [line["round"] for line in lines(tmp_path)] == [1, 2, 3]
    assert lines(tmp_path)[2]["wall_s"] >= lines(tmp_path)[1]["wall_s"]


def test_a_round_that_was_interrupted_is_written_again(tmp_path: Path) -> None:
    """The first process ends before the evaluation of round 2, in the middle of a line."""
    first = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, Seen())
    for number in (1, 2):
        exchange(first, "train", number, loss=1.0)
    first.close()
    with (tmp_path / "metrics.jsonl").open("a") as file:
        file.write('{"round": 3, "st')
    second = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, Seen())
    for number in (1, 2):
        exchange(second, "train", number, loss=1.0)
    second.drop_unreplayed_rounds()
    exchange(second, "evaluate", 2, accuracy=0.5)
    exchange(second, "train", 3, loss=1.0)
    second.close()
    assert [line["round"] for line in lines(tmp_path)] == [1, 2, 3]
    assert [line.get("accuracy") for line in lines(tmp_path)] == [None, 1.25, None]


def test_the_rounds_of_a_second_strategy_are_numbered_consecutively(tmp_path: Path) -> None:
    rounds = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, Seen())
    for number in (1, 2, 1, 2):
        exchange(rounds, "train", number)
    rounds.close()
    assert [line["round"] for line in lines(tmp_path)] == [1, 2, 3, 4]


def test_strategies_of_one_round_each_have_a_line_each(tmp_path: Path) -> None:
    rounds = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, Seen())
    for _ in range(3):
        exchange(rounds, "train", 1)
        exchange(rounds, "evaluate", 1, accuracy=0.5)
    rounds.close()
    assert [line["round"] for line in lines(tmp_path)] == [1, 2, 3]
    assert all(line["accuracy"] == 1.25 for line in lines(tmp_path))


def test_below_a_region_the_bytes_of_all_tiers_are_added(tmp_path: Path) -> None:
    """The region `a` has the edges `c` and `d`; the cloud's own edge is `b`."""
    below = [{"name": name, "devices": 2} for name in "cd"]
    ledger, region = TrafficLedger(), {"name": "a", "edges": below}
    rounds = AppRoundTracker(
        tmp_path, 1, ledger, TrafficLedger(), tree(region, {"name": "b", "devices": 2}), Seen()
    )
    for child, size in (("a", 1), ("b", 10)):
        ledger.add(child, "up", payload=size, message=size)

    def report(node: str, **tiers: int) -> None:
        traffic = {
            tier: TwoWayTraffic.from_list([1, size, size, 0, 0, 0]) for tier, size in tiers.items()
        }
        counts = tuple(TierTraffic(**traffic).to_list())
        rounds.handle(EdgeProgress(node, LinkTraffic(counts, counts, (*FaultCounts().to_list(),))))

    report("a", edges=100)
    for edge, size, voters in (("b", 1_000, 3), ("c", 10_000, 1), ("d", 100_000, 1)):
        report(edge, devices=size)
        rounds.handle(EdgeProgress(edge, StepDone(1, 1, 1.0, voters, 0)))
    exchange(rounds, "train", 1)
    rounds.close()
    (line,) = lines(tmp_path)
    sent = {link: size for link, size in line["bytes"].items() if size}
    assert sent == {"device_up": 111_000, "edge_up": 110, "region_up": 1}
    assert line["quorum"] == {"a": 2, "b": 3}


def test_an_edges_counters_survive_its_restart(tmp_path: Path) -> None:
    rounds = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, Seen())
    for size, restarts in ((100, 1), (300, 1), (200, 0)):
        traffic = TierTraffic(devices=TwoWayTraffic.from_list([1, size, size, 0, 0, 0])).to_list()
        full = TierTraffic(devices=TwoWayTraffic.from_list([1, 8 * size, 0, 0, 0, 0])).to_list()
        faults = FaultCounts(restarts=restarts).to_list()
        rounds.handle(EdgeProgress("a", LinkTraffic(tuple(traffic), tuple(full), tuple(faults))))
    assert (
        rounds.count_payload_bytes()["device_up"]
        == rounds.count_message_bytes()["device_up"]
        == 500
    )
    assert rounds.count_float32_bytes()["device_up"] == 4_000
    assert rounds.count_faults_below().restarts == 1


@pytest.mark.parametrize("has_totals", [True, False], ids=["stored totals", "only lines"])
def test_traffic_is_counted_once_through_restarts_of_the_cloud(
    tmp_path: Path, has_totals: bool
) -> None:
    """Each of three clouds trains one round. The edge `a` restarts with them, and `b` lives on."""
    (tmp_path / RunFiles.APP_JOURNAL).mkdir(parents=True)

    def report(edge: str, replies: int, size: int) -> None:
        links = TwoWayTraffic.from_list([replies, replies * size, replies * size, 0, 0, 0])
        counts = tuple(TierTraffic(devices=links).to_list())
        faults = tuple(FaultCounts(late=replies).to_list())
        rounds.handle(EdgeProgress(edge, LinkTraffic(counts, counts, faults)))

    for finished in range(3):
        ledger = TrafficLedger()
        rounds = AppRoundTracker(tmp_path, 1, ledger, ledger, TWO, Seen())
        report("a", 0, 100)
        report("b", finished, 10)
        for number in range(1, finished + 2):
            exchange(rounds, "train", number)
        ledger.add("a", "down", payload=1, message=1)
        report("a", 1, 100)
        report("b", finished + 1, 10)
        if has_totals:
            rounds.observe_attendance(Message(RecordDict(), 1, "train"), ExchangeAttendance(), "ab")
        rounds.close()
    assert [line["bytes"]["device_up"] for line in lines(tmp_path)] == [110, 220, 330]
    totals = rounds.count_totals()
    assert (totals["float32"]["device_up"], totals["bytes"]["edge_down"]) == (330, 3)
    if has_totals:
        assert totals["messages"]["device_up"] == 330
        # Each edge has sent 5 bytes more since its last report.
        assert rounds.count_edge_payload("a", 105) == 305
        assert rounds.count_edge_payload("b", 35) == 35
        assert (totals["faults"]["late"], totals["cloud_frames"]["down"]) == (6, 3)


def test_nodes_that_fail_are_named(tmp_path: Path) -> None:
    """Each reason is said once; `OneBit` sends a model again to a node that lacks it."""
    seen = Seen()
    rounds = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, seen)
    ensure_task_identity(DEFAULT_RUN_ID)
    asked = Message(RecordDict(), 1, "query")
    for error in (
        Error(1, "KeyError: 1"),
        Error(1, "KeyError: 1"),
        Error(LACKS_MODEL_ERROR_CODE, "none"),
    ):
        rounds.observe_replies([("a", Message(error, reply_to=asked))])
    assert seen.events == [Problem("a failed: KeyError: 1")]
    rounds.observe_replies([("a", Message(RecordDict(), reply_to=asked))])
    assert not rounds.current_failures and rounds.failures == {"a": "KeyError: 1"}
    rounds.handle(EdgeProgress("b", DeviceStates((("b-1", "abstaining", 0.0, "ValueError: x"),))))
    assert rounds.failures == {"a": "KeyError: 1", "b-1": "ValueError: x"}


def test_the_serverapps_own_metrics_stand_beside_those_of_the_nodes(tmp_path: Path) -> None:
    rounds = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, Seen())

    class Own(FedAvg):
        def start(self, *arguments: Any, **options: Any) -> Any:
            return super().start(*arguments, **options)

        def configure_train(self, number: int, *_: Any) -> list[Message]:  # type: ignore[override]
            exchange(rounds, "train", number)
            exchange(rounds, "evaluate", number, accuracy=0.0)
            return []

        def aggregate_evaluate(self, *_: Any) -> MetricRecord:  # type: ignore[override]
            return MetricRecord({"accuracy": 9.0, "largest": 1.0})

    arrays = ArrayRecord([np.zeros(2, np.float32)])
    with StrategyInterceptor({1: 1, 2: 1}, rounds, print).intercept_strategies():
        Own(fraction_evaluate=0.0).start(
            MemoryGrid({}),
            arrays,
            2,
            evaluate_fn=lambda number, _: MetricRecord({"accuracy": number / 4, "by": [1, 2]}),
        )
    rounds.close()
    found = [(line["server_accuracy"], line["accuracy"]) for line in lines(tmp_path)]
    assert found == [(0.25, 0.75), (0.5, 0.75)]
    assert [line["server_largest"] for line in lines(tmp_path)] == [1.0, 1.0]


def test_metrics_keep_their_values_whatever_their_names(tmp_path: Path) -> None:
    """Also names that summary.json has, and names that both training and evaluation use."""
    rounds = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, Seen())
    exchange(rounds, "train", 1, accuracy=1.0, parameters=2.0)
    exchange(rounds, "evaluate", 1, accuracy=3.0)
    rounds.close()
    (line,) = lines(tmp_path)
    found = [line["metrics"][name] for name in ("train_accuracy", "parameters", "accuracy")]
    assert found == [1.75, 2.75, 3.75]


def test_metrics_are_weighted_as_by_the_strategy(tmp_path: Path) -> None:
    rounds = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, Seen())
    with StrategyInterceptor({1: 1, 2: 1}, rounds, print).intercept_strategies():
        strategy = FedAvg(fraction_train=0.0, weighted_by_key="rows")
        strategy.configure_train(1, ArrayRecord(), ConfigRecord(), MemoryGrid({}))
    exchange(rounds, "train", 1, accuracy=0.0, rows=2)
    rounds.close()
    assert lines(tmp_path)[0]["accuracy"] == 3 / 5


def test_metrics_of_the_older_interface_count(tmp_path: Path) -> None:
    rounds = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, Seen())
    exchange(rounds, "train", 1)
    message, replies = Message(RecordDict(), 1, "evaluate"), {}
    for name, examples, accuracy in (("a", 1, 0.5), ("b", 3, 0.9)):
        own = ConfigRecord({"accuracy": accuracy, "kind": "text"})
        content = RecordDict({"evaluateres.metrics": own})
        content["evaluateres.loss"] = MetricRecord({"loss": 2.0})
        content["evaluateres.num_examples"] = MetricRecord({"num_examples": examples})
        replies[name] = Message(content, reply_to=message)
    rounds.observe_replies(replies.items())
    rounds.close()
    (line,) = lines(tmp_path)
    assert (line["loss"], line["accuracy"]) == (2.0, pytest.approx(0.8))


@pytest.mark.parametrize(("tensor", "numbers"), [(np.ones((2, 3)), 6), (b"trees", 0), (b"", 0)])
def test_models_of_older_apps_are_counted(
    tensor: np.ndarray | bytes, numbers: int, tmp_path: Path
) -> None:
    """They have no shape: Flower's older interface sends files of NumPy, or an app's own bytes."""
    ensure_task_identity(DEFAULT_RUN_ID)
    file = BytesIO(tensor if isinstance(tensor, bytes) else b"")
    if isinstance(tensor, np.ndarray):
        np.save(file, tensor)
    array = Array(dtype="", shape=(), stype="numpy.ndarray", data=file.getvalue())
    rounds = AppRoundTracker(tmp_path, 1, TrafficLedger(), TrafficLedger(), TWO, Seen())
    rounds.observe_messages(
        [Message(RecordDict({"fitins.parameters": ArrayRecord({"0": array})}), 1, "train")]
    )
    assert rounds.num_parameters == numbers


def start_cloud(folder: Path, seen: View) -> AppRoundTracker:
    ensure_task_identity(DEFAULT_RUN_ID)
    (folder / RunFiles.APP_JOURNAL).mkdir(parents=True, exist_ok=True)
    ledger = TrafficLedger()
    ledger.add("a", "down", payload=1, message=1)
    rounds = AppRoundTracker(folder, 1, ledger, ledger, TWO, seen, plain_traffic=PlainTraffic())
    rounds.handle(Listening(""))
    return rounds


def test_totals_count_once_through_repetitions_and_restarts(tmp_path: Path) -> None:
    seen = Seen()
    for reports in ([(1, 0), (1, 4), (1, 4), (2, 5)], [(2, 5), (2, 6)], [(3, 0), (3, 2)]):
        rounds = start_cloud(tmp_path, seen)
        for process, count in reports:
            totals = AppTotals(process, {"steps": count}, {"device_up": 10 * count})
            rounds.handle(EdgeProgress("a", totals))
            rounds.handle(EdgeProgress("a", VotesCounted((0, 1, 0, 0, 0))))
        rounds.observe_attendance(Message(RecordDict(), 1, "train"), ExchangeAttendance(), "ab")
    assert rounds.count_totals()["votes"]["steps"] == 12
    assert rounds.count_totals()["plain_bytes"]["device_up"] == 120
    names = "a", "the cloud", "the cloud", "a"
    assert seen.events == [Problem(f"{name} has restarted") for name in names]
    assert rounds.count_totals()["faults"]["restarts"] == 3, "the link counts the first one"


@pytest.mark.parametrize("has_round", [False, True])
def test_page_and_terminal_tell_a_restart_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], has_round: bool
) -> None:
    start_cloud(tmp_path, Seen())
    if has_round:
        (tmp_path / RunFiles.METRICS).write_text(f"{json.dumps(evaluated(1).metrics.to_json())}\n")
    state = RunState(CONFIG, [NodeProblemPrinter("", ResultWarnings(tmp_path, print))])
    start_cloud(tmp_path, state).observe_messages([Message(RecordDict(), 1, "train")])
    assert [line.node for line in state.lines if line.is_fault] == ["cloud"]
    assert capsys.readouterr().out == "the cloud has restarted\n"
