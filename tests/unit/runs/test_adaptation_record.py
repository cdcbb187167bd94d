"""The comparison with training alone reaches the user as an answer in plain sentences."""

import pytest

from hierfl.cli.model_options import print_model_notes
from hierfl.records.summary import Summary
from hierfl.runs.adaptation_record import parse_adaptation_record
from hierfl.runs.model_choice import ModelChoice

ACCURACIES = {"alone": 0.8, "common": 0.4, "adapted": 0.9, "used": 0.95}
RECORD = {
    "devices": 4,
    "metric": "accuracy",
    "metrics": {kind: {"accuracy": value} for kind, value in ACCURACIES.items()},
    "uses": {"common": 1, "adapted": 3, "alone": 0},
    "versus_alone": {"better": 3, "level": 1, "worse": 0},
}


def test_the_sentences_leave_out_counts_of_zero():
    assert parse_adaptation_record(RECORD).format_lines() == [
        "Federating helped: compared with training alone, 3 devices show a significant gain and "
        "1 shows no significant change.",
        "The accuracy is 80.00% when training alone, 40.00% with the common model and 95.00% with "
        "the models in use.",
        "1 device uses the common model and 3 use the adapted model.",
    ]


@pytest.mark.parametrize(
    ("uses", "verdicts", "answer"),
    [
        ({"alone": 4}, {"level": 4}, "did not help"),
        ({"common": 4}, {"level": 3, "worse": 1}, "did not help"),
        ({"common": 4}, {"level": 4}, "no clear difference"),
        ({"common": 4}, {"better": 1, "level": 3}, "helped some"),
        ({"common": 4}, {"better": 3, "worse": 1}, "helped some"),
        ({"common": 4}, {}, "did not compare"),
    ],
)
def test_the_answer_claims_no_more_than_was_measured(uses, verdicts, answer):
    record = parse_adaptation_record(RECORD | {"uses": uses, "versus_alone": verdicts})
    assert answer in record.format_lines()[0]


def test_the_common_model_points_to_those_of_the_devices(tmp_path, monkeypatch, capsys):
    summary = Summary(adaptation=RECORD)
    monkeypatch.setattr("hierfl.runs.model_choice.find_summary", lambda _: summary)
    print_model_notes(ModelChoice(tmp_path), asked_for_best=False)
    notes = capsys.readouterr().err
    assert all(part in notes for part in ("3 of 4 devices", "40.00%", "95.00%", "--name DEVICE"))
    assert not ModelChoice(tmp_path, device="board").describe_device_models()
    summary = Summary(adaptation=RECORD | {"uses": {"common": 4}})
    assert not ModelChoice(tmp_path).describe_device_models()
