"""Missing values are filled in alike in training and in predictions."""

import numpy as np
import pytest

from hierfl.config.data_section import Csv
from hierfl.datastats.facts import Facts
from hierfl.learning.data.readers.csv_table import read_csv
from hierfl.learning.inference.predict_tables import CsvScorer
from tests.unit.learning.probe_predictors import Last

TABLE = {
    "station": ["A", "B"] * 6,
    "load": [np.nan, 10, 1, np.nan, np.nan, np.nan, 5, 40, np.nan, 50, 7, np.nan],
}
CARRIED = [np.nan, 10, 1, 10, 1, 10, 5, 40, 5, 50, 7, 50]
INTERPOLATED = [1, 10, 1, 20, 3, 30, 5, 40, 6, 50, 7, 50]


@pytest.mark.parametrize(
    ("missing", "window"), [("previous", None), ("previous", 1), ("linear", 1), ("linear", None)]
)
def test_training_and_predictions_fill_alike(missing, window, tmp_path):
    lines = (f"{station},{load}\n" for station, load in zip(*TABLE.values(), strict=True))
    (tmp_path / "log.csv").write_text("station,load\n" + "".join(lines))
    expected = INTERPOLATED if (missing, window) == ("linear", None) else CARRIED
    settings = Csv(series="station", missing=missing)

    trained = read_csv(settings, tmp_path, "none", window).train
    trained = trained.get_batch(slice(None)) if window else trained
    by_station = [load for load in expected[::2] + expected[1::2] if not np.isnan(load)]
    assert trained.flatten().tolist() == by_station

    model = Last(Facts(1, (1, 1) if window else (1,), "float32", ("load",)), settings)
    np.testing.assert_array_equal(model.scores(TABLE)["prediction"], expected)
    ((_, scores),) = CsvScorer(model, settings).score_files([tmp_path / "log.csv"], follow=False)
    np.testing.assert_array_equal(scores["prediction"], expected)


def test_a_followed_file_is_filled_from_rows_that_were_scored_long_before(tmp_path):
    file = tmp_path / "log.csv"
    file.write_text("load,other\n3,1\n" + ",1\n" * 99)
    settings = Csv(missing="previous")
    model = Last(Facts(1, (1,), "float32", ("load",)), settings)
    batches = CsvScorer(model, settings).score_files([file], follow=True)
    assert next(batches)[1]["prediction"].tolist() == [3] * 100
    with file.open("a") as stream:
        stream.write(",1\n")
    assert next(batches)[1]["prediction"].tolist() == [3]


def test_a_model_with_two_sided_filling_fills_in_nothing():
    settings = Csv(series="station", missing="previous", filling="two-sided")
    scores = Last(Facts(1, (1,), "float32", ("load",)), settings).scores(TABLE)
    np.testing.assert_array_equal(scores["prediction"], TABLE["load"])
