"""With each feature, a run on logs with glitches is a run on logs with medians in their place."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.support.suite.expected_warnings import GLITCHES, allow_warnings
from tests.truth import properties
from tests.truth.answers import predict_with_command
from tests.truth.features import (
    ALLOW_WARNINGS_OF_FEATURES,
    FEATURES,
    describe_case,
    fits_case,
    is_noisy,
    make_plain_case,
    parse_choices,
)
from tests.truth.federation import BASE_KEYS, train
from tests.truth.problems import COLUMNS, Problem, make_other_notation

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("isolate_runs"),
    ALLOW_WARNINGS_OF_FEATURES,
    allow_warnings(GLITCHES),
]

COLUMN = COLUMNS.index("c")

GLITCH = 2.0**20

OTHER_CHOICES = parse_choices("reader=images reader=sound standardize=none alarms=on")
"""The first three have no standardized readings, and alarms have a test of their own."""


class ProblemWithGlitches(Problem):
    """The devices train on files with three glitches each, whose true values are the median."""

    def _draw_log(self, name, seed):
        log = super()._draw_log(name, seed)
        # So many rows share the median that it stays if a run has only some of the rows.
        order = log.values[:, COLUMN].argsort()
        middle = order[self.rows * 5 // 12 : self.rows * 7 // 12]
        log.values[middle, COLUMN] = log.values[order[self.rows // 2], COLUMN]
        return log

    def list_glitch_rows(self, name):
        column = self.logs[name].values[:, COLUMN]
        return np.flatnonzero(column == np.median(column))[[2, 6, 10]]

    def add_glitches(self):
        """Return a problem whose logs have the glitches, also for `predict`."""
        problem = Problem(self.case, self.notation)
        problem.logs = dict(self.logs)
        for name in self.devices:
            values = self.logs[name].values.copy()
            values[self.list_glitch_rows(name), COLUMN] = GLITCH
            problem.logs[name] = replace(self.logs[name], values=values)
        return problem

    def write_node_files(self, folder, rows=None):
        self.add_glitches().write_node_files(folder, rows)


def make_case(name, value):
    """Return the case of one choice; if possible a regression, which a glitch harms most."""
    choices = {"window": "on"} if name == "forecast" else {}
    if value != "recordings" and fits_case(name, value, {"task": "regression"}):
        choices["task"] = "regression"
    return make_plain_case(frozenset({**choices, name: value}.items()))


CASES = [
    make_case(name, value)
    for name, feature in FEATURES.items()
    for value in feature.values
    if value != feature.plain_value and (name, value) not in OTHER_CHOICES
]


@pytest.mark.parametrize("case", CASES, ids=describe_case)
def test_a_glitch_counts_as_the_median(case, tmp_path, launchers, monkeypatch):
    if case["overlap"] == "on":  # after eight rounds, r2 varies by 0.07 also without glitches
        monkeypatch.setitem(BASE_KEYS, "algorithm.rounds", 24)
    problem = ProblemWithGlitches(case, make_other_notation(case))
    trained = train(problem, tmp_path / "runs", launchers)
    properties.check_easy_problem_is_learnt(trained)
    if not is_noisy(case):  # then the glitches stay, and their gradients are clipped
        properties.check_reported_metrics(trained)
        properties.check_adaptation(trained)
    properties.check_all_forms_agree(trained, properties.HAS_ONNX and case["adapt"] == "on")
    properties.check_held_out_samples_are_unseen(trained)


@pytest.mark.parametrize("reader", ["csv", "npz"])
def test_glitches_have_the_highest_scores_of_an_alarm(reader, tmp_path, launchers):
    case = make_plain_case(parse_choices(f"task=reconstruction alarms=on reader={reader}"))
    problem = ProblemWithGlitches(case, make_other_notation(case))
    trained = train(problem, tmp_path / "runs", launchers)
    with_glitches = replace(trained, problem=problem.add_glitches())
    scores = predict_with_command(with_glitches, trained.model_path, "pi-1")
    far_rows = np.flatnonzero(scores > 1000 * np.median(scores))
    assert [*far_rows] == [*problem.list_glitch_rows("pi-1")]
