"""Devices with data of their own, as real processes: enrolled first, and whoever is killed."""

from __future__ import annotations

from pathlib import Path

import pytest

from hierfl.datastats.facts import Facts
from tests.support.nodes.harness import hierfl, metrics, nodes, summary
from tests.support.nodes.killed_run import run_sabotaged
from tests.support.samples.device_tables import LABELS, ROWS, arguments, sets, write

pytestmark = pytest.mark.system

EXACT = "enrolled with {} samples of 155 in all"


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder for each device."""
    folder = tmp_path_factory.mktemp("data")
    for name in LABELS:
        write(folder, name)
    return folder


@pytest.fixture(scope="module")
def in_memory(data: Path, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The hash of the run in one process."""
    out = tmp_path_factory.mktemp("memory") / "run"
    done = hierfl("run", *arguments(sets(data)), "--set", "runtime=memory", "--out", str(out))
    assert done.returncode == 0, done.stderr
    return str(summary(out)["model_sha256"])


MOMENTS = {
    "": ("", "", ""),
    "a device waits": (
        "east-1",
        "hierfl.link.enrolment_client:EnrolmentClient._send_with_retries@1:after",
        "east-0",
    ),
    "an edge has merged": (
        "east",
        "hierfl.rounds.enrolment:EnrolmentCollector.collect_facts@1:after",
        "east",
    ),
    "an edge has told": ("west", "hierfl.edge.enrolment:publish_facts@1:after", "west"),
    "the cloud has kept": (
        "cloud",
        "hierfl.cloud.initial_state:save_global_facts@1:after",
        "cloud",
    ),
    "an edge votes": ("east", "hierfl.edge.voting:VotingRound._count_ballot@11:after", "east"),
    "a device votes": (
        "west-0",
        "hierfl.clients.device:TrainingDevice._compute_ballot@7:after",
        "west-0",
    ),
    "the cloud averages": (
        "cloud",
        "hierfl.cloud.training:CloudTraining._on_round_trained@2:after",
        "cloud",
    ),
}
OFTEN = ("", "the cloud has kept", "an edge votes", "a device votes")


@pytest.mark.slow
@pytest.mark.parametrize(
    "moment",
    [
        pytest.param(moment, marks=[] if moment in OFTEN else [pytest.mark.slow])
        for moment in MOMENTS
    ],
)
def test_processes_enrol_and_end_in_the_bits_of_one_process(
    moment: str, data: Path, in_memory: str, tmp_path: Path
) -> None:
    out = tmp_path / "run"
    if moment:
        run_sabotaged(out, MOMENTS[moment], sets(data))
    else:
        done = hierfl("run", *arguments(sets(data)), "--out", str(out))
        assert done.returncode == 0, done.stderr
    assert not moment or (out / "sabotaged").exists(), "the moment never came"
    assert summary(out)["model_sha256"] == in_memory
    assert [line["round"] for line in metrics(out)] == [1, 2, 3, 4]
    facts = Facts.from_bytes((out / "facts.json").read_bytes())
    assert facts.labels == ("broken", "off", "on") and facts.examples == 155
    for name, rows in ROWS.items():
        assert EXACT.format(rows) in (out / "logs" / f"{name}.log").read_text()
    assert not nodes(out)


@pytest.mark.slow
def test_a_column_that_is_missing_on_one_device_is_named(data: Path, tmp_path: Path) -> None:
    for name in LABELS:
        write(tmp_path, name, "x,v,z" if name == "west-0" else "x,y,z")
    out = tmp_path / "run"
    chosen = [*sets(tmp_path), "restart=never"]
    done = hierfl("run", *arguments(chosen), "--out", str(out))
    assert done.returncode == 1
    for words in ("west", "the column 'y' is missing at west"):
        assert words in done.stderr
    assert "Traceback" not in done.stderr and len(done.stderr.splitlines()) < 40
    log = (out / "logs" / "cloud.log").read_text()
    assert "refused west: one model cannot learn from the data of west and east" in log
    assert not nodes(out)


MASKED_MOMENTS = {
    "a sum is open": ("east", "hierfl.edge.voting:VotingRound._add_sum@7:after", "east"),
}


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["", "a device waits", "an edge has merged", "a sum is open"])
def test_statistics_that_are_only_sums_lead_to_the_same_bits(moment: str, tmp_path: Path) -> None:
    names = {
        f"{edge}-{i}": f"{edge}-{i % 2 if edge == 'east' else 0}"
        for edge in ("east", "west")
        for i in range(3)
    }
    for number, (name, like) in enumerate(names.items()):
        write(tmp_path / "made" / str(number), like)
        (tmp_path / "data").mkdir(exist_ok=True)
        (tmp_path / "made" / str(number) / like).rename(tmp_path / "data" / name)
    chosen = [
        *sets(tmp_path / "data"),
        "edges.0.devices=3",
        "edges.1.devices=3",
        "privacy.kind=secure-sum",
        "algorithm.name=ef-muon",
        "data.standardize=federation",
    ]
    hashes = set()
    for runtime in ("memory", "process"):
        out = tmp_path / runtime
        if moment and runtime == "process":
            run_sabotaged(out, (MOMENTS | MASKED_MOMENTS)[moment], chosen)
            assert (out / "sabotaged").exists(), "the moment never came"
        else:
            done = hierfl(
                "run", *arguments(chosen), "--set", f"runtime={runtime}", "--out", str(out)
            )
            assert done.returncode == 0, done.stderr
        hashes.add(summary(out)["model_sha256"])
    assert len(hashes) == 1


EVALUATE = [
    "data.validation=0.25",
    "algorithm.name=hier-signsgd",  # the default reaches the target in the first round
    "algorithm.rounds=8",
    "algorithm.lr=0.01",
    "evaluate={metric: accuracy, stop_at: 0.7, keep_best: true}",
]


@pytest.mark.slow
def test_devices_evaluate_and_the_run_stops_at_its_target(data: Path, tmp_path: Path) -> None:
    lines = {}
    for runtime in ("memory", "process"):
        out = tmp_path / runtime
        chosen = [*sets(data), *EVALUATE, f"runtime={runtime}"]
        done = hierfl("run", *arguments(chosen), "--out", str(out))
        assert done.returncode == 0, done.stderr
        assert "worst device accuracy" in done.stdout and "stopped early" in done.stdout
        lines[runtime] = metrics(out)
        for line in lines[runtime]:
            del line["wall_s"], line["network_bytes"]  # without links, the bytes are an estimate
            line.pop("node_costs", None)
    assert lines["memory"] == lines["process"]
    last = lines["process"][-1]
    assert last["accuracy"] >= 0.7 > lines["process"][-2]["accuracy"]
    assert last["worst"]["edge"] in ("east", "west")
    said = [summary(tmp_path / runtime) for runtime in lines]
    for run_summary in said:
        assert run_summary["rounds"] == last["round"] < 8
        assert run_summary["stopped"].startswith("accuracy has reached 0.7")
        assert run_summary["best"]["round"] == last["round"]
    assert said[0]["model_sha256"] == said[1]["model_sha256"]
    best, model = (tmp_path / "process" / f"{n}.safetensors" for n in ("best", "model"))
    assert best.read_bytes() == model.read_bytes()


@pytest.mark.slow
def test_a_cloud_that_evaluates_needs_data(data: Path, tmp_path: Path) -> None:
    chosen = [*sets(data), "evaluate.at=cloud", "runtime=memory"]
    done = hierfl("run", *arguments(chosen), "--out", str(tmp_path / "run"))
    assert done.returncode == 2
    assert "evaluate.at" in done.stderr and "validation" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["the cloud averages", "an edge votes", "a device votes"])
def test_a_kill_changes_no_metric(moment: str, data: Path, tmp_path: Path) -> None:
    chosen = [*sets(data), *EVALUATE]
    done = hierfl(
        "run", *arguments(chosen), "--set", "runtime=memory", "--out", str(tmp_path / "memory")
    )
    assert done.returncode == 0, done.stderr
    out = tmp_path / "run"
    run_sabotaged(out, MOMENTS[moment], chosen)
    names = ("round", "accuracy", "loss", "worst")
    metric_values = [
        [[line[name] for name in names] for line in metrics(where)]
        for where in (tmp_path / "memory", out)
    ]
    assert metric_values[0] == metric_values[1]
    ends = [summary(where) for where in (tmp_path / "memory", out)]
    for name in ("model_sha256", "stopped", "best"):
        assert ends[0][name] == ends[1][name]


BAD = {
    "a value that is none": ("rows.csv, line 4, column x", 1),
    "an empty folder": ("no file matches *.csv", 1),
    "one sample and BatchNorm": ("BatchNorm", 2),
    "a figure that is none": ("the task has no metric 'r2'; it has", 2),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "what",
    [pytest.param(what, marks=[] if "figure" in what else [pytest.mark.slow]) for what in BAD],
)
def test_unusable_data_of_one_device_give_a_one_screen_error(what: str, tmp_path: Path) -> None:
    for name in LABELS:
        write(tmp_path, name)
    rows = tmp_path / "east-1" / "rows.csv"
    lines = rows.read_text().splitlines(keepends=True)
    chosen = [*sets(tmp_path), "restart=never"]
    match what:
        case "a value that is none":
            lines[3] = "nan," + lines[3].partition(",")[2]
            rows.write_text("".join(lines))
        case "an empty folder":
            rows.unlink()
        case "one sample and BatchNorm":
            rows.write_text("".join(lines[:2]))
            chosen.append("model=tests.unit.learning.nets:rows")
        case _:
            chosen += ["data.validation=0.2", "evaluate.metric=r2"]
    words, code = BAD[what]
    done = hierfl("run", *arguments(chosen), "--out", str(tmp_path / "run"))
    assert done.returncode == code, done.stderr
    assert words in done.stderr
    assert "Traceback" not in done.stderr and len(done.stderr.splitlines()) < 40
    assert not nodes(tmp_path / "run")
