"""Privacy on the project that `init` writes, with raw sensor values; the truth is NumPy's."""

from __future__ import annotations

import json
import math
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml

import hierfl
from hierfl.cli.main import get_parser
from hierfl.clients.privacy_ledger import PrivacyLedger
from hierfl.config import load_config
from hierfl.datastats.noisy_moments import count_needed_samples, estimate_moments
from hierfl.errors import HierflError
from hierfl.learning.training.node_data import load_all_node_data
from hierfl.learning.training.sample_gradients import choose_clipping
from hierfl.learning.training.setup import make_trainer
from hierfl.numerics.secret_noise import SecretNoiseGenerator
from hierfl.planning.plan import resolve_config
from tests.truth.seeded_noise import seed_noise

pytest.importorskip("dp_accounting")

TOPOLOGY = Path("p/topology.yaml")


@pytest.fixture(autouse=True)
def enter_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    seed_noise(monkeypatch)


def draw_log(rows, seed):
    rng = np.random.default_rng(seed)
    pressure, humidity = rng.normal([1013, 60], [5, 12], (rows, 2)).T
    is_wet = (humidity - 60) / 12 - (pressure - 1013) / 5 > 0
    return {"pressure": pressure, "humidity": humidity, "sky": np.where(is_wet, "rain", "sun")}


def call_command(*arguments):
    get_parser().main([*map(str, arguments)], "hierfl", standalone_mode=False)


def init(rows, *options, devices=3):
    for device in range(devices):
        lines = (
            f"{p:.2f},{h:.1f},{sky}\n"
            for p, h, sky in zip(*draw_log(rows, device).values(), strict=True)
        )
        Path(f"data/pi-{device}").mkdir(parents=True)
        Path(f"data/pi-{device}/log.csv").write_text("pressure,humidity,sky\n" + "".join(lines))
    call_command("init", "p", "--data", "data", "--target", "sky", *options)
    return yaml.safe_load(Path("p/topology.yaml").read_text())


def run(*sets):
    options = [f"--set={override}" for override in ("runtime=memory", "adapt=null", *sets)]
    call_command("run", "p/topology.yaml", "--out", "run", *options)
    return hierfl.load_run("run")


def measure_accuracy():
    log = draw_log(2000, 99)
    truth = log.pop("sky")
    return np.mean(np.asarray(hierfl.load_model("run").predict(log)) == truth)


@pytest.mark.slow
def test_noise_on_raw_values_learns_and_reports_a_metric_with_its_deviation(capsys):
    assert "ranges" not in init(800, "--privacy", "secure-sum", "--epsilon", 4)["privacy"]
    summary = run().summary
    accuracy = measure_accuracy()
    assert accuracy > 0.95
    assert 0 < summary["accuracy_noise_std"] < 0.03
    assert summary["accuracy"] == pytest.approx(
        accuracy, abs=0.03 + 3 * summary["accuracy_noise_std"]
    )
    assert 3.9 < summary["privacy"]["epsilon"] == summary["privacy"]["total_epsilon"] <= 4
    assert "+/-" in capsys.readouterr().out


@pytest.mark.slow
def test_few_samples_get_ranges_and_warnings(capsys):
    privacy = init(60, "--privacy", "secure-sum", "--epsilon", 0.5)["privacy"]
    assert privacy["ranges"]["pressure"] == pytest.approx([1000, 1026], abs=6)
    assert "No noise protects these numbers" in capsys.readouterr().out
    call_command("validate", "p/topology.yaml")
    assert "epsilon 0.5 is too small for 180 samples" in capsys.readouterr().out
    for ranges, words in (("null", "enough samples"), ("{pressure: [1, 2]}", "range for humidity")):
        with pytest.raises(HierflError, match=words):
            hierfl.run(load_config(TOPOLOGY, [f"privacy.ranges={ranges}"]), runtime="memory")


@pytest.mark.slow
def test_a_run_without_a_metric_says_so_at_its_start_and_end(capsys):
    init(60, "--privacy", "sign-dp", "--epsilon", 8)
    capsys.readouterr()
    summary = run("algorithm.rounds=1", "privacy.noise_multiplier=5").summary
    output = capsys.readouterr()
    assert (output.out + output.err).count("this run has no metric") == 2
    assert "evaluate.at: devices" in summary["no_metric"]


def test_secure_sums_need_three_devices_at_each_edge():
    with pytest.raises(HierflError, match="three devices at each edge"):
        init(20, "--privacy", "secure-sum", "--edges", 2, devices=5)
    call_command("init", "p", "--data", "data", "--target", "sky", "--privacy", "secure-sum")
    assert len(load_config(TOPOLOGY).edges) == 1


def test_the_noise_of_a_metric_is_as_stated_and_ends_with_its_budget():
    init(100, "--privacy", "sign-dp", "--epsilon", 8)
    sets = ["evaluate.every=20", "privacy.metrics_noise=3", "privacy.noise_multiplier=9"]
    config = resolve_config(load_config(TOPOLOGY, sets))
    by_node, facts = load_all_node_data(config)
    trainer = make_trainer(config, "pi-0", by_node["pi-0"], facts)
    inputs, labels = trainer.test.get_batch(slice(None))
    hits = int((trainer.model.module.eval()(inputs).argmax(1) == labels).sum())
    errors = []
    for secret in range(200):
        trainer.restore_state(secret.to_bytes(32, "little") + bytes(8))
        sums = trainer.evaluate("loss").sums
        errors.append(sums["accuracy"] - hits)
    deviation = 3 * math.sqrt(2) / 2  # two metrics, each of which a sample moves by half its range
    assert sums["variance of accuracy"] == pytest.approx(deviation**2)
    assert np.std(errors) == pytest.approx(deviation, rel=0.15)
    assert abs(np.mean(errors)) < 0.25 * deviation
    restarted = make_trainer(config, "pi-0", by_node["pi-0"], facts)
    restarted.restore_state(trainer.export_state())
    assert restarted.evaluate("loss").sums == sums
    restarted.model.weights[0] += 1
    assert restarted.evaluate("loss") is None


@pytest.mark.slow
def test_a_restarted_device_sends_the_same_statistics_and_pays_once(tmp_path):
    init(500, "--privacy", "sign-dp", "--epsilon", 8)
    config = resolve_config(load_config(TOPOLOGY, ["loss.balance=true"]))
    first, again = (PrivacyLedger(config, tmp_path, "pi-0").load_data("pi-0") for _ in range(2))
    assert first.facts == again.facts
    ledger = PrivacyLedger(config, tmp_path, "pi-0")
    ledger.finish_run()
    assert ledger.load_data("pi-0").facts.inputs != first.facts.inputs
    records = json.loads((tmp_path / "pi-0.privacy.json").read_text())["privacy_spent"]
    multipliers = [record["noise_multiplier"] for record in records.values()]
    assert multipliers == [config.privacy.statistics_noise] * 2


@pytest.mark.medium
@pytest.mark.parametrize(
    ("model", "way"), [("mlp", "sum_clipped_in_one_pass"), ("wide-deep", "sum_clipped_with_vmap")]
)
@pytest.mark.parametrize("balance", ["false", "true"])
def test_clipping_many_samples_at_once_gives_the_sum_of_single_gradients(balance, model, way):
    init(60, "--privacy", "sign-dp", "--epsilon", 8)
    config = resolve_config(load_config(TOPOLOGY, [f"loss.balance={balance}", f"model={model}"]))
    by_node, facts = load_all_node_data(config)
    trainer = make_trainer(config, "pi-0", by_node["pi-0"], facts)
    module = trainer.model.module
    inputs, labels = trainer.samples.get_batch(slice(0, 20))
    inputs[0] = math.nan
    gradients = []
    for row in range(1, 20):
        loss = trainer.task.loss(module, (inputs[row, None], labels[row, None]))
        parts = torch.autograd.grad(loss, [*module.parameters()])
        gradients.append(torch.cat([part.flatten() for part in parts]))
    clip = float(torch.stack(gradients).norm(dim=1).median())
    expected = sum(gradient * min(1, clip / gradient.norm()) for gradient in gradients)
    sum_clipped, _ = choose_clipping(trainer.task, trainer.model, trainer.samples)
    assert sum_clipped.__name__ == way
    found = sum_clipped(trainer.task, trainer.model, (inputs, labels), clip, torch.double)
    np.testing.assert_allclose(found, expected, atol=1e-5)


def test_noisy_moments_find_any_unit_and_offset_or_nothing():
    means, deviations = np.array([[0, 1013, 1.7e9, -3e-4], [1, 5, 60, 2e-5]])
    count = 2 * count_needed_samples(2.6, 4)
    for seed in range(20):
        table = np.random.default_rng(seed).normal(means, deviations, (count, 4))
        noise = SecretNoiseGenerator(seed.to_bytes(32, "little"), ())
        mean, deviation = estimate_moments(table, count, 2.6, noise)
        assert (abs(mean - means) < 0.5 * deviations).all()
        assert (abs(np.log2(deviation / deviations)) < 1).all()
        assert np.isnan(estimate_moments(table[:10], 10, 2.6, noise)).all()
