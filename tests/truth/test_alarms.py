"""Alarms are as frequent as the user has set, find faults, and are measured as by scikit-learn."""

import csv
import json
import re
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
import yaml
from sklearn import metrics
from sklearn.covariance import EmpiricalCovariance

import hierfl
from hierfl.errors import ConfigError
from hierfl.learning.inference.alarms import choose_threshold, compute_alarm_metrics
from hierfl.learning.inference.anomaly_scorer import RECONSTRUCTION_WEIGHT, AnomalyScorer
from hierfl.learning.inference.predict_tables import CsvScorer
from tests.truth.answers import run_command
from tests.truth.seeded_noise import seed_noise

LEVELS = {"pump-1": 0, "pump-2": 40, "pump-3": 80}
ROWS = 1000
MARKED = slice(300, 380)


class Plant:
    """Pumps at different levels, whose sensors all follow one load, with a little noise."""

    def __init__(self, columns=4):
        self.names = [f"sensor{chr(97 + i // 26)}{chr(97 + i % 26)}" for i in range(columns)]
        self.generator = np.random.default_rng(columns)

    def draw_rows(self, count, device="pump-2"):
        noise = self.generator.normal(0, 0.2, (count, len(self.names)))
        return LEVELS[device] + self.generator.normal(size=(count, 1)) + noise

    def write_rows(self, file, rows, **labels):
        Path(file).parent.mkdir(parents=True, exist_ok=True)
        lines = zip(*rows.round(4).T, *labels.values(), strict=True)
        with Path(file).open("w", newline="") as stream:
            csv.writer(stream).writerows([[*self.names, *labels], *lines])

    def init(self, label="anomaly", values=(0, 1), options=()):
        """Write logs with a marked fault, and return the CSV settings that `init` chooses."""
        for device in LEVELS:
            rows = self.draw_rows(ROWS, device)
            rows[MARKED, 0] += 9
            labels = np.full(ROWS, values[0], object)
            labels[MARKED] = values[1]
            self.write_rows(f"data/{device}/log.csv", rows, **{label: labels})
        run_command("init", "p", "--data", "data", "--task=reconstruction", "--edges=1", *options)
        return yaml.safe_load(Path("p/topology.yaml").read_text())["data"]["dataset"]["csv"]

    def score(self, model, rows):
        return model.scores(dict(zip(self.names, rows.T, strict=True)))


def train(*settings, out="run"):
    usual = ["runtime=memory", "algorithm.rounds=3", "algorithm.edge_steps=5", "adapt=null"]
    options = [
        f"--set={override}" for override in (*usual, "evaluate.false_alarms=0.05", *settings)
    ]
    run_command("run", "p/topology.yaml", "--out", out, *options)


def predict(capsys, *arguments):
    capsys.readouterr()
    run_command("predict", *arguments, "--json")
    rows = [*map(json.loads, capsys.readouterr().out.splitlines())]
    return {name: np.array([row[name] for row in rows]) for name in rows[0]}


@pytest.fixture(autouse=True)
def enter_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.medium
@pytest.mark.parametrize(("count", "share"), [(99, 0.01), (250, 0.01), (30, 0.1), (30, 0.01)])
def test_the_threshold_gives_the_share_on_average(count, share):
    generator = np.random.default_rng(0)
    thresholds = [choose_threshold(generator.exponential(size=count), share) for _ in range(1000)]
    tolerance = 0.1 if (count + 1) * share >= 1 else 0.5  # an extrapolation is rough
    assert np.exp(-np.array(thresholds)).mean() == pytest.approx(share, rel=tolerance)


def test_the_distance_is_that_of_mahalanobis():
    rows = Plant().draw_rows(3000)
    inputs = torch.tensor(rows).float()
    scores = AnomalyScorer.fit(inputs, 1).score_batch(torch.nn.Identity(), inputs)["mse"].numpy()
    expected = EmpiricalCovariance().fit(rows).mahalanobis(rows) / 4
    assert scores / (1 - RECONSTRUCTION_WEIGHT) == pytest.approx(expected, rel=0.03)


def test_tied_scores_count_half_in_the_auc():
    generator = np.random.default_rng(0)
    truth = generator.random(200) < 0.3
    scores = generator.integers(3, size=200) + truth
    found = compute_alarm_metrics(scores, truth, None)
    assert found == {"auc": pytest.approx(metrics.roc_auc_score(truth, scores))}


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


NOISE = "privacy={kind: sign-dp, epsilon: 8, delta: 1.0e-4, sample_rate: 0.1, clip: 0.3}"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("columns", "settings"),
    [
        (1, []),
        (8, []),
        slow(2, []),
        slow(40, ["algorithm.rounds=40"]),  # after 15 steps, the load still dominates the error
        slow(8, ["algorithm.rounds=80"]),
        slow(4, ["data.window=3"]),
        slow(4, ["data.standardize=federation"]),
        slow(4, ["personal=['1.*']"]),
        slow(4, ["adapt=true"]),
        slow(4, ["start_from=first"]),
        slow(4, ["runtime=process"]),
        slow(4, ["privacy={kind: secure-sum}"]),
        slow(4, [NOISE, "algorithm.name=hier-signsgd"]),
    ],
)
def test_each_device_finds_its_faults_with_the_chosen_false_alarms(
    columns, settings, caplog, monkeypatch
):
    seed_noise(monkeypatch)
    plant = Plant(columns)
    plant.init()
    if "start_from=first" in settings:
        train(out="first")
    train(*settings)
    shares = []
    for device, level in LEVELS.items():
        model = hierfl.load_model("run", name=device)
        rows = plant.draw_rows(1500, device)
        shares.append(plant.score(model, rows)["alarm"][2:].mean())
        rows = rows[:200]
        assert plant.score(model, rows + 9)["alarm"][2:].mean() > 0.95  # along what is learnt
        # The marked fault has not been learnt as normal.
        marked = plant.score(model, rows + 9 * np.eye(columns)[0])
        assert marked["alarm"][2:].mean() > 0.95
        assert (marked["column"][2:] == plant.names[0]).mean() > 0.9
        if columns > 1:
            rows[:, -1] = 2 * level - rows[:, -1]  # usual values in a wrong relation
            assert plant.score(model, rows)["alarm"][2:].mean() > 0.45
    assert np.mean(shares) == pytest.approx(0.05, abs=0.025)  # three standard errors
    assert "training rows drift" not in caplog.text


@pytest.mark.parametrize("settings", [[], slow(["data.window=3"])])
def test_evaluate_agrees_with_scikit_learn_on_the_output_of_predict(settings, capsys):
    plant = Plant()
    plant.init("machine_status", ("NORMAL", "BROKEN"))
    train(*settings)
    truth = np.arange(300) % 100 > 70
    rows = plant.draw_rows(300) + 0.5 * np.outer(truth, [1, 0, 0, 0])
    plant.write_rows("new.csv", rows, machine_status=np.where(truth, "leak", "ok"), bad=truth)
    output = predict(capsys, "run", "new.csv", "--name=pump-2")
    answered = [value is not None for value in output["mse"]]
    assert answered == [value is not None for value in output["alarm"]]
    truth = truth[answered]
    alarms = output["alarm"][answered].astype(int)
    expected = {
        "precision": metrics.precision_score(truth, alarms),
        "recall": metrics.recall_score(truth, alarms),
        "f1": metrics.f1_score(truth, alarms),
        "auc": metrics.roc_auc_score(truth, output["mse"][answered]),
        "false_alarms": alarms[~truth].mean(),
    }
    for options in ([], ["--label=bad"]):
        run_command("evaluate", "run", "--data=new.csv", "--name=pump-2", *options)
        found = dict(map(str.split, capsys.readouterr().out.splitlines()))
        assert {name: float(found[name]) for name in expected} == pytest.approx(expected, rel=1e-5)
    with pytest.raises(ConfigError, match="'absent'"):
        run_command("evaluate", "run", "--data=new.csv", "--name=pump-2", "--label=absent")


@pytest.mark.medium
def test_doubtful_thresholds_come_with_a_warning(caplog):
    plant = Plant()
    plant.init()
    train("evaluate.false_alarms=0.001", "data.standardize=federation")
    rows = plant.draw_rows(500)
    assert plant.score(hierfl.load_model("run"), rows)["alarm"].mean() < 0.02
    assert "one threshold for all devices" in caplog.text
    shutil.rmtree("data")
    assert "alarm" not in plant.score(hierfl.load_model("run"), rows)
    assert "raises no alarms" in caplog.text
    caplog.clear()
    model = hierfl.load_model("run", name="pump-2")
    assert plant.score(model, rows)["alarm"].mean() < 0.02
    assert "needs 999 held-out samples" in caplog.text
    assert plant.score(model, rows * 1e36)["alarm"].all()


@pytest.mark.medium
def test_a_device_warns_if_its_training_rows_drift(caplog):
    plant = Plant()
    plant.init()
    rows = plant.draw_rows(2 * ROWS)
    rows[:, 1] += np.arange(2 * ROWS) / 100
    plant.write_rows("data/pump-2/log.csv", rows[:ROWS])
    train("evaluate.recent_rows=null")
    plant.score(hierfl.load_model("run", name="pump-1"), rows)
    assert "training rows drift" not in caplog.text
    assert plant.score(hierfl.load_model("run", name="pump-2"), rows[ROWS:])["alarm"].mean() > 0.5
    assert int(re.findall(r"rows drift: .* for (\d+)% of the latest", caplog.text)[0]) > 50


@pytest.mark.slow
def test_an_exported_folder_raises_the_same_alarms(capsys):
    plant = Plant()
    plant.init()
    train()
    plant.write_rows("new.csv", plant.draw_rows(200))
    run_command("export", "run", "--name=pump-2", "--out=copy")  # with ONNX, if that is installed
    expected = predict(capsys, "run", "new.csv", "--name=pump-2")
    found = predict(capsys, "copy", "new.csv")
    assert found["mse"] == pytest.approx(expected["mse"], rel=1e-3)
    assert all((found[name] == expected[name]).all() for name in ("alarm", "column"))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "values", "options", "role"),
    [
        ("isAnomaly", (False, True), [], "label"),
        ("anomaly", (0.0, 0.0), [], "label"),
        ("Normal/Attack", ("Normal", "Attack"), [], "label"),
        ("label", (0, 3), [], "label"),
        ("Störung", (0, 1), ["--target=Störung"], "label"),
        ("Störung", (0, 1), [], "input, question"),
        ("outlier", (1, -1), [], "question"),
        ("label", (1, 0), [], "question"),
        ("passed", (1, 0), ["--target=passed"], "question"),
        ("fault_current", (0.5, 2.5), [], "input"),
    ],
)
def test_init_keeps_labels_out_of_the_inputs(name, values, options, role, capsys):
    settings = Plant(2).init(name, values, options)
    assert (settings.get("anomaly_label") == name) == ("label" in role)
    assert (name in settings.get("features", [name])) == ("input" in role)
    assert ("to decide" in capsys.readouterr().out) == ("question" in role)


def write_drifting_log(plant):
    """Give pump-2 a second sensor that rises steadily; return the rows after its log."""
    plant.init()
    rows = plant.draw_rows(2 * ROWS)
    rows[:, 1] += np.arange(2 * ROWS) / 100
    plant.write_rows("data/pump-2/log.csv", rows[:ROWS])
    return rows[ROWS:].round(4)


@pytest.mark.medium
def test_a_reading_that_wanders_is_judged_against_its_recent_past(caplog):
    plant = Plant()
    rows = write_drifting_log(plant)
    train()
    assert "out_of_range" not in plant.score(hierfl.load_model("run", name="pump-1"), rows)
    model = hierfl.load_model("run", name="pump-2")
    levels = pd.Series(rows[:, 1]).rolling(20, min_periods=1).median().shift().to_numpy()
    past = model.alarms.recent_past
    deviations = past.measure_deviations((rows - past.offset) / past.scale, np.arange(ROWS) - 1)
    assert (deviations * past.scale)[1:, 1] == pytest.approx((rows[:, 1] - levels)[1:])
    rows[900:, 1] += 9
    rows[800, 0] += 1000
    scores = plant.score(model, rows)
    assert scores["alarm"][:800].mean() == pytest.approx(0.05, abs=0.04)
    assert scores["alarm"][800] and scores["mse"][801:806].max() < 2 * scores["threshold"][0]
    assert scores["alarm"][900:910].all() and {*scores["column"][900:910]} == {plant.names[1]}
    assert {*scores["out_of_range"][:20]} == {""}
    assert {*scores["out_of_range"][900:]} == {plant.names[1]}
    assert model.predict(rows) == pytest.approx(scores["mse"], rel=1e-3)
    assert plant.score(model, rows[-1])["alarm"].all() and "pass the last 24 rows" in caplog.text


@pytest.mark.medium
def test_a_reading_far_outside_the_trained_range_keeps_its_alarm():
    plant = Plant()
    rows = write_drifting_log(plant)[:300]
    train()
    model = hierfl.load_model("run", name="pump-2")
    # The trained range is about 13 wide. The reading jumps, falls, or creeps away.
    for shift in (100, -100, np.arange(300.0)):
        shifted = rows.copy()
        shifted[:, 1] += shift
        scores = plant.score(model, shifted)
        assert scores["alarm"][100:].all() and {*scores["column"][100:]} == {plant.names[1]}
    shifted = rows.copy()
    shifted[:100, 1] += 100
    assert plant.score(model, shifted)["alarm"][102:112].mean() < 0.5, "it ends with the fault"
    rows[:, 1] += 30
    assert plant.score(model, rows)["alarm"][30:].mean() < 0.1

    # A model that stores no limit follows a reading anywhere.
    description = json.loads((model.folder / "model.json").read_text())
    del description["anomaly_scorer"]["recent_past"]["max_drift"]
    (model.folder / "model.json").write_text(json.dumps(description))
    rows[:, 1] += 100
    assert plant.score(hierfl.load_model(model.folder), rows)["alarm"][30:].mean() < 0.1


@pytest.mark.medium
def test_a_neighbour_with_another_range_does_not_end_an_alarm():
    plant = Plant()
    rows = write_drifting_log(plant)[:300]
    plant.write_rows("data/pump-3/log.csv", plant.draw_rows(ROWS) + 110)
    train()
    rows[:, 1] += 100  # as high as pump-3
    assert plant.score(hierfl.load_model("run", name="pump-2"), rows)["alarm"].all()


@pytest.mark.medium
@pytest.mark.parametrize("is_exported", [False, slow(True)])
def test_followed_readings_get_the_same_scores_however_they_arrive(
    is_exported, capsys, monkeypatch
):
    plant = Plant()
    rows = write_drifting_log(plant)[:150]
    rows[[70, 100], 0] = np.nan
    rows[110:, 1] += 100
    train()
    model = hierfl.load_model("run", name="pump-2")
    expected = pytest.approx(plant.score(model, rows)["mse"], rel=1e-3, nan_ok=True)
    plant.write_rows("new.csv", rows)
    source = ["run", "--name=pump-2"]
    if is_exported:
        run_command("export", *source, "--out=copy")
        source = ["copy"]
    assert predict(capsys, *source, "new.csv")["mse"].astype(float) == expected
    run_command("evaluate", *source, "--data=new.csv", "--out=scores.csv")
    assert pd.read_csv("scores.csv")["mse"].to_numpy() == expected
    monkeypatch.setattr("hierfl.learning.inference.predict_tables.FOLLOW_POLL_INTERVAL_S", 0)
    live = Path("live.csv")
    lines = Path("new.csv").read_text().splitlines(keepends=True)
    live.write_text("".join(lines[:11]))
    blocks = CsvScorer(model.predictor, model.predictor.csv_settings).score_files([live], True)
    found = [*next(blocks)[1]["mse"]]
    for line in lines[11:]:
        with live.open("a") as file:
            file.write(line)
        found.extend(next(blocks)[1]["mse"])
    assert np.array(found) == expected


@pytest.mark.medium
@pytest.mark.parametrize("privacy", ["null", slow("{kind: secure-sum}")])
def test_the_run_reports_the_false_alarms_on_the_latest_rows(privacy, capsys):
    plant = Plant()
    plant.init()
    rows = plant.draw_rows(ROWS)
    rows[-250:, 0] += 4  # half of the latest half
    plant.write_rows("data/pump-2/log.csv", rows)
    train("adapt=true", "evaluate.recent_rows=null", f"privacy={privacy}")
    record = json.loads(Path("run/summary.json").read_text())["adaptation"]
    assert not any(record["versus_alone"].values())
    errors = {kind: metrics["mse"] for kind, metrics in record["metrics"].items()}
    assert errors.keys() == {"alone", "common", "adapted", "used"}
    assert len({errors["alone"], errors["common"], errors["adapted"]}) == 3
    assert errors["used"] == errors["common"] and record["uses"]["common"] == 3
    if privacy == "null":
        assert record["false_alarms"]["worst"] == pytest.approx(0.525, abs=0.03)
        assert record["false_alarms"]["share"] == pytest.approx(0.22, abs=0.03)
        assert "% of the latest rows of 3 devices" in capsys.readouterr().out
    else:
        assert record["false_alarms"]["share"] is None


@pytest.mark.medium
@pytest.mark.parametrize(("slope", "settings"), [(0, []), (0.01, []), slow(0, ["data.window=3"])])
def test_a_few_wild_rows_set_neither_the_scale_nor_the_threshold(slope, settings):
    plant = Plant()
    plant.init()
    rows = plant.draw_rows(ROWS + 100)
    rows[:, 0] += slope * np.arange(len(rows))
    rows[20:ROWS:70, 0] = np.linspace(900, 5000, 14)
    plant.write_rows("data/pump-2/log.csv", rows[:ROWS])
    train("evaluate.false_alarms=0.01", *settings)
    rows[-8:, 0] += 6
    alarms = plant.score(hierfl.load_model("run", name="pump-2"), rows[ROWS:])["alarm"]
    assert alarms[-8:].all() and alarms[2:-8].mean() < 0.1
