"""`benchmarks.real_data.scores` scores the rows that each kind of data set is judged on."""

import pytest

pd = pytest.importorskip("pandas")

from benchmarks.real_data.data_sets import RealDataSet  # noqa: E402


@pytest.mark.parametrize(
    ("kind", "metric", "truth", "answers", "expected"),
    [
        ("table", "accuracy", [1, 1, 0, None], [None, 1, 1, 0], (2 / 3, 2 / 3)),
        ("anomaly", "f1", [1, 1, 0, 0], [None, 1, 1, 0], (0.5, 0.75)),
        ("life", "rmse", [3, 2, 1, 0], [9, 5, 9, 3], (3, 1)),
        ("forecast", "mae", range(50), [0] * 47 + [51, None, 0], (2, 0.5)),
        ("recording", "accuracy", [0] * 10 + [1] * 130, [0] * 109 + [1] + [0] * 30, (0.5, 1)),
    ],
)
def test_scores_and_shares_of_answers(tmp_path, kind, metric, truth, answers, expected):
    for part in ("train", "test"):
        file = tmp_path / part / "pi" / "log.csv"
        file.parent.mkdir(parents=True)
        pd.DataFrame({"unit": [row // 2 for row in range(len(truth))], "y": truth}).to_csv(file)
    output = pd.DataFrame(dict.fromkeys(["class", "alarm", "prediction"], answers))
    data = RealDataSet(tmp_path, kind, "y", metric)
    assert data.score_outputs({file: output}) == pytest.approx(expected)
