"""Each pair of features has the five properties of `properties.py`, or is refused by name."""

from __future__ import annotations

from functools import cache
from itertools import combinations, product

import numpy as np
import pytest

from hierfl.errors import HierflError
from hierfl.learning.data.readers import images
from hierfl.learning.training import private_trainer, sample_gradients
from hierfl.learning.training.node_data import load_all_node_data
from hierfl.learning.training.setup import make_trainer
from hierfl.planning.plan import resolve_config
from tests.support.suite.expected_warnings import (
    NO_BETTER_THAN_BASELINE,
    allow_warnings,
)
from tests.truth import properties
from tests.truth.covering import build_covering_array
from tests.truth.features import (
    ALLOW_WARNINGS_OF_FEATURES,
    FEATURES,
    REFUSED,
    depends_on_clock,
    describe_case,
    make_plain_case,
    needs_processes,
    parse_choices,
    remove_processes,
)
from tests.truth.federation import make_topology, train
from tests.truth.problems import Problem, make_other_notation

CASES = build_covering_array()

QUICK_CHOICES = (
    "container=gzip missing=linear balance=on personal=on keep_best=on adapt=on minimums=on "
    "participation=on privacy=secure-sum algorithm=ef-muon batch_sizes=on",
    "task=regression window=on forecast=on standardize=device repeat=on regions=on quorum=on "
    "round_time=on strategy=on late_ballots=on",
    "task=reconstruction alarms=on partition=unbalanced evaluate_at=cloud overlap=on channel=on",
    "reader=npz encoder=on start_from=on mobility=on selection=on threads=on",
    "privacy=shared-noise balance=on",
    "resume=on joining=on failover=on strategy=on batch_sizes=on",
)
QUICK_CASES = [make_plain_case(parse_choices(text)) for text in QUICK_CHOICES]
"""A few cases in which each feature appears; `make test` runs those without processes."""

pytestmark = pytest.mark.usefixtures("isolate_runs")


@pytest.fixture(autouse=True)
def decode_each_picture_once(monkeypatch):
    """Save most of a run's time, which goes into decoding the same pictures for each batch."""
    monkeypatch.setattr(images, "read_image", cache(images.read_image))


@pytest.fixture(autouse=True)
def clip_pictures_in_one_pass(monkeypatch):
    """Save minutes in the private cases with pictures, which draw over 100,000 samples.

    hierfl clips the samples of any Dataset one by one, since a Dataset may mix a batch's samples.
    Ours does not, so one pass gives the same sum.
    """

    def choose_clipping(task, model, samples):
        if samples.runs_user_code and sample_gradients.is_linear_chain(task, model):
            return sample_gradients.sum_clipped_in_one_pass, sample_gradients.MAX_PASS_SAMPLES
        return sample_gradients.choose_clipping(task, model, samples)

    monkeypatch.setattr(private_trainer, "choose_clipping", choose_clipping)


UNSTABLE_CHOICES = parse_choices(
    "algorithm=hier-signsgd partition=classes selection=on participation=on privacy=off"
)
"""With these, a majority vote rests on a few devices that have two classes each."""


def train_both_notations(case, folder, launchers):
    problems = {"first": Problem(case), "second": Problem(case, make_other_notation(case))}
    return [train(problem, folder / name, launchers) for name, problem in problems.items()]


def check_properties(case, folder, launchers, with_onnx=properties.HAS_ONNX):
    if case["alarms"] == "on":  # `predict` then has the alarm's score instead of the error
        problem = Problem(case, make_other_notation(case))
        properties.check_alarms(train(problem, folder / "alarms", launchers))
        return
    plain = train(Problem(case), folder / "plain", launchers)
    properties.check_reported_metrics(plain)
    properties.check_shares_are_as_configured(plain)
    other = train(Problem(case, make_other_notation(case)), folder / "other", launchers)
    properties.check_reported_metrics(other)
    properties.check_adaptation(other)
    properties.check_all_forms_agree(other, with_onnx)
    properties.check_held_out_samples_are_unseen(other)
    properties.check_names_stay_in_their_tables(other)
    if case["task"] != "reconstruction":  # which has no labels
        noise = train(Problem(case, is_noise=True), folder / "noise", launchers)
        properties.check_noise_scores_at_chance(noise)
        properties.check_reported_metrics(noise)
    try:
        properties.check_easy_problem_is_learnt(plain)
        if depends_on_clock(case):
            properties.check_easy_problem_is_learnt(other)
            # These two runs differ in their steps too. In one process, only the notation differs.
            plain, other = train_both_notations(remove_processes(case), folder, launchers)
            properties.check_easy_problem_is_learnt(plain)
        properties.check_notation_does_not_matter(plain, other)
    except AssertionError:
        if case.items() >= UNSTABLE_CHOICES:
            pytest.xfail("most seeds miss the quality, with or without late ballots")
        raise


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, marks=pytest.mark.medium if needs_processes(case) else ())
        for case in QUICK_CASES
    ],
    ids=describe_case,
)
@ALLOW_WARNINGS_OF_FEATURES
def test_a_quick_case_has_the_properties_of_one_run(case, tmp_path, launchers):
    trained = train(Problem(case, make_other_notation(case)), tmp_path / "runs", launchers)
    if case["alarms"] == "on":
        properties.check_alarms(trained)
        return
    properties.check_easy_problem_is_learnt(trained)
    properties.check_reported_metrics(trained)
    properties.check_adaptation(trained)
    if case["personal"] == "on" or case["forecast"] == "on":
        properties.check_all_forms_agree(trained, with_onnx=False)  # an export takes seconds
    properties.check_held_out_samples_are_unseen(trained)
    properties.check_names_stay_in_their_tables(trained)


@pytest.mark.medium
def test_pictures_clipped_one_by_one_give_the_sum_of_one_pass(tmp_path, monkeypatch):
    """What hierfl does without `clip_pictures_in_one_pass`, on the pictures of the cases."""
    choices = parse_choices("task=reconstruction reader=images privacy=shared-noise")
    problem = Problem(make_plain_case(choices))
    problem.write_node_files(tmp_path / "data")
    config = resolve_config(make_topology(problem, tmp_path).config)
    by_node, facts = load_all_node_data(config)

    def sum_clipped_gradients():
        trainer = make_trainer(config, "pi-1", by_node["pi-1"], facts)
        return trainer._sum_clipped_gradients(np.arange(100), seed=0).numpy()

    in_one_pass = sum_clipped_gradients()
    monkeypatch.setattr(private_trainer, "choose_clipping", sample_gradients.choose_clipping)
    assert np.linalg.norm(in_one_pass) > config.privacy.clip
    np.testing.assert_allclose(sum_clipped_gradients(), in_one_pass, atol=1e-5)


def test_each_feature_is_in_a_quick_case():
    for name, feature in FEATURES.items():
        assert any(case[name] != feature.plain_value for case in QUICK_CASES), name


@pytest.mark.slow(cases=8)
@pytest.mark.timeout(1800)  # up to nine runs; with noise, each sample has a gradient of its own
@pytest.mark.parametrize("case", CASES, ids=describe_case)
@ALLOW_WARNINGS_OF_FEATURES
@allow_warnings(NO_BETTER_THAN_BASELINE)  # one of the runs has noise as its labels
def test_each_case_has_all_properties(case, tmp_path, launchers, caplog):
    if parse_choices("reader=images standardize=none encoder=off") <= case.items():
        # Three choices that are refused together: the model would get the pictures as bytes.
        with pytest.raises(HierflError, match=r"data\.standardize"):
            train(Problem(case), tmp_path / "refused", launchers)
        case = {**case, "standardize": "unset"}
    check_properties(case, tmp_path, launchers)
    assert "scores too well" not in caplog.text


@pytest.mark.medium
@ALLOW_WARNINGS_OF_FEATURES
@allow_warnings(NO_BETTER_THAN_BASELINE)  # one of the runs has noise as its labels
def test_personal_layers_on_the_smallest_shares_have_all_properties(tmp_path, launchers):
    """Six devices share one log, and windows with a missing value are dropped from it."""
    choices = parse_choices(
        "container=gzip window=on partition=function missing=drop personal=on evaluate_at=devices "
        "repeat=on mobility=on regions=on batch_sizes=on privacy=secure-sum"
    )
    check_properties(make_plain_case(choices), tmp_path, launchers, with_onnx=False)


@pytest.mark.some(16)
@pytest.mark.parametrize("pair", REFUSED, ids=lambda pair: describe_case(dict(sorted(pair))))
def test_a_pair_that_cannot_work_is_refused_by_name(pair, tmp_path, launchers):
    with pytest.raises(HierflError) as refusal:
        train(Problem(make_plain_case(pair)), tmp_path / "refused", launchers)
    assert REFUSED[pair] in refusal.value.message.replace(str(tmp_path), "")


@pytest.mark.slow
@pytest.mark.parametrize("choices", ["start_from=on", "start_from=on resume=on"])
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_the_metrics_leave_out_the_samples_that_an_earlier_run_has_learnt(
    choices, tmp_path, launchers
):
    """Fewer than 100 samples hold out exactly the share, so more rows can move the border."""
    problem = Problem(make_plain_case(parse_choices(choices)))
    trained = train(problem, tmp_path / "runs", launchers, earlier_rows=40)
    seen = {name: rows & trained.trained_on[name] for name, rows in trained.held_out.items()}
    assert any(seen.values())
    unseen = sum(len(rows - seen[name]) for name, rows in trained.held_out.items())
    assert trained.run.summary["evaluated_on"]["samples"] == unseen


def test_each_pair_is_either_in_a_case_or_refused():
    for first, second in combinations(FEATURES, 2):
        covered = {(case[first], case[second]) for case in CASES}
        for values in product(FEATURES[first].values, FEATURES[second].values):
            pair = frozenset(zip((first, second), values, strict=True))
            assert (values in covered) != (pair in REFUSED), sorted(pair)
