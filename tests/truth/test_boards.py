"""Federations with boards have the properties of `properties.py`, and so have their flash files.

Boards are no column of the covering array: they need processes, and refuse most other features.
"""

from __future__ import annotations

import json
import subprocess
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import hierfl
from tests.support.boards.boards import BEST_COMMAND, hierfl_micro
from tests.truth import properties
from tests.truth.answers import predict_with_command
from tests.truth.features import make_plain_case, parse_choices
from tests.truth.federation import Trained, train
from tests.truth.problems import COLUMNS, NEW, Problem, make_other_notation

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

BOARDS = ("pi-1", "pi-3")

PREDICT_PROGRAM = """
import json, sys
sys.path.append(".")
import hierfl_micro
model = hierfl_micro.load_model()
for line in open("new.jsonl"):
    print(json.dumps(model.predict(json.loads(line))))
"""


def make_problem(choices: str, is_noise: bool = False) -> Problem:
    case = make_plain_case(parse_choices(choices))
    notation = replace(make_other_notation(case), is_screened=False)  # see test_given_rows.py
    # The last offset belongs to a timestamp, for which a board's float32 is too coarse.
    return Problem(case, replace(notation, offsets=(*notation.offsets[:-1], 0)), is_noise)


def find_flash(trained: Trained, board: str) -> Path:
    """Return the folder with a board's last model; a worse model is not stored."""
    pattern = f"**/checkpoints/{board}.board/{hierfl_micro.MODEL_FILE}"
    return max(trained.model_path.glob(pattern)).parent


def check_boards_predict_like_the_run(trained: Trained) -> None:
    table = trained.problem.get_written_values(NEW).tolist()
    lines = [json.dumps(dict(zip(COLUMNS, row, strict=True))) + "\n" for row in table]
    expected = predict_with_command(trained, trained.model_path, NEW)
    for board in BOARDS:
        flash = find_flash(trained, board)
        (flash / "new.jsonl").write_text("".join(lines))
        output = subprocess.check_output([*BEST_COMMAND, "-c", PREDICT_PROGRAM], cwd=flash)
        answers = [json.loads(line) for line in output.splitlines()]
        if trained.problem.task == "classification":
            assert answers == [*expected]
        else:
            np.testing.assert_allclose(answers, expected, rtol=0, atol=1e-2 * expected.std())


def check_scaling_is_that_of_all_rows(trained: Trained) -> None:
    problem = trained.problem
    table = np.concatenate([problem.get_written_values(name) for name in problem.devices])
    facts = hierfl.load_model(trained.model_path).facts
    assert facts.columns == COLUMNS
    np.testing.assert_allclose((facts.mean - table.mean(0)) / table.std(0), 0, atol=1e-2)
    np.testing.assert_allclose(facts.deviation, table.std(0), rtol=1e-3)


@pytest.mark.parametrize(
    "choices",
    [
        "task=classification start_from=on keep_best=on algorithm=ef-muon",
        "task=regression repeat=on",
        "task=reconstruction standardize=none resume=on",
    ],
)
def test_a_case_with_boards_has_the_properties(choices, tmp_path, launchers):
    trained = train(make_problem(choices), tmp_path / "runs", launchers, boards=BOARDS)
    properties.check_easy_problem_is_learnt(trained)
    properties.check_reported_metrics(trained)
    check_boards_predict_like_the_run(trained)


def test_boards_score_noise_at_chance_and_report_their_moments(tmp_path, launchers):
    problem = make_problem("task=classification", is_noise=True)
    trained = train(problem, tmp_path / "runs", launchers, boards=problem.devices)
    properties.check_noise_scores_at_chance(trained)
    properties.check_reported_metrics(trained)
    check_scaling_is_that_of_all_rows(trained)
