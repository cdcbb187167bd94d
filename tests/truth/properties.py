"""The five properties that each case must have. The truth is scikit-learn, or a formula."""

from __future__ import annotations

import json
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from sklearn import metrics
from sklearn.decomposition import PCA
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.preprocessing import StandardScaler

import hierfl
from tests.truth.answers import (
    ExportedModel,
    get_chosen_model,
    get_device_model,
    get_model_for,
    has_own_models,
    list_predicted_rows,
    predict_with_command,
    predict_with_python,
)
from tests.truth.features import FALSE_ALARMS, is_noisy
from tests.truth.federation import Trained
from tests.truth.problems import CLASS_SHARES, NEW, NURSES, Problem

MAX_QUALITY_GAP = 0.1
"""How far a model may be behind scikit-learn, on a scale from 0 (chance) to 1 (perfect)."""

MAX_NOTATION_GAP = 0.05
"""How much the quality may differ between notations, in which other samples are held out."""

MAX_NOISY_QUALITY_GAP = 0.2
"""`MAX_QUALITY_GAP` with differential privacy, which scikit-learn's model does not have."""

MAX_NOISE_STDS = 4
"""How far a noisy metric may be from the exact one, in the deviations that hierfl states for it."""

RowsByNode = dict[str, np.ndarray]
"""The last rows of some samples of each node."""

HAS_ONNX = all(find_spec(package) for package in ("onnx", "onnxscript", "onnxruntime"))


def check_noise_scores_at_chance(noise: Trained) -> None:
    """Labels that are noise score at chance."""
    _check_chance(noise, _get_reported_metrics(noise), _get_evaluated_rows(noise))
    for reported in noise.run.summary.get("adaptation", {}).get("metrics", {}).values():
        _check_chance(noise, reported, _get_device_rows(noise))


def _check_chance(noise: Trained, reported: dict[str, float], rows: RowsByNode) -> None:
    if noise.problem.task == "classification":
        count = sum(map(len, rows.values()))
        if noise.problem.is_shared:  # several devices may evaluate a sample
            count = len(noise.cloud_rows)
        chance = max(CLASS_SHARES) + 3 * np.sqrt(0.25 / count)
        assert reported["accuracy"] < chance + _get_noise_margin(reported, "accuracy")
    else:
        targets = _get_targets(noise, rows)
        errors = _limit_errors(noise, reported, targets - targets.mean())
        assert reported["mse"] > 0.9 * np.square(errors).mean() - _get_noise_margin(reported, "mse")


def _get_noise_margin(reported: dict[str, float], name: str) -> float:
    return MAX_NOISE_STDS * reported.get(f"{name}_noise_std", 0.0)


def _limit_errors(trained: Trained, reported: dict[str, float], errors: np.ndarray) -> np.ndarray:
    """Return a regression's errors as a noisy metric counts them: up to two deviations."""
    if "mse_noise_std" not in reported:
        return errors
    targets = _read_facts(trained).get("targets")
    deviation = np.sqrt(targets["m2"][0] / _count_known(targets)[0]) if targets else 1.0
    return errors.clip(-2 * deviation, 2 * deviation)


def _read_facts(trained: Trained) -> dict:
    return json.loads((trained.run.folder / "facts.json").read_text())


def _count_known(moments: dict) -> np.ndarray:
    return moments["count"] - np.array(moments.get("missing") or [0] * len(moments["mean"]))


def check_held_out_samples_are_unseen(trained: Trained) -> None:
    """No run has trained on a held-out sample: the exact form of the check with noise."""
    for name in trained.problem.devices:
        assert trained.held_out[name], name
        assert not trained.held_out[name] & trained.trained_on[name], name


def check_shares_are_as_configured(trained: Trained) -> None:
    """The devices' parts of a partitioned data set are disjoint, and are what their kind says."""
    kind = trained.problem.case["partition"]
    if kind == "own":
        return
    sizes = [len(rows) for rows in trained.shares.values()]
    used = set().union(*trained.shares.values())
    assert len(used) == sum(sizes) and used.isdisjoint(trained.cloud_rows)
    if kind == "classes":
        assert {len(_list_share_classes(trained, name)) for name in trained.shares} == {2}
    elif kind == "unbalanced":
        assert max(sizes) > 1.2 * min(sizes)
    else:
        assert max(sizes) - min(sizes) <= 1


def check_reported_metrics(trained: Trained) -> None:
    """The reported metrics equal scikit-learn's for `predict` on the held-out samples."""
    summary = trained.run.summary
    if "reason" in summary.get("worse_than_former", {}):
        # A device that joins late has not evaluated the last model, so the run has no comparison.
        assert trained.problem.case["joining"] == "on", summary["worse_than_former"]
        assert not summary.get("metrics")
        return
    reported = _get_reported_metrics(trained)
    rows = _get_evaluated_rows(trained)
    problem = trained.problem
    has_former_model = "worse_than_former" in trained.run.summary
    if has_former_model and problem.task == "reconstruction" and problem.is_shared:
        _check_error_in_new_units(trained, reported, rows)
    else:
        _check_metrics(trained, reported, rows)


def _check_error_in_new_units(
    trained: Trained, reported: dict[str, float], evaluated: RowsByNode
) -> None:
    """A run compares both models in its own deviations; `predict` uses the older run's deviations.

    Each input's error is thus multiplied by the ratio of two variances, and their mean by a
    factor between the least and the greatest ratio.
    """
    former = hierfl.load_model(trained.model_path).facts
    new = hierfl.load_model(trained.run.folder).facts
    ratios = np.ones(1)
    if trained.problem.case["standardize"] != "none":
        ratios = np.square(former.deviation / new.deviation)
    errors = [
        predict_with_command(trained, get_model_for(trained, name), name)[rows]
        for name, rows in evaluated.items()
    ]
    error = np.concatenate(errors).mean()
    margin = 1e-3 * error + _get_noise_margin(reported, "mse")
    assert error * ratios.min() - margin <= reported["mse"] <= error * ratios.max() + margin


def check_adaptation(trained: Trained) -> None:
    """With `adapt`, the common model's figures are true, and no device has a worse model."""
    problem = trained.problem
    if problem.case["adapt"] == "off" or "worse_than_former" in trained.run.summary:
        return
    record = trained.run.summary["adaptation"]
    rows = _get_device_rows(trained)
    # With `overlap`, devices end with their edge's last model, as the manual says.
    get_model = get_device_model if problem.case["overlap"] == "on" else get_model_for
    devices = problem.devices
    if _has_late_device_missed_best_model(trained):
        *devices, late = devices
        del rows[late]
        log = (trained.run.folder / "logs" / f"{late}.log").read_text()
        assert f"{late} has missed the" in log
    if not is_noisy(problem.case):
        assert sum(record["uses"].values()) == len(devices)
        _check_metrics(trained, record["metrics"]["common"], rows, get_model)
    else:
        assert not (record["metrics"] or record["uses"] or record["samples"])
    for name in devices:
        chosen = get_chosen_model(trained, name)
        description = json.loads((chosen / "model.json").read_text())
        reported = description["adaptation"]["metrics"]["common"]
        _check_metrics(trained, reported, {name: rows[name]}, get_model)
        if description["holds"] != "common":
            own, common = (
                _score_answers(
                    problem, predict_with_command(trained, model, NEW)[problem.list_sample_rows()]
                )
                for model in (chosen, get_device_model(trained, name))
            )
            assert own > common - MAX_QUALITY_GAP, (name, own, common)


def _has_late_device_missed_best_model(trained: Trained) -> bool:
    """Return whether the late device has joined after the round that began with the best model.

    No edge of `hierfl run` offers that model afterwards. The summary then lacks the device, and
    says so. How late the device is depends on the machine's speed.
    """
    problem = trained.problem
    run = trained.run
    if problem.case["joining"] == "off" or "best" not in run.summary:
        return False
    first_rounds = range(1, run.summary["best"]["round"] + 2)
    absent = {line["round"]: line.get("absent", ()) for line in run.metrics}
    was_absent = all(problem.devices[-1] in absent.get(number, ()) for number in first_rounds)
    # A device that joins within that round is absent from it too, but gets its model.
    counted = sum(run.summary["adaptation"]["uses"].values())
    return was_absent and counted == len(problem.devices) - 1


def _check_metrics(
    trained: Trained, reported: dict[str, float], evaluated: RowsByNode, get_model=get_model_for
) -> None:
    problem = trained.problem
    answers = []
    targets = _get_targets(trained, evaluated)
    for name, rows in evaluated.items():
        answers += [*predict_with_command(trained, get_model(trained, name), name)[rows]]
    if problem.task == "classification":
        expected = {"accuracy": metrics.accuracy_score(targets, answers)}
    elif problem.task == "regression":
        answers = targets + _limit_errors(trained, reported, np.array(answers) - targets)
        expected = {
            "mse": metrics.mean_squared_error(targets, answers),
            "mae": metrics.mean_absolute_error(targets, answers),
            "r2": metrics.r2_score(targets, answers),
        }
    else:
        expected = {
            "mse": np.mean(np.minimum(answers, 4 if "mse_noise_std" in reported else np.inf))
        }
    names = expected.keys() & reported.keys()
    assert trained.run.config.evaluate.metric in names
    for name in names:
        margin = 1e-5 + _get_noise_margin(reported, name)
        assert reported[name] == pytest.approx(expected[name], rel=1e-3, abs=margin), (
            f"{name} is reported as {reported[name]}, but is {expected[name]}"
        )


def check_all_forms_agree(trained: Trained, with_onnx: bool = HAS_ONNX) -> None:
    """The run folder, each device's model, `load_model`, .pt and ONNX give the same answers."""
    problem = trained.problem
    rows = problem.list_sample_rows()
    model = get_model_for(trained, problem.devices[0])
    exported = ExportedModel(trained, model)
    forms = {
        "load_model": predict_with_python(problem, model),
        ".pt": exported.predict_with_state_dict(),
    }
    if with_onnx:
        forms[".onnx"] = exported.predict_with_onnx()
        forms["folder"] = predict_with_command(trained, exported.export("folder"), NEW)[rows]
    # Of devices that share one model, only the late one writes it: `hierfl run` starts the others.
    has_late_model = problem.case["joining"] == "on" and problem.case["repeat"] == "off"
    if has_late_model and not has_own_models(problem):
        late_model = get_device_model(trained, problem.devices[-1])
        forms["device"] = predict_with_command(trained, late_model, NEW)[rows]
    expected = predict_with_command(trained, model, NEW)[rows]
    for form, answers in forms.items():
        if problem.task == "classification":
            assert [*map(str, answers)] == [*expected], form
        else:
            tolerance = 1e-3 * expected.std()
            np.testing.assert_allclose(answers, expected, rtol=0, atol=tolerance, err_msg=form)


def check_alarms(trained: Trained) -> None:
    """Held-out samples give the threshold, and readings without their relations exceed it."""
    problem = trained.problem
    device = problem.devices[0]
    is_common = problem.is_shared and not has_own_models(problem)
    model = trained.model_path if is_common else get_chosen_model(trained, device)
    rows = list_predicted_rows(trained, model, device)
    scores = [float(rows[row]["mse"]) for row in trained.held_out[device]]
    threshold = np.quantile(scores, 1 - FALSE_ALARMS, method="weibull")
    for row in (row for row in rows if row["mse"]):
        assert float(row["threshold"]) == pytest.approx(threshold, rel=1e-3)
        if row["mse"] != row["threshold"]:  # the six printed digits cannot order a near tie
            assert int(row["alarm"]) == (float(row["mse"]) > float(row["threshold"]))
    for is_noise, lowest, highest in ((False, 0, 3 * FALSE_ALARMS), (True, 0.95, 1)):
        new = replace(trained, problem=Problem(problem.case, problem.notation, is_noise))
        rows = list_predicted_rows(new, model, NEW)
        share = np.mean([int(rows[row]["alarm"]) for row in problem.list_sample_rows()])
        assert lowest <= share <= highest, (is_noise, share)


def check_notation_does_not_matter(plain: Trained, other: Trained) -> None:
    """Column order, units, offsets, class names, files, totals and codes keep the quality."""
    # A shared data set has a third of the samples, and the notation also changes the shares.
    # Other values also draw other noise.
    varies = plain.problem.is_shared or is_noisy(plain.problem.case)
    max_gap = _choose_quality_gap(plain.problem) if varies else MAX_NOTATION_GAP
    qualities = (measure_quality(plain), measure_quality(other))
    assert qualities[1] == pytest.approx(qualities[0], abs=max_gap), qualities


def check_names_stay_in_their_tables(trained: Trained) -> None:
    """No file of a run has a name from a column that is no input."""
    for file in filter(Path.is_file, trained.model_path.rglob("*")):
        content = file.read_bytes()
        assert not any(name.encode() in content for name in NURSES), file


def check_easy_problem_is_learnt(trained: Trained) -> None:
    """An easy problem is learnt nearly as well as by scikit-learn on the pooled data."""
    reference = _fit_reference(trained.problem)
    assert reference > 0.8, "the problem is not easy"
    quality = measure_quality(trained)
    assert quality > reference - _choose_quality_gap(trained.problem), (quality, reference)


def _choose_quality_gap(problem: Problem) -> float:
    return MAX_NOISY_QUALITY_GAP if is_noisy(problem.case) else MAX_QUALITY_GAP


def measure_quality(trained: Trained) -> float:
    """Return the quality of `predict` on new samples: 0 is chance, and 1 is perfect."""
    problem = trained.problem
    answers = predict_with_command(trained, get_model_for(trained, problem.devices[0]), NEW)
    if problem.case["partition"] == "classes" and has_own_models(problem):
        # A device's own model knows only its classes, so a device that has the class answers.
        targets = np.roll(problem.get_written_targets(NEW), -problem.horizon)
        for name in problem.devices:
            own_answers = predict_with_command(trained, get_model_for(trained, name), NEW)
            is_known = np.isin(targets, _list_share_classes(trained, name))
            answers = np.where(is_known, own_answers, answers)
    answers = answers[problem.list_sample_rows()]
    if problem.task == "reconstruction" and is_noisy(problem.case) and not problem.is_shared:
        return 1 - answers.mean() / _compute_scaled_variance(trained)
    return _score_answers(problem, answers)


def _compute_scaled_variance(trained: Trained) -> float:
    """Like `_compute_input_variance`, for inputs that were scaled by estimates with noise."""
    facts = _read_facts(trained)
    if "inputs" not in facts:
        return _compute_input_variance(trained.problem)
    features = trained.problem.get_row_features(NEW)
    columns = facts.get("columns") or ()
    if not features.keys() >= {*columns}:  # the numbers of a vector are named by their position
        columns = ()
    variances = np.array([features[name].var() for name in columns or features])
    used = np.array(facts["inputs"]["m2"]) / np.maximum(_count_known(facts["inputs"]), 1)
    return float(
        np.mean(variances / np.repeat(np.where(used, used, 1), len(variances) // len(used)))
    )


def _get_evaluated_rows(trained: Trained) -> RowsByNode:
    """Return the samples that the reported metrics are about."""
    if trained.problem.cloud_has_data:
        return {"cloud": np.array(sorted(trained.cloud_rows))}
    return _get_device_rows(trained)


def _get_device_rows(trained: Trained) -> RowsByNode:
    """Return the samples on which the devices evaluate."""
    problem = trained.problem
    evaluated = {name: np.array(sorted(rows)) for name, rows in trained.held_out.items()}
    if problem.is_shared and problem.task == "classification":
        for name, rows in evaluated.items():  # a device evaluates on the classes of its share
            targets = problem.get_written_targets(name)[rows + problem.horizon]
            evaluated[name] = rows[np.isin(targets, _list_share_classes(trained, name))]
    return evaluated


def _list_share_classes(trained: Trained, name: str) -> np.ndarray:
    rows = np.array([*trained.shares[name]]) + trained.problem.horizon
    return np.unique(trained.problem.get_written_targets(name)[rows])


def _get_targets(trained: Trained, rows: RowsByNode) -> np.ndarray:
    problem = trained.problem
    return np.concatenate(
        [problem.get_written_targets(name)[rows[name] + problem.horizon] for name in rows]
    )


def _get_reported_metrics(trained: Trained) -> dict[str, float]:
    """Return the metrics that the run reports for the model that `predict` uses."""
    summary = trained.run.summary
    if worse := summary.get("worse_than_former"):
        former = json.loads((trained.run.folder / "former.json").read_text())
        if "reason" in worse:  # the two models were not compared
            return former
        return former | {worse["metric"]: worse["former"]}
    if not trained.run.config.evaluate.keep_best:
        return summary
    (line,) = (line for line in trained.run.metrics if line["round"] == summary["best"]["round"])
    return line["metrics"] | summary["best"]


def _score_answers(problem: Problem, answers: np.ndarray) -> float:
    targets = _get_sample_targets(problem, NEW)
    if problem.task == "classification":
        balanced = problem.case["balance"] == "on"
        chance = 1 / len(CLASS_SHARES) if balanced else max(CLASS_SHARES)
        score = metrics.balanced_accuracy_score if balanced else metrics.accuracy_score
        return (score(targets, answers) - chance) / (1 - chance)
    if problem.task == "regression":
        return metrics.r2_score(targets, answers)
    return 1 - answers.mean() / _compute_input_variance(problem)


def _fit_reference(problem: Problem) -> float:
    """Return the quality of scikit-learn's linear model, fitted to all devices' samples."""
    inputs = np.concatenate([_get_sample_inputs(problem, name) for name in problem.devices])
    targets = np.concatenate([_get_sample_targets(problem, name) for name in problem.devices])
    scaler = StandardScaler(with_std=problem.case["standardize"] != "none").fit(inputs)
    inputs = scaler.transform(inputs)
    new_inputs = scaler.transform(_get_sample_inputs(problem, NEW))
    if problem.task == "reconstruction":
        projection = PCA(2 * problem.window).fit(inputs)
        errors = projection.inverse_transform(projection.transform(new_inputs)) - new_inputs
        return _score_answers(problem, np.square(errors).mean(1))
    model = LinearRegression()
    if problem.task == "classification":
        weights = "balanced" if problem.case["balance"] == "on" else None
        model = LogisticRegression(class_weight=weights)
    return _score_answers(problem, model.fit(inputs, targets).predict(new_inputs))


def _compute_input_variance(problem: Problem) -> float:
    """Return the mean variance of what the model receives: the error of a constant output."""
    if problem.case["standardize"] != "none":
        return 1.0
    return _get_sample_inputs(problem, NEW).var(0).mean()


def _get_sample_inputs(problem: Problem, name: str) -> np.ndarray:
    windows = problem.stack_windows(np.stack([*problem.get_row_features(name).values()], 1))
    return windows.reshape(len(windows), -1)


def _get_sample_targets(problem: Problem, name: str) -> np.ndarray:
    return problem.get_written_targets(name)[problem.list_sample_rows() + problem.horizon]
