"""Flower's noise for privacy does not follow from a global seed, and never hides two sums."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.common import Code, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as older
from flwr.serverapp import strategy as newer

from hierfl.flower.link.privacy_noise import NoiseSource, draw_secret_noise

SIZE = 20_000


def add_fixed_noise(level=0.0, multiplier=2.0):
    private = newer.DifferentialPrivacyServerSideFixedClipping(newer.FedAvg(), multiplier, 1.0, 4)
    arrays = private._add_noise_to_aggregated_arrays(ArrayRecord([np.full(SIZE, level)]))
    return arrays["0"].numpy() - level


def add_count_noise():
    private = newer.DifferentialPrivacyClientSideAdaptiveClipping(newer.FedAvg(), 0.1, 4)
    return private._noisy_fraction(2, 4)


def add_older_noise(private):
    model = ndarrays_to_parameters([np.zeros(3)])
    results = [(Mock(), FitRes(Status(Code.OK, ""), model, 1, {}))]
    return parameters_to_ndarrays(private.aggregate_fit(1, results, [])[0])[0]


@pytest.mark.parametrize(
    "add_noise",
    [
        add_fixed_noise,
        add_count_noise,
        lambda: add_older_noise(older.DPFedAvgFixed(older.FedAvg(), 1, 1.0)),
        lambda: add_older_noise(
            older.DifferentialPrivacyClientSideFixedClipping(older.FedAvg(), 1.0, 1.0, 1)
        ),
    ],
)
def test_a_global_seed_fixes_the_noise_in_no_thread(add_noise):
    def add_seeded_noise():
        np.random.seed(1)
        return add_noise()

    with draw_secret_noise():
        secret = add_seeded_noise()
        assert np.all(secret != add_seeded_noise())
        with ThreadPoolExecutor(1) as thread:
            first, second = [thread.submit(add_seeded_noise).result() for _ in range(2)]
    assert np.all(first != second)


def test_a_secret_repeats_its_noise_only_for_the_same_sum_and_scale():
    def draw(*arguments):
        with NoiseSource("00").supply_flower():
            return add_fixed_noise(*arguments)

    noise = draw()
    assert noise.std() == pytest.approx(2.0 * 1.0 / 4, rel=0.03)
    assert np.array_equal(noise, draw())
    for other in (draw(1.0), draw(0.0, 3.0)):
        assert abs(np.corrcoef(noise, other)[0, 1]) < 0.03


@pytest.mark.medium
def test_a_function_that_an_app_imports_by_name_never_hides_two_sums(tmp_path):
    (tmp_path / "noisy.py").write_text(
        "from flwr.serverapp import ServerApp\n"
        "from flwr.serverapp.strategy.dp_fixed_clipping import add_gaussian_noise_inplace\n"
        "server = ServerApp()\n"
    )
    program = """
from pathlib import Path
from unittest.mock import Mock
import numpy as np
from hierfl.apps.server import _load_server_app
from hierfl.flower.link.privacy_noise import NoiseSource

app = Mock(warnings=[], dependency_names=[], server_reference="noisy:server", folder=Path.cwd())
_load_server_app(app, Mock())
import noisy
sums = [np.zeros(9), np.ones(9)]
for values in sums:
    with NoiseSource("00").supply_flower():
        noisy.add_gaussian_noise_inplace([values], 1.0)
assert not np.allclose(sums[1] - sums[0], 1)
"""
    # Flower stays patched in a process, so only a new one shows the order.
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
