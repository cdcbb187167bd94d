"""Each kind of an app's vote, beside each other feature of apps, against scikit-learn."""

from __future__ import annotations

import json

import pytest
from safetensors.numpy import load_file
from sklearn.linear_model import LinearRegression
from sklearn.metrics import root_mean_squared_error

from tests.support.apps.regression_app import write_regression_app
from tests.support.nodes.harness import hierfl, summary

pytestmark = [pytest.mark.system, pytest.mark.slow(cases=None), pytest.mark.timeout(400)]

VOTES = {"each step": {"vote": True}, "per round": {"votes_per_round": 3}}

FLAT = [{"name": name} for name in "abcd"]
ONE_EDGE = [{"name": "east", "devices": [*"abcd"]}]
TWO_EDGES = [{"name": "east", "devices": [*"ab"]}, {"name": "west", "devices": [*"cd"]}]
REGION = [{"name": "north", "edges": TWO_EDGES[:1]}, TWO_EDGES[1]]

CASES = {
    "no edges, own compression": (FLAT, {}, {"compresses": True}),
    "older interface, compression": (TWO_EDGES, {"compress": True}, {"is_older": True}),
    "relay, sampling": (ONE_EDGE, {"edge_mode": "relay", "compress": True}, {"fraction": 0.75}),
    "average, one bit": (TWO_EDGES, {"edge_mode": "average", "one_bit": True}, {}),
    "region, edge rounds, own weights": (REGION, {"edge_rounds": 2}, {"weight_key": "rows"}),
}
"""The tree, the keys of `app`, and the settings of `write_regression_app`."""


def run_app(folder, edges, keys):
    (folder / "tree.yaml").write_text(json.dumps({"app": {"path": "app", **keys}, "edges": edges}))
    return hierfl("run", "tree.yaml", "--out=run", cwd=folder, timeout=300)


@pytest.mark.parametrize("kind", VOTES)
@pytest.mark.parametrize("case", CASES)
def test_an_app_that_votes_finds_the_least_squares_fit(tmp_path, kind, case):
    edges, keys, settings = CASES[case]
    x, y = write_regression_app(tmp_path, **settings)
    done = run_app(tmp_path, edges, keys | VOTES[kind])
    assert done.returncode == 0 and "warning:" not in done.stdout, done.stdout + done.stderr
    result = summary(tmp_path / "run")
    assert result["optimizer_votes"]["steps"] >= 80
    (weights,) = load_file(tmp_path / "run" / result["model_file"]).values()
    best = root_mean_squared_error(y, LinearRegression().fit(x, y).predict(x))
    assert root_mean_squared_error(y, x @ weights) < 1.05 * best


@pytest.mark.parametrize("kind", VOTES)
@pytest.mark.parametrize("place", ["cloud", "edges"])
def test_a_robust_strategy_is_refused_or_named_once(tmp_path, kind, place):
    keys = {"edge_strategy": "flwr.serverapp.strategy:FedMedian"} if place == "edges" else {}
    settings = {} if keys else {"strategy": "FedMedian", "is_older": True}
    write_regression_app(tmp_path, rounds=2, **settings)
    done = run_app(tmp_path, TWO_EDGES, keys | VOTES[kind])
    assert done.returncode == (2 if kind == "per round" else 0)
    assert " ".join((done.stdout + done.stderr).split()).count("FedMedian judges each node") == 1
