"""Other units, swapped columns, stuck sensors and other rates: between devices, and in new data."""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from hierfl.config import Config, load_config, make_config
from hierfl.datastats.facts import Facts, FeatureMoments, merge_facts
from hierfl.datastats.node_comparison import describe_mismatched_nodes, describe_own_mismatch
from hierfl.datastats.profile import ColumnRange, DataProfile, measure_ranges, measure_time_step
from hierfl.datastats.summed_facts import merge_as_secure_sum, strip_statistics
from hierfl.errors import DataError
from hierfl.learning.inference.input_checker import InputChecker
from hierfl.learning.inference.saved_model import load_model
from hierfl.learning.training.node_data import load_node_data
from hierfl.link.enrolment import EnrolmentServer
from hierfl.link.enrolment_client import EnrolmentClient
from hierfl.link.listener import ParentListener
from hierfl.rounds.enrolment import enrol_with_facts, publish_facts
from tests.unit.conftest import Run

Log = dict[str, np.ndarray]

SENSORS = {
    "temp": (14, 5),
    "damp": (60, 8),
    "air": (1010, 6),
    "ax": (0, 0.4),
    "az": (1, 0.1),
    "watts": (900, 250),
}
FAULTS: dict[str, Callable[[Log], Log]] = {
    "1000 times smaller": lambda log: {"watts": log["watts"] / 1000},
    "100 times larger": lambda log: {"air": log["air"] * 100},
    "100 times smaller": lambda log: {"damp": log["damp"] / 100},
    "10 times larger": lambda log: {"az": log["az"] * 9.81},
    "times smaller": lambda log: {"ax": log["ax"] / 9.81},
    "Fahrenheit instead of Celsius": lambda log: {"temp": log["temp"] * 1.8 + 32},
    "Kelvin instead of Celsius": lambda log: {"temp": log["temp"] + 273.15},
    "swapped": lambda log: {"temp": log["damp"], "damp": log["temp"]},
    "stuck": lambda log: {"damp": np.full_like(log["damp"], 61)},
}
TOPOLOGY = """
runtime: memory
task: regression
model: linear
data:
  dataset: {csv: {target: watts}}
  window: 4
  root: data/{name}
  partition: {kind: own}
algorithm: {edge_steps: 2, rounds: 1}
edges: [{name: east, devices: [a, b, c]}]
"""


def make_log(seed: int, fault: str = "") -> Log:
    rng = np.random.default_rng(seed)
    log = {name: rng.normal(*moments, 300) for name, moments in SENSORS.items()}
    return log | FAULTS[fault](log) if fault else log


def to_rows(log: Log) -> np.ndarray:
    return np.stack([*log.values()], 1)


def summarize(log: Log) -> Facts:
    moments = FeatureMoments.of(to_rows(log))
    profile = DataProfile(measure_ranges(log.items()))
    return Facts(300, (len(log),), "float32", (*log,), inputs=moments, profile=profile)


def configure(**keys: object) -> Config:
    edges = [{"name": "east", "devices": ["a", "b", "c"]}, {"name": "west", "devices": ["d"]}]
    return make_config({"edges": edges, **keys}, "test")


def write_log(path: str, log: Log, step_s: int = 60) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    times = np.datetime64("2025-02-03T00:00:00") + np.timedelta64(step_s, "s") * np.arange(300)
    cells = np.column_stack([times.astype(str), to_rows(log).round(4)])
    np.savetxt(path, cells, "%s", ",", header=",".join(["time", *log]), comments="")


@pytest.fixture
def project(hierfl: Run) -> None:
    Path("t.yaml").write_text(TOPOLOGY)
    for seed, name in enumerate("abc"):
        write_log(f"data/{name}/log.csv", make_log(seed))


def test_a_range_has_the_percentiles_whatever_a_few_outliers_are() -> None:
    values = np.random.default_rng(0).uniform(100, 200, 10_000)
    values[::500] = -9999
    found = ColumnRange.from_values(values)
    assert (found.low, found.high) == (101, 199)


def test_a_time_step_survives_jitter_and_outages_but_events_have_none() -> None:
    rng = np.random.default_rng(0)
    times = 1.7e9 + 0.02 * np.arange(2000) + rng.uniform(0, 0.004, 2000)
    times[900:] += 3600
    assert measure_time_step(times) == pytest.approx(0.02, rel=0.02)
    assert measure_time_step(rng.exponential(5, 2000).cumsum()) is None


@pytest.mark.parametrize("fault", FAULTS)
def test_the_odd_device_is_named_once_wherever_it_is(fault: str) -> None:
    usual = {name: summarize(make_log(seed)) for seed, name in enumerate("abc")}
    odd = summarize(make_log(7, fault))
    column = next(iter(FAULTS[fault](make_log(0))))
    alone = {"east": merge_facts(usual), "west": odd}
    for nodes in ({"d": odd, **usual}, {"a": usual["a"], "d": odd}, alone):
        (warning,) = describe_mismatched_nodes(configure(), nodes)
        assert all(part in warning for part in (fault, repr(column), " at d"))
    (warning,) = describe_own_mismatch(configure(), "d", odd, merge_facts(usual))  # a late one
    assert fault in warning
    reported = merge_facts({"a": usual["a"], "d": odd})
    assert not describe_mismatched_nodes(configure(), {"east": reported, "west": usual["b"]})
    assert not describe_own_mismatch(configure(), "d", odd, reported)


def test_homes_of_all_sizes_and_climates_merely_differ() -> None:
    nodes = {}
    for i in range(6):
        log = make_log(i)
        nodes[f"n{i}"] = summarize(
            log | {"watts": log["watts"] * 2**i, "temp": log["temp"] + 3 * i}
        )
    assert not describe_mismatched_nodes(configure(), nodes)


@pytest.mark.parametrize(
    "fault", ["1000 times smaller", *(name for name in FAULTS if "Celsius" in name)]
)
def test_a_table_in_another_unit_is_refused_unless_it_is_short(fault: str) -> None:
    config = configure(data={"dataset": {"csv": {}}, "root": "data/{name}"})
    nodes = {"a": summarize(make_log(0)), "d": summarize(make_log(7, fault))}
    with pytest.raises(DataError, match=f"at d is .*{fault}"):
        describe_mismatched_nodes(config, nodes)
    assert describe_mismatched_nodes(config, nodes | {"d": replace(nodes["d"], examples=3)})


def test_a_hotter_room_and_a_larger_machine_are_not_refused() -> None:
    config = configure(data={"dataset": {"csv": {}}, "root": "data/{name}"})
    log = make_log(7)
    other = log | {"temp": log["temp"] + 43, "watts": log["watts"] * 300}
    describe_mismatched_nodes(config, {"a": summarize(make_log(0)), "d": summarize(other)})


def test_with_secure_sums_only_the_device_learns_of_its_unit(project: None) -> None:
    write_log("data/c/log.csv", make_log(2, "100 times larger"))
    Path("t.yaml").write_text(TOPOLOGY + "weights: equal\nprivacy: {kind: secure-sum}")
    config = load_config(Path("t.yaml"))
    facts = {name: load_node_data(config, name).facts for name in "abc"}
    sent = {name: strip_statistics(node_facts) for name, node_facts in facts.items()}
    assert all(node_facts.profile == DataProfile() for node_facts in sent.values())
    assert not describe_mismatched_nodes(config, sent)
    merged = merge_as_secure_sum(facts)
    assert not describe_own_mismatch(config, "a", facts["a"], merged)
    (warning,) = describe_own_mismatch(config, "c", facts["c"], merged)
    assert "'air' at c is about 100 times larger" in warning


def test_a_profile_travels_with_the_summary() -> None:
    facts = summarize(make_log(0))
    with (
        ThreadPoolExecutor() as pool,
        EnrolmentServer(ParentListener("127.0.0.1:0", ["a"])) as server,
    ):
        client = EnrolmentClient(server.listener.address, "a", patience=20)
        reply = pool.submit(enrol_with_facts, client, facts)
        assert server.wait_until(bool, 20)
        publish_facts(server, Facts.from_bytes(server.get_summaries()["a"]))
        assert reply.result(20).profile == facts.profile


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("pieces", [1, 300])
def test_new_rows_get_one_warning(
    fault: str, pieces: int, caplog: pytest.LogCaptureFixture
) -> None:
    checker = InputChecker(summarize(make_log(0)), configure())
    for source, log in (
        ("good", make_log(1)),
        ("bad", make_log(2, fault)),
        ("more", make_log(3, fault)),
    ):
        for rows in np.split(to_rows(log), pieces):
            checker.check_rows(source, dict(enumerate(log)), rows)
    assert caplog.messages
    assert all(message.startswith("bad: ") for message in caplog.messages)
    assert caplog.text.count(repr(next(iter(FAULTS[fault](log))))) == 1
    assert pieces > 1 or fault in caplog.text


def test_anomalies_are_no_other_unit(caplog: pytest.LogCaptureFixture) -> None:
    checker = InputChecker(summarize(make_log(0)), configure(), finds_anomalies=True)
    log = make_log(1)
    log["ax"] *= 10
    log["damp"] += 35
    log["watts"][100:] /= 1000
    checker.check_rows("fault", dict(enumerate(log)), to_rows(log))
    assert not caplog.messages
    for fault in ("1000 times smaller", "10 times larger"):
        checker.check_rows(fault, dict(enumerate(log)), to_rows(make_log(2, fault)))
    assert len(caplog.messages) == 2


@pytest.mark.medium
@pytest.mark.parametrize(
    ("fault", "key", "value"),
    [
        ("stuck", "data.dataset.csv.features", "[air,watts]"),
        ("Kelvin instead of Celsius", "data.standardize", "device"),
        ("Fahrenheit instead of Celsius", "data.dataset.csv.real_values", "[temp]"),
    ],
)
def test_the_remedy_of_a_warning_or_a_refusal_ends_it(
    hierfl: Run, project: None, fault: str, key: str, value: str
) -> None:
    write_log("data/a/log.csv", make_log(0, fault))
    first = hierfl("validate", "t.yaml")
    assert first.code == 2 * (fault != "stuck")
    text = " ".join((first.out + first.err).split())
    assert fault in text
    assert key in text
    result = hierfl("validate", "t.yaml", "--set", f"{key}={value}")
    assert result.code == 0
    assert fault not in " ".join(result.out.split())


def test_other_rates_are_found_between_devices_and_files(
    hierfl: Run, project: None, caplog: pytest.LogCaptureFixture
) -> None:
    write_log("data/a/log.csv", make_log(0), step_s=10)
    write_log("data/b/more.csv", make_log(5), step_s=45)
    assert hierfl("run", "t.yaml", "--out", "run").code == 0
    assert "10 s apart at a" in caplog.text
    assert "b: rows are 1 min apart in some series, but 45 s in others" in caplog.text


def test_a_stopwatch_gives_the_time_step(project: None) -> None:
    rows = np.column_stack([20 * np.arange(300), make_log(0)["watts"]])
    np.savetxt("data/a/log.csv", rows, "%d", ",", header="Time (ms),watts", comments="")
    assert load_node_data(load_config(Path("t.yaml")), "a").facts.time_step_s == 0.02


def test_each_use_of_a_model_checks_its_data(
    hierfl: Run, project: None, caplog: pytest.LogCaptureFixture
) -> None:
    assert hierfl("run", "t.yaml", "--out", "run").code == 0
    assert load_model("run").facts.time_step_s == 60
    log = make_log(8, "1000 times smaller")
    write_log("bad.csv", log, step_s=30)
    write_log("good.csv", make_log(9))
    for command in (["predict", "run"], ["evaluate", "run", "--data"]):
        caplog.clear()
        assert hierfl(*command, "good.csv").code == 0
        assert "training" not in caplog.text
        assert hierfl(*command, "bad.csv").code == 0
        assert caplog.text.count("rows are 30 s apart, but 1 min") == 1
        assert caplog.text.count("1000 times smaller") == 1
    windows = to_rows(dict(sorted(log.items()))).reshape(-1, 4, len(log))
    for data in (log, windows):
        caplog.clear()
        load_model("run").predict(data)
        assert "1000 times smaller" in caplog.text

    stored = json.loads(Path("run/facts.json").read_text())
    del stored["profile"]
    Path("run/facts.json").write_text(json.dumps(stored))
    caplog.clear()
    assert hierfl("predict", "run", "bad.csv").code == 0
    assert "training" not in caplog.text


def test_a_new_month_is_no_fault_of_a_sensor(caplog: pytest.LogCaptureFixture) -> None:
    profile = DataProfile(ranges=measure_ranges([("Month", 8.0 + np.arange(400) % 4)]))
    checker = InputChecker(replace(summarize(make_log(0)), profile=profile), configure())
    for month in (9.0, 1.0, 2.0):
        checker.check_rows("new.csv", {0: "Month"}, np.full((300, 1), month))
    (message,) = caplog.messages
    assert "'Month' is 1, but the training data cover only 8 to 11" in message
    assert "sensor" not in message
