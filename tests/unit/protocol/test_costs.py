"""What nodes measure, report and pass on of their costs."""

from __future__ import annotations

import json
import logging
import sys
from pathlib import Path
from typing import Any

import pytest

from hierfl.config import Config, read_config
from hierfl.config.digest import compute_config_digest
from hierfl.config.sections import Privacy
from hierfl.edge.forwarding import ProgressForwarder
from hierfl.errors import ConfigError, PayloadError
from hierfl.link.frames import MAX_FRAMING_BYTES
from hierfl.link.roster import ChildRecord
from hierfl.process import sensors
from hierfl.telemetry import costs
from hierfl.telemetry.costs import CostReporter
from hierfl.telemetry.progress import (
    COST_METRIC_TYPES,
    CostsMessage,
    ForwardedProgress,
    NodeCostMetrics,
    decode_progress_json,
    encode_progress_json,
    parse_child_progress,
)

posix = pytest.mark.skipif(sys.platform == "win32", reason="commands of sh")


@pytest.fixture(autouse=True)
def hide_machine_load(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sensors, "read_machine_cpu_times", lambda: None)


def config(keys: str = "") -> Config:
    return read_config(f"edges: [{{name: east, devices: [pi-1, pi-2, nano]}}]\n{keys}")


def reporter(
    made: Config, root: Path, *names: str
) -> tuple[CostReporter, dict[str, NodeCostMetrics]]:
    sent: dict[str, NodeCostMetrics] = {}
    return CostReporter(
        made, names, lambda _, progress: sent.update(progress.costs), root=root
    ), sent


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ("watts: {pi-3: 2}", "watts.pi-3: no node is named 'pi-3'; did you mean pi-"),
        ("meter: {jetson*: plug}", r"meter.jetson\*: no node"),
        ("watts: {pi-1: 5Wat}", "watts.pi-1: .*number"),
        ("watts: {pi-1: 0}", "watts.pi-1: "),
        ("watts: 5", "watts: should be a mapping from names of nodes"),
    ],
)
def test_wrong_keys_are_named(keys: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        config(keys)


def test_nodes_may_differ_in_these_keys() -> None:
    assert compute_config_digest(
        config("watts: {pi-*: 2}\nmeter: {nano: plug}")
    ) == compute_config_digest(config())


@posix
def test_watts_are_metered_or_estimated_or_left_out(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        sensors.MachineSensors, "read_metrics", lambda _: ({"cpu": 0.3, "memory": 900}, 1.5)
    )
    (tmp_path / "pi-1").write_text("4.25 W\n")
    made = config(f"watts: {{pi-*: 2}}\nmeter: {{pi-1: 'cat {tmp_path}/{{name}}'}}")
    cost_reporter, sent = reporter(made, tmp_path, "pi-1", "pi-2", "nano")
    for name in ("pi-1", "pi-2", "nano") * 2:
        cost_reporter.add_compute_time(0.01, name)
    with caplog.at_level(logging.INFO):
        cost_reporter.report()
        shared_costs = {"cpu": 0.1, "memory": 300, "devices": 3, "gradient_s": 0.03}
        assert sent["pi-1"] == shared_costs | {"watts": 4.25, "source": "meter"}
        assert sent["pi-2"] == shared_costs | {"watts": 1.0, "source": "estimate"}
        assert sent["nano"] == shared_costs
        cost_reporter.report()
    assert sent["nano"] == shared_costs  # a slow device does not vote between every two reports
    (line,) = (line for line in caplog.messages if "no readable sensor for: " in line)
    assert all(word in line for word in ("temperature", "throttling", "energy"))


@posix
@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("sleep 1000", "has not ended"),
        ("echo offline", "printed 'offline'"),
        ("echo 4200 mW", "printed"),
        ("echo 4,2", "printed"),
        ("echo -3", "printed"),
        ("echo nan", "printed"),
        ("true", "printed ''"),
        ("echo 4; false", "the code 1"),
    ],
)
def test_a_bad_meter_is_left_out_with_one_warning(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    command: str,
    why: str,
) -> None:
    monkeypatch.setattr(costs, "METER_RETRY_S", 0.0)
    if "sleep" in command:
        monkeypatch.setattr(sensors, "COMMAND_TIMEOUT_S", 0.05)
    cost_reporter, sent = reporter(config(f"meter: {{nano: '{command}'}}"), tmp_path, "nano")
    cost_reporter.report()
    cost_reporter.report()
    (warning,) = (line.message for line in caplog.records if line.levelno == logging.WARNING)
    assert "meter of nano" in warning and why in warning
    assert sent["nano"].keys() & {"cpu", "memory", "watts", "source"} == {"cpu", "memory"}


@posix
def test_a_meter_that_has_missed_a_reading_is_asked_at_the_next_report(tmp_path: Path) -> None:
    cost_reporter, sent = reporter(
        config(f"meter: {{nano: 'cat {tmp_path}/plug'}}"), tmp_path, "nano"
    )
    cost_reporter.report()
    (tmp_path / "plug").write_text("5")
    cost_reporter.report()
    assert sent["nano"]["watts"] == 5


def test_with_privacy_nothing_of_a_device_is_reported(tmp_path: Path) -> None:
    made, sent = config().model_copy(update={"privacy": Privacy(epsilon=8.0)}), list[CostsMessage]()
    for name in ("pi-1", "east"):
        below = {"pi-1": {"answer_s": 0.1}}
        CostReporter(
            made, [name], lambda _, progress: sent.append(progress), below.copy, tmp_path
        ).report()
    assert [[*progress.costs] for progress in sent] == [["east"]]


def test_an_edge_adds_how_long_devices_take_also_those_that_report_nothing() -> None:
    passed: list[ForwardedProgress] = []
    edge, stream = ProgressForwarder(config().tree, passed.append), Any
    edge.receive("pi-1", encode_progress_json(CostsMessage({"pi-1": {"cpu": 0.5}})))
    edge.receive("pi-1", encode_progress_json(CostsMessage({"pi-2": {"cpu": 1.0}})))
    devices = [
        ChildRecord(name, outbox=stream, answers=4, answer_s=1.0) for name in ("pi-1", "pi-2")
    ]  # type: ignore[arg-type]
    found = edge.device_costs.collect_costs(devices)
    assert found == {"pi-1": {"cpu": 0.5}, "pi-2": {"answer_s": 0.25}}  # pi-1's report is older
    times = {"gradient_s": 0.2, "answer_s": 0.0}
    edge.receive("pi-1", encode_progress_json(CostsMessage({"pi-1": times})))
    for _ in range(2):
        assert edge.device_costs.collect_costs(devices) == {"pi-1": times | {"answer_s": 0.25}}
    devices[0].answers, devices[0].answer_s = 5, 4.0
    assert edge.device_costs.collect_costs(devices) == {"pi-1": times | {"answer_s": 3.0}}
    devices[0].outbox = None
    assert not edge.device_costs.collect_costs(devices) and not passed


def test_invalid_metrics_are_dropped_and_other_nodes_refused() -> None:
    for value in (None, [], {}, "x", -1000, float("nan"), float("inf"), 10**400):
        cost = dict.fromkeys([*COST_METRIC_TYPES, "later"], value)
        assert decode_progress_json(json.dumps({"costs": {"east": cost}}).encode()) == CostsMessage(
            {"east": {}}
        )
    with pytest.raises(PayloadError):
        parse_child_progress(
            "east", encode_progress_json(CostsMessage({"cloud": {}})), config().tree
        )


def test_a_thousand_devices_fit_into_frames(tmp_path: Path) -> None:
    cost = dict.fromkeys(("cpu", "celsius", "watts", "gradient_s", "answer_s"), 1 / 3000)
    cost |= {"memory": 1 << 40, "throttled": "voltage", "crowded": False, "source": "estimate"}  # type: ignore[dict-item]
    below, sent = {f"{i:063}": cost for i in range(1000)}, list[CostsMessage]()
    CostReporter(
        config(), ["east"], lambda _, progress: sent.append(progress), below.copy, tmp_path
    ).report()
    assert sum(len(progress.costs) for progress in sent) == 1001
    assert max(len(encode_progress_json(progress)) for progress in sent) < MAX_FRAMING_BYTES
