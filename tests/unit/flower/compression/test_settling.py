"""A compressed training ends where the same one ends in plain NumPy."""

import numpy as np
import pytest
from sklearn.cluster import KMeans
from sklearn.decomposition import PCA
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.mixture import GaussianMixture
from threadpoolctl import threadpool_limits

from tests.support.suite.effort import cases
from tests.unit.flower.compression.federation import draw
from tests.unit.flower.compression.training import (
    LAYOUTS,
    REGRESSIONS,
    SHAPE,
    Problem,
    compare,
    make_regression_data,
)


@pytest.fixture(autouse=True, scope="module")
def _one_thread():
    with threadpool_limits(1):
        yield


@pytest.mark.parametrize("name", REGRESSIONS)
@pytest.mark.some(4)
def test_a_regression_is_within_a_percent_after_30_rounds(name):
    assert compare(REGRESSIONS[name])[0] < 0.01


@pytest.mark.medium
@pytest.mark.parametrize("layout", LAYOUTS[1:])
@pytest.mark.parametrize(
    "name", ["ten steps, skewed", "one small step", "converged, very skewed", "changes"]
)
def test_so_it_is_in_each_layout(name, layout):
    assert compare(REGRESSIONS[name], layout)[0] < 0.01


def draw_contraction(seed):
    """Return nodes that each pull the model towards a goal of their own, in their own way."""
    rng = np.random.default_rng(seed)
    shape = rng.integers(36, 60, 2)
    unit = 10 ** rng.uniform(-4, 4)
    common = rng.choice([0, 30]) + rng.normal(size=shape)
    goals = unit * (common + 10 ** rng.uniform(-2, 0.3) * rng.normal(size=(4, *shape)))
    least, greatest = np.sort(rng.uniform(-0.3, 0.85, 2))
    bases = np.linalg.qr(rng.normal(size=(4, shape[0], shape[0])))[0]
    jacobians = [basis * rng.uniform(least, greatest, shape[0]) @ basis.T for basis in bases]
    dtype = rng.choice(["f4", "f8"])

    def fit(index, arrays, number):
        return [(goals[index] + jacobians[index] @ (arrays[0] - goals[index])).astype(dtype)]

    return Problem(fit, [(rng.choice([0, unit]) * rng.normal(size=shape)).astype(dtype)])


@pytest.mark.parametrize("seed", range(cases(14)))
def test_a_random_contraction_with_disagreeing_nodes_settles(seed):
    assert compare(draw_contraction(seed), LAYOUTS[seed % len(LAYOUTS)])[0] < 0.01


@pytest.mark.medium
@pytest.mark.parametrize("name", ["ten steps, skewed", "median", "one reply counts", "changes"])
def test_the_distance_goes_on_falling(name):
    assert compare(REGRESSIONS[name], rounds=120)[0] < 2e-4


CENTRES = draw(40, (20, 60), "f8")


def draw_clusters(index, deviation):
    labels = np.arange(400) % len(CENTRES)
    points = CENTRES + 0.2 * draw(50 + index, CENTRES.shape)
    return points[labels] + deviation * draw(60 + index, (400, 60)), labels


def fit_linear(index, arrays, number):
    return [LinearRegression().fit(*make_regression_data(index, 0.3)).coef_.T]


def fit_logistic(index, arrays, number):
    model = LogisticRegression(C=0.01, max_iter=5, warm_start=True, fit_intercept=False)
    model.coef_ = arrays[0]
    return [model.fit(*draw_clusters(index, 2)).coef_]


def fit_k_means(index, arrays, number):
    model = KMeans(20, init=arrays[0], n_init=1, max_iter=1)
    return [model.fit(draw_clusters(index, 1.2)[0]).cluster_centers_]


def fit_mixture(index, arrays, number):
    start = {"means_init": arrays[0], "precisions_init": 1 / arrays[1], "weights_init": [0.05] * 20}
    model = GaussianMixture(20, covariance_type="diag", max_iter=1, **start)
    model.fit(draw_clusters(index, 1.2)[0])
    return [model.means_, model.covariances_]


def fit_pca(index, arrays, number):
    """Return the node's components, turned towards the common ones."""
    components = PCA(19, svd_solver="full").fit(draw_clusters(index, 1)[0]).components_
    left, _, right = np.linalg.svd(arrays[0] @ components.T)
    return [left @ right @ components]


START = CENTRES + draw(41, CENTRES.shape)
ESTIMATORS = {
    "linear": Problem(fit_linear, [np.zeros(SHAPE)]),
    "logistic": Problem(fit_logistic, [0 * START]),
    "k-means": Problem(fit_k_means, [START]),
    "mixture": Problem(fit_mixture, [START, np.ones(START.shape)]),
    "pca": Problem(fit_pca, [START[:19]]),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", ESTIMATORS)
@pytest.mark.filterwarnings("ignore:lbfgs failed to converge")  # a round has few iterations
@pytest.mark.filterwarnings("ignore:Best performing initialization did not converge")
def test_an_estimator_of_scikit_learn_settles(name):
    assert compare(ESTIMATORS[name])[0] < 0.01


@pytest.mark.parametrize("rounds", [4, pytest.param(25, marks=pytest.mark.medium)])
@pytest.mark.parametrize("layout", ["flat", "averaging edges", "own models"])
@pytest.mark.parametrize("name", ["ten steps, skewed", "one small step", "gradients"])
def test_the_estimated_noise_is_near_the_true_distance(name, layout, rounds):
    distance, server = compare(REGRESSIONS[name], layout, rounds)
    (estimate,) = server.rounds.estimate_noise().values()
    # A few large changes of a small array do not yet show that the nodes are insensitive.
    is_upper_bound = (name, rounds) == ("one small step", 4)
    assert distance / 3 < estimate < (0.1 if is_upper_bound else 3 * distance)
