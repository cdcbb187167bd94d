"""Converts a board's reply to `EVALUATE` to the sums that other devices report."""

from __future__ import annotations

import math

import numpy as np

from hierfl.clients.micro.board_data import BoardData
from hierfl.clients.micro.model_setup import compute_class_weights, compute_scaling
from hierfl.config import Config
from hierfl.datastats.facts import Facts, Float64
from hierfl.errors import PayloadError
from hierfl.protocol.evaluation_sums import EvaluationSums
from hierfl.protocol.vectors import vector_from_bytes, view_finite_vector


def parse_evaluation(config: Config, facts: Facts, data: BoardData, reply: bytes) -> EvaluationSums:
    """Return the sums that the built-in task would have computed of a board's held-out rows.

    Args:
        config: the configuration.
        facts: the summary of all nodes' data.
        data: the summary of the board's rows.
        reply: the board's reply to `EVALUATE`.

    Raises:
        PayloadError: if the reply is malformed.
    """
    rows = data.held_out
    loss = float(vector_from_bytes(reply[:4], 1)[0])
    convert = _convert_confusion if config.task == "classification" else _convert_errors
    with np.errstate(all="ignore"):
        sums, baseline = convert(config, facts, rows, reply[4:])
        sums |= {"examples": np.array(float(rows)), "loss": np.array(loss)}
        worst = _compute_metric(config.evaluate.metric, sums)
    if not all(np.isfinite(vector).all() and (vector >= 0).all() for vector in baseline.values()):
        baseline = {}
    if baseline:
        baseline["examples"] = np.array([float(rows)])
    return EvaluationSums(sums, worst, baseline, {data.split: rows})


def _convert_confusion(
    config: Config, facts: Facts, rows: int, data: bytes
) -> tuple[dict[str, Float64], dict[str, Float64]]:
    counts = view_finite_vector(data, facts.classes**2).astype(np.float64)
    if counts.sum() != rows or (counts < 0).any():
        raise PayloadError("a confusion matrix that does not count its held-out rows")
    matrix = counts.reshape(facts.classes, -1)
    baseline = {"targets": matrix.sum(1), "hits": matrix.diagonal(), "confusion": counts}
    sums = {"accuracy": np.array(matrix.trace())}
    if facts.counts:
        sums["loss_weight"] = np.array([compute_class_weights(facts) @ matrix.sum(1)])
    return sums, baseline


def _convert_errors(
    config: Config, facts: Facts, rows: int, data: bytes
) -> tuple[dict[str, Float64], dict[str, Float64]]:
    """Convert sums of standardized values, which single precision can hold, to the task's."""
    inputs = len(facts.columns)
    width = math.prod(facts.target_shape or ()) if config.task == "regression" else inputs
    vectors = vector_from_bytes(data, 5 * width).astype(np.float64).reshape(5, width)
    squared, absolute, magnitudes, mean, m2 = vectors
    if config.task == "reconstruction":
        baseline = {
            "zero_squared": np.array([(m2 + rows * mean**2).mean()]),
            "zero_absolute": np.array([magnitudes.mean()]),
        }
        sums = {"mse": np.array(squared.mean()), "mae": np.array(absolute.mean())}
        return sums, {} if config.data.standardize == "none" else baseline
    offset, unit = (part[-width:] for part in compute_scaling(config, facts))
    mean = mean * unit + offset
    sums = {
        "mse": np.array((squared * unit**2).mean()),
        "mae": np.array((absolute * unit).mean()),
        "errors": squared * unit**2,
        "values": rows * mean,
        "squares": m2 * unit**2 + rows * mean**2,
    }
    return sums, {}


def _compute_metric(name: str, sums: dict[str, Float64]) -> float:
    """Return a metric of one board, by which the worst device is found; NaN if it has none."""
    if name == "r2" and "errors" in sums:
        variation = sums["squares"] - sums["values"] ** 2 / sums["examples"]
        variation[variation <= 1e-13 * sums["squares"]] = math.nan  # equal targets
        return float((1 - sums["errors"] / variation).mean())
    if name == "loss" and "loss_weight" in sums:
        return float(sums["loss"] / sums["loss_weight"].sum())
    return (
        float(sums[name] / sums["examples"]) if name in sums and not sums[name].ndim else math.nan
    )
