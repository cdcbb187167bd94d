"""One training with compression and in plain NumPy, in each layout of a federation."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import numpy as np
from flwr.app import RecordDict

from hierfl.flower.edges.averaging import ReplyAverager
from tests.unit.flower.compression.federation import Federation, draw, rms

LAYOUTS = ["flat", "sampled", "own models", "averaging edges", "edge rounds", "restart", "waves"]
CLUSTERS = [(0, 1), (2, 3)]
SHAPE = (50, 30)


def take_mean(model, replies):
    return [np.mean(arrays, axis=0) for arrays in zip(*replies, strict=True)]


def add_mean(model, replies):
    return [model[0] + take_mean(model, replies)[0]]


@dataclass
class Problem:
    """Four nodes that reply with `fit(index, arrays, round)`, and a server that combines these."""

    fit: Callable
    first: list
    combine: Callable = take_mean


class PlainFederation:
    def __init__(self, fit, count, **options):
        self._fit = fit
        self.contexts = []

    def exchange(self, models, **options):
        return [self._fit(index, [array.copy() for array in got]) for index, got in models.items()]


def train(problem, layout, make_federation, rounds):
    """Return the final arrays, and the server's federation."""
    number = 0

    def make_cluster(nodes):
        def fit(index, arrays):
            return problem.fit(nodes[index], arrays, number)

        return make_federation(fit, len(nodes), weigh=lambda index: 1)

    def run_edge(index, arrays):
        for _ in range(2):
            arrays = problem.combine(arrays, edges[index].exchange({0: arrays, 1: arrays}))
        return arrays

    federation = make_cluster(range(4))
    if layout == "edge rounds":
        edges = [*map(make_cluster, CLUSTERS)]
        federation = make_federation(run_edge, 2, weigh=lambda index: 1)
    averagers = {cluster: ReplyAverager() for cluster in CLUSTERS if layout == "averaging edges"}
    model = problem.first
    own = dict.fromkeys(range(4), model)
    for number in range(rounds):
        nodes = range(4)
        if layout == "sampled":
            nodes = sorted(np.random.default_rng(number).choice(4, 2, replace=False))
        if layout == "restart" and number % 7 == 3 and federation.contexts:
            federation.contexts[number % 4].state = RecordDict()
        if layout == "own models":
            replies = federation.exchange(own)
            own = {node: problem.combine(own[node], [replies[node]]) for node in nodes}
            model = [array for arrays in own.values() for array in arrays]
        elif layout == "edge rounds":
            model = take_mean(model, federation.exchange({0: model, 1: model}))
        else:
            replies = [
                reply
                for wave in ([(0,), (1, 2, 3)] if layout == "waves" else [nodes])
                for reply in federation.exchange(dict.fromkeys(wave, model), averagers=averagers)
            ]
            model = problem.combine(model, replies)
    return model, federation


def compare(problem, layout="flat", rounds=30, **options):
    """Return the largest distance of an array from the uncompressed one, and the server's end.

    The distance is relative to the array's standard deviation.
    """
    plain, _ = train(problem, layout, PlainFederation, rounds)
    model, federation = train(problem, layout, partial(Federation, **options), rounds)
    pairs = zip(model, plain, strict=True)
    return max(rms(learned - true) / true.std() for learned, true in pairs), federation.server


def make_regression_data(node, skew, rows=300):
    inputs = draw(10 + node, (rows, 50), "f8")
    true = draw(0, SHAPE) + skew * draw(20 + node, SHAPE)
    return inputs, inputs @ true + 0.1 * draw(30 + node, (rows, 30))


def make_descent(steps, rate, skew, reply=lambda new, *rest: new, combine=take_mean, rows=300):
    """Return linear regression by gradient descent; nodes send `reply(new, old, index, round)`."""
    data = [make_regression_data(node, skew, rows) for node in range(4)]

    def fit(index, arrays, number):
        inputs, targets = data[index]
        weights = arrays[0]
        for _ in range(steps):
            weights = weights - rate * inputs.T @ (inputs @ weights - targets) / rows
        return [reply(weights, arrays[0], index, number).astype("f4")]

    return Problem(fit, [np.zeros(SHAPE, "f4")], combine)


def add_masks(new, old, index, number):
    """Add noise that cancels in the mean of two neighbours."""
    return new + (-1) ** index * 10 * draw([number, index // 2], SHAPE)


REGRESSIONS = {
    "ten steps": make_descent(10, 0.3, 0),
    "ten steps, skewed": make_descent(10, 0.3, 0.3),
    "one small step": make_descent(1, 0.05, 0.3),
    "converged, very skewed": make_descent(30, 0.7, 2),
    "fewer rows than columns": make_descent(10, 0.05, 0, rows=8),
    "masks": make_descent(2, 0.1, 0, add_masks),
    "changes": make_descent(2, 0.1, 0.3, lambda new, old, *rest: new - old, add_mean),
    "gradients": make_descent(
        1,
        0.2,
        0.3,
        lambda new, old, *rest: 500 * (old - new),
        lambda old, new: [old[0] - take_mean(old, new)[0] / 500],
    ),
    "two rows are fitted anew": Problem(
        lambda index, arrays, number: [np.vstack([draw(index, (2, 50)), arrays[0][2:]])], [draw(9)]
    ),
    "sums": make_descent(
        2, 0.1, 0.3, lambda new, *rest: 300 * new, lambda old, new: [take_mean(old, new)[0] / 300]
    ),
    "one vector": make_descent(
        1,
        0.05,
        0.3,
        lambda new, *rest: new.ravel(),
        lambda old, new: [take_mean(old, new)[0].reshape(SHAPE)],
    ),
    "median": make_descent(3, 0.1, 0.3, combine=lambda old, new: [np.median(new, axis=0)[0]]),
    "one reply counts": make_descent(2, 0.1, 1, combine=lambda old, new: new[0]),
}
