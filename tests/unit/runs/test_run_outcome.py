"""All views of a run show the same model, score, slow devices, failure and payload."""

import json
import pickle
import re
from datetime import UTC
from html import unescape

import pytest

import hierfl
from hierfl.cloud.views.page import content
from hierfl.cloud.views.page.finished import FinishedRunState
from hierfl.cloud.views.page.result import ResultSerializer
from hierfl.cloud.views.summary import format_summary_lines
from hierfl.config import load_config
from hierfl.deploy.launcher.dead_nodes import record_death_events
from hierfl.deploy.ssh.survey import HubRuns
from hierfl.records.events import RunEvent, append_event
from hierfl.records.metrics import RoundMetrics
from hierfl.records.run_models import find_run_model, prefers_best_model
from hierfl.records.summary import Summary
from hierfl.report.page import render_report
from hierfl.runs.model_choice import choose_model
from hierfl.runs.outcome import RunOutcome
from hierfl.runs.repeated import format_run_history
from hierfl.runs.results import Metrics
from hierfl.runs.status import format_status, read_status

FIGURES = [
    {"accuracy": 0.5, "f1": 0.25},
    {"accuracy": 0.875, "f1": 0.75},
    {"accuracy": 0.625, "f1": 0.5},
]


def count_bytes(each):
    return {"device_up": 3 * each, "device_down": 3 * each, "edge_up": 1, "edge_down": 1}


def write_finished_run(folder, *sets, line_values=None, **summary_values):
    folder.mkdir(exist_ok=True)
    config = load_config(None, ["edges=[{name: a, devices: 3}]", "algorithm.rounds=3", *sets])
    (folder / "config.yaml").write_text(config.to_yaml())
    lines = [
        RoundMetrics(
            number,
            5 * number,
            float(number),
            figures,
            0.5,
            0.1,
            count_bytes(number * 10**5),
            {"a": 3},
            **line_values or {},
        )
        for number, figures in enumerate(FIGURES, 1)
    ]
    (folder / "metrics.jsonl").write_text(
        "".join(f"{json.dumps(line.to_json())}\n" for line in lines)
    )
    # The last model goes down after the last line.
    sent = count_bytes(310_000)
    summary = Summary(
        "ef-muon", "mlp", 8, 3, 1, 3, 15, FIGURES[-1], 3.0, 5.0, "ab", sent, **summary_values
    )
    (folder / "summary.json").write_text(json.dumps(summary.to_json()))
    (folder / "model.safetensors").write_text("last")
    return folder


def add_best_model(folder, **keys):
    (folder / "best.safetensors").write_text("best")
    (folder / "best.json").write_text(json.dumps({"round": 2, "metrics": FIGURES[1], **keys}))


def read_report(folder):
    html = render_report([hierfl.load_run(folder)])
    return re.sub(r"\|+", "|", unescape(re.sub(r"<[^>]*>", "|", html)))


def show_page(folder):
    state = FinishedRunState(load_config(folder / "config.yaml"), folder)
    result = ResultSerializer(state).serialize()
    return content.build_full_state(state), result


def test_every_view_leads_with_the_best_model(tmp_path):
    folder = write_finished_run(tmp_path / "1", best={"round": 2, "accuracy": 0.875})
    add_best_model(folder)
    run = hierfl.load_run(folder)
    page, result = show_page(folder)
    leads = [
        [*format_summary_lines(run.outcome.summary, folder)][2],
        page["now"]["notice"]["title"],
        read_report(folder).partition("After 3 rounds")[2],
        format_status(read_status(folder))[0],
        repr(run),
    ]
    assert [re.search(r"[\d.]+%", lead)[0] for lead in leads] == ["87.50%"] * 5
    assert page["now"]["best"]["accuracy"] == run.outcome.score == 0.875
    assert "accuracy 0.875" in format_run_history(tmp_path)[0]
    assert result["files"] == [f"Model: {folder / 'best.safetensors'}"]
    assert result["checksums"][0].startswith("SHA-256 of best.safetensors")
    assert run.outcome.model.file.name == choose_model(folder, best=True).file


def test_a_hash_beside_the_best_score_is_said_to_be_the_last_models(tmp_path):
    add_best_model(write_finished_run(tmp_path, best={"round": 2, "accuracy": 0.875}))
    run = hierfl.load_run(tmp_path)
    lines = [*format_summary_lines(run.outcome.summary, tmp_path)]
    assert "of the last round's weights" in lines[-3] and lines[-2] == "model ab"
    assert "hash of the last weights" in run._repr_html_()


def test_the_run_of_an_app_shows_its_own_metrics_and_no_planned_rounds(tmp_path):
    edges = "edges=[{name: a, devices: 3}]"
    config = load_config(None, [edges, f"app.path={tmp_path}"])
    summary = Summary(rounds=2, figures={"eval_acc": 0.75}).to_json()
    text = repr(hierfl.Run(tmp_path, config, Metrics([]), summary))
    assert text.endswith("1 edge and 3 devices; eval_acc 0.7500)")


@pytest.mark.parametrize("is_preferred", [False, True])
def test_the_best_model_counts_but_starts_a_run_only_if_it_is_preferred(tmp_path, is_preferred):
    add_best_model(write_finished_run(tmp_path), is_preferred=is_preferred)
    assert find_run_model(tmp_path) == RunOutcome.from_folder(tmp_path).model.file
    assert find_run_model(tmp_path).name == "best.safetensors"
    assert prefers_best_model(tmp_path) == choose_model(tmp_path, None).is_best == is_preferred


def test_the_chosen_metric_leads_history_and_charts(tmp_path):
    folder = write_finished_run(tmp_path / "1", "evaluate={metric: f1, mode: max}")
    assert format_run_history(tmp_path)[0].endswith(": f1 0.5, accuracy 0.625")
    charts = content.render_charts(hierfl.load_run(folder).metrics, "f1")["round"]
    assert charts.index("f1") < charts.index("accuracy")
    assert show_page(folder)[0]["first_metrics"][0] == "f1"


def test_an_outline_without_settings_and_lines_has_the_same_result(tmp_path):
    write_finished_run(tmp_path, "evaluate={metric: f1, mode: max}", main_metric="f1")
    add_best_model(tmp_path)
    for name in ("config.yaml", "metrics.jsonl", "best.safetensors"):
        (tmp_path / name).write_text("")
    outcome = RunOutcome.from_folder(tmp_path)
    assert (outcome.main_metric, outcome.score, outcome.model.round) == ("f1", 0.75, 2)


@pytest.mark.parametrize(("sha256", "round_", "score"), [("ab", 3, None), ("", 2, 0.875)])
def test_only_an_app_takes_the_score_of_an_earlier_round(tmp_path, sha256, round_, score):
    lines = [{"round": 2, "metrics": FIGURES[1]}, {"round": 3}]
    outcome = RunOutcome(tmp_path, Summary(rounds=3, model_sha256=sha256), lines)
    assert (outcome.model.round, outcome.score) == (round_, score)
    assert outcome.final_columns.get("accuracy") == score


def test_the_payload_of_a_device_includes_the_last_model(tmp_path):
    write_finished_run(tmp_path)
    assert RunOutcome.from_folder(tmp_path).device_payload == 620_000
    assert "by a device|620 kB" in read_report(tmp_path)
    row = hierfl.Comparison({"a": [hierfl.load_run(tmp_path)]}).table()[0]
    assert row["bytes"] == 620_000


def test_a_late_device_stands_out_although_the_others_are_as_busy(tmp_path):
    answers = {"a-0": 0.01, "a-1": 0.1, "a-2": 0.01}
    costs = {
        "nodes": {name: {"answer_s": each, "gradient_s": each} for name, each in answers.items()}
    }
    share = {"ballots": 15, "counted_share": 1.0, "data_share": 0.33}
    sets = ("quorum.devices=0.6", "quorum.late=count")
    shares = dict.fromkeys(answers, share)
    write_finished_run(tmp_path, *sets, line_values={"node_costs": costs}, device_shares=shares)
    rows = [
        f"{number},{name},device,train,{0.9 if name == 'a-1' else 0.95},0.01,0.04,,,,,,,,a,\n"
        for number in (1, 2, 3)
        for name in answers
    ]
    header = "round,node,role,phase,compute_s,transfer_s,wait_s,bytes_up,bytes_down,cpu_s,memory,"
    header += "celsius,throttled,joules,parent,estimated\n"
    (tmp_path / "nodes.csv").write_text(header + "".join(rows))
    assert RunOutcome.from_folder(tmp_path).slow_devices == {"a-1": pytest.approx(10)}
    report = read_report(tmp_path)
    assert "The slowest device is a-1, because of its computing" in report
    assert "A step takes it 10 times as long" in report
    assert "No device stands out" not in report


def write_status(folder, **device):
    node = {"name": "a-1", "state": "attached", "since": 1e9, "why": ""}
    edges = [node | {"name": "a", "devices": [node | device]}]
    status = {"name": "x", "training": True, "round": 1, "rounds": 3, "figures": "", "edges": edges}
    (folder / "status.json").write_text(json.dumps(status | {"written": 1e9, "seconds": 2.0}))


@pytest.mark.parametrize(
    ("cause", "node", "shown"),
    [
        ("a: a-1: KeyError: 7", "a-1", "a-1: KeyError: 7"),
        ("the disk is full", "", "the disk is full"),
    ],
)
def test_a_device_is_blamed_only_for_its_own_error(tmp_path, cause, node, shown):
    write_finished_run(tmp_path)
    (tmp_path / "summary.json").unlink()
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/failure.txt").write_text(cause)
    write_status(tmp_path, state="abstaining", why="KeyError: 7")
    assert RunOutcome.from_folder(tmp_path).failure.node == node
    status = "\n".join(format_status(read_status(tmp_path)))
    assert f"the run has failed: {shown}" in status
    assert bool(re.search("a-1 +failed", status)) == bool(node)
    assert f"has failed: {shown}" in read_report(tmp_path)
    assert HubRuns("runs", tmp_path, frozenset(), 0.0, UTC).find_last_failure().cause == shown


def test_an_outage_has_its_cause_and_its_length_across_a_restart(tmp_path, monkeypatch):
    write_finished_run(tmp_path)
    (tmp_path / "summary.json").unlink()
    write_status(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("time.time", lambda: 1e9 + 1)
        record_death_events(tmp_path, ["a-1"], "ended with signal SIGKILL")
    append_event(tmp_path, RunEvent(2.0, "cloud", "goes on", True, 1e9 + 22, "restart", 1e9 + 2))
    append_event(tmp_path, RunEvent(2.5, "a-1", "is there", False, 1e9 + 31, "back"))
    assert [outage for _, outage in RunOutcome.from_folder(tmp_path).events] == [None, 20, 30]
    report = read_report(tmp_path)
    assert "a-1|ended with signal SIGKILL" in report
    assert re.search(r"goes on\|20(\.0)? s", report)


def test_a_pickled_run_has_no_outcome(tmp_path):
    run = hierfl.load_run(write_finished_run(tmp_path))
    assert run.outcome.score == 0.625
    assert b"RunOutcome" not in pickle.dumps(run)
    assert pickle.loads(pickle.dumps(run)).outcome.score == 0.625
