"""`hierfl deploy fetch` lists the runs of its folder, so that they can be told apart."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import yaml

from hierfl.report.run_series import format_series
from tests.unit.deploy.ssh.shelf import describe_model, write_file
from tests.unit.run_folders import write_run

FETCH = ("deploy", "fetch", "tree.yaml", "--out", "out")


def read_rows(printed: str) -> list[list[str]]:
    rows = [re.split(r"  +", line.strip()) for line in printed.splitlines()]
    return [row for row in rows if row[0].isdigit()]


def test_each_run_has_its_time_score_and_change_also_if_nothing_is_new(shelf, hierfl) -> None:
    metrics = write_run(Path("example"), [0.5]) / "metrics.jsonl"
    for number, rate, network in ((1, 0.001, "a"), (2, 0.01, "a"), (3, 0.01, "b")):
        run = shelf.finish_run(number, describe_model(f"m{number}"), best=0.6 + number / 10)
        shutil.copy(metrics, run)
        with (run / "config.yaml").open("a") as config:
            config.write(f"algorithm: {{lr: {rate}}}\n")
        write_file(run / "code.json", {"files": {"net.py": network}, "changed_on_resume": []})
    rows = read_rows(hierfl(*FETCH).out)
    assert [row[0] for row in rows] == ["1", "2", "3"]
    assert all(re.search(r"\d\d:\d\d", row[1]) for row in rows)
    assert [row[2].split()[1] for row in rows] == ["70.00%", "80.00%", "90.00%"]
    assert [row[3] for row in rows[1:]] == ["algorithm.lr=0.01", "net.py changed"]
    assert read_rows(hierfl(*FETCH).out) == rows


def test_an_apps_runs_are_listed_with_its_evaluation(tmp_path) -> None:
    run = write_run(tmp_path / "1", [0.5])
    config = yaml.safe_load((run / "config.yaml").read_text())
    write_file(
        run / "config.yaml", yaml.safe_dump({"edges": config["edges"], "app": {"path": "app"}})
    )
    row = json.loads((run / "metrics.jsonl").read_text())
    del row["accuracy"], row["loss"]
    row |= {"train_loss": 0.4, "eval_loss": 0.25, "eval_acc": 0.9}
    write_file(run / "metrics.jsonl", f"{json.dumps(row)}\n")
    write_file(run / "summary.json", json.dumps({"rounds": 1, "bytes": row["bytes"]}))
    (listed,) = read_rows("\n".join(format_series(tmp_path)))
    assert listed[2] == "eval_acc 0.9000, eval_loss 0.2500"
