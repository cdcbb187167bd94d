"""Totals and fault codes are not learnt, and words that identify people stay on their device."""

from __future__ import annotations

from copy import copy
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hierfl
from hierfl.config import make_config
from hierfl.config.data_section import Csv
from hierfl.errors import DataError
from hierfl.learning.data.dataframes import convert_dataframes
from hierfl.learning.data.readers.csv_table import read_csv
from hierfl.learning.data.samples import as_samples
from hierfl.learning.inference.table_input import TableInput
from hierfl.learning.training.node_data import load_node_data
from hierfl.scaffold.proposals.column_roles import classify_table_columns
from hierfl.tables.columns import CategoryEncoder, TableColumns
from hierfl.tables.csv_file import CsvFile
from hierfl.tables.fault_codes import find_doubtful_code
from hierfl.tables.identifiers import describe_identifying_words
from hierfl.tables.total_rows import TotalRowFinder
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, allow_warnings

ROWS = np.random.default_rng(0).integers(10, 30, (40, 3))
FIRST_NAMES = ["Ana", "Ben", "Cleo", "Dev", "Eli", "Fay"]


def write(folder: Path, rows, header: str = "a,b,c") -> Path:
    lines = [header, *(",".join(map(str, row)) for row in rows), ""]
    (folder / "rows.csv").write_text("\n".join(lines))
    return folder / "rows.csv"


def read(folder: Path, rows, header: str = "a,b,c", **keys) -> list:
    write(folder, rows, header)
    return as_samples(read_csv(Csv(**keys), folder, "none").train).get_batch(slice(None)).tolist()


@pytest.mark.parametrize(
    "rows",
    [
        [*ROWS, ROWS.sum(0)],
        [*ROWS, ["Total", *ROWS.sum(0)[1:]]],
        [*ROWS, ["Razem", *ROWS.sum(0)[1:]]],
        [*ROWS, ROWS.sum(0), ROWS.mean(0)],
        [*ROWS, ["", ROWS[:, 1].sum(), ""]],
        [*ROWS, [ROWS[:, 0].mean(), *ROWS.sum(0)[1:]]],
        [*ROWS[:15], ROWS[:15].sum(0), *ROWS[15:], ROWS[15:].sum(0), ROWS.sum(0)],
    ],
    ids=[
        "sums",
        "label among numbers",
        "any label",
        "means",
        "one sum",
        "mean and sums",
        "subtotals",
    ],
)
def test_totals_are_left_out_in_training_and_in_new_files(tmp_path, rows):
    assert read(tmp_path, rows) == ROWS.tolist()
    tables = TableInput(Csv(), lambda _: (TableColumns([*"abc"], {}), ()))
    for blocks in (tables.read_blocks([tmp_path]), tables.read_new_blocks([tmp_path])):
        assert [row for block in blocks for row in block.rows.tolist()] == ROWS.tolist()


def test_a_total_is_found_below_many_blocks(tmp_path):
    rows = np.random.default_rng(1).normal(20, 3, (9000, 3))
    assert len(read(tmp_path, [*rows.round(2), rows.sum(0).round(2)])) == 9000


@pytest.mark.parametrize(
    "rows",
    [
        [[1, 2, 3], [2, 3, 4], [3, 5, 7]],
        [[5, 0, 1]] * 30,
        [[0, 0, 0]] * 30 + [[1, 1, 1]] * 2,
        [[2**row] * 3 for row in (0, *range(20))],
        [[row, 999, 9999] for row in range(30)],
        [[row, -999 + 100 * row, 9999 - 400 * row] for row in range(30)],
        [[row**2, 100 * row, row] for row in range(30)],
        [*ROWS.tolist(), [150, 150, 150]],
        [*ROWS.tolist(), [20, int(ROWS[1:, 1].sum()), 20]],
    ],
    ids=[
        "tiny",
        "constant",
        "idle",
        "doubling",
        "constant nines",
        "ordinary nines",
        "counters",
        "high last row",
        "one outlier",
    ],
)
def test_ordinary_rows_are_kept(tmp_path, rows):
    assert read(tmp_path, rows) == rows


@pytest.mark.parametrize(
    ("rows", "place"),
    [
        ([*ROWS, [20.5, ROWS[:, 1].sum(), 11.5]], "line 42, column b"),
        ([ROWS.sum(0), *ROWS], "line 2, column a"),
        ([*ROWS, ROWS[:-1].sum(0)], "line 42, column a"),
        ([*ROWS, ROWS.sum(0) + ROWS[0]], "line 42, column a"),
        ([*ROWS[:9], [20, 9999, 20], *ROWS[9:]], "line 11, column b: 9999"),
        ([*ROWS[:9], [20, 20, -3276.8], *ROWS[9:]], "line 11, column c: -3276.8"),
    ],
)
def test_a_doubtful_number_is_a_question(tmp_path, rows, place):
    with pytest.raises(DataError, match=f"rows.csv, {place}") as caught:
        read(tmp_path, rows)
    assert "data.dataset.csv.real_values" in caught.value.hint
    assert len(read(tmp_path, rows, real_values=[*"abc"])) == 41


@pytest.mark.parametrize("place", [0, 2, 30, 40])
@pytest.mark.parametrize("word", ["Total", "Average"])
def test_a_word_makes_no_total(tmp_path, place, word):
    for numbers in ([150, 170, 160], [20, 20, 20], [ROWS[:2, 0].sum(), 20, 20]):
        rows = [[*row, "Aral"] for row in ROWS]
        rows.insert(place, [*numbers, word])
        assert len(read(tmp_path, rows, "a,b,c,firm", features=[*"abc"])) == 41


def test_a_word_among_numbers_is_refused_unless_its_row_is_a_total(tmp_path):
    with pytest.raises(DataError, match="line 42, column a: 'Total' is not a number"):
        read(tmp_path, [*ROWS, ["Total", 1, 2]])


@pytest.mark.parametrize("gap", [[], [["", "", ""]]], ids=["quick parser", "careful parser"])
@pytest.mark.parametrize("has_codes", [True, False])
def test_a_total_is_found_with_or_without_the_listed_codes(tmp_path, gap, has_codes):
    coded = np.array([[-999, -999, 12], [11, -999, -999]])
    total = ROWS.sum(0) + np.where(has_codes | (coded > 0), coded, 0).sum(0)
    rows = [*ROWS[:9], *coded, *gap, *ROWS[9:], total]
    assert read(tmp_path, rows, missing_values=[-999], missing="drop") == ROWS.tolist()


def test_the_question_on_a_code_names_all_keys_that_it_needs(tmp_path):
    rows = [*ROWS[:9], [20, 9999, 20], *ROWS[9:]]
    for keys in ({}, {"missing": "mean"}):
        with pytest.raises(DataError) as caught:
            read(tmp_path, rows, **keys)
        assert "csv.missing_values: [9999]" in caught.value.hint
        assert ("csv.missing: drop" in caught.value.hint) == (not keys)


def find_totals(rows) -> list[int]:
    finder = TotalRowFinder(rows.shape[1])
    is_total = finder.find_totals(rows, np.arange(len(rows)))
    assert finder.find_doubtful_cell() is None
    return np.flatnonzero(is_total).tolist()


ORDINARY_TABLES = {
    "counts": lambda random: random.poisson(3, (300, 1)),
    "flags and a constant": lambda random: random.integers([0, 0, 5], [2, 2, 6], (300, 3)),
    "steady": lambda random: random.normal([21, 1013], [0.2, 3], (300, 2)).round(2),
    "dependent": lambda random: random.normal(10, 2, (300, 1)).round(2) * [1, 2, 3],
    "around 0": lambda random: random.normal(0, 1, (300, 2)).round(2),
    "skewed": lambda random: random.lognormal(3, 1.5, (300, 2)).round(2),
    "meters": lambda random: random.normal(10, 0.1, (300, 2)).cumsum(0).round(1),
    "wave": lambda random: np.sin(np.arange(300)[:, None] * np.pi / random.integers(3, 30)),
}


@pytest.mark.parametrize("kind", ORDINARY_TABLES)
def test_a_row_that_matches_by_chance_is_kept(kind):
    for seed in range(20):
        assert not find_totals(ORDINARY_TABLES[kind](np.random.default_rng(seed)).astype(float))


def test_a_signal_at_rest_is_no_row_of_means():
    """Bursts make the deviations large, so that many rows in the pauses are near the means."""
    for seed in range(20):
        random = np.random.default_rng(seed)
        strengths = random.choice([1, 20], 100, p=[0.3, 0.7]).repeat(5)[:, None]
        assert not find_totals(np.rint(random.normal(-0.7, strengths, (500, 8))))


def test_a_row_of_rounded_means_is_found():
    rows = np.random.default_rng(0).normal(20, 5, (300, 3))
    assert find_totals(np.vstack([rows, rows.mean(0)]).round(2)) == [300]


@pytest.mark.parametrize("size", [2, 3, 6])
def test_subtotals_are_found_throughout_a_long_block(size):
    groups = np.random.default_rng(0).uniform(10, 90, (100, size, 3)).round(2)
    rows = np.concatenate([groups, groups.sum(1, keepdims=True)], 1).reshape(-1, 3)
    assert find_totals(rows) == [*range(size, len(rows), size + 1)]


@pytest.mark.parametrize(
    ("code", "low", "high"),
    [(-127, -10, 60), (-99, 0, 100), (999, 0, 360), (9999, 400, 4900), (-999, -300, 300)],
)
def test_a_repeated_code_far_outside_the_readings_is_doubtful(code, low, high):
    assert find_doubtful_code(np.append(np.linspace(low, high, 500), [code] * 25)) == code
    assert find_doubtful_code(np.append(np.linspace(0, 0.51 * code, 500), [code] * 25)) is None


@pytest.mark.parametrize(
    "values",
    [
        [*range(19, 200, 10), 249, 299, 349, 399, 449, 999],
        [*range(1, 100), 899, 999],
        [499, 999, 1999, 4999, 9999],
        [*range(10115, 90000, 997), 99999],
        [*range(20), 255],
        [*range(-60, 60), -99],
    ],
    ids=["prices", "dear goods", "tiers", "postal codes", "bytes", "balance"],
)
def test_a_number_that_fits_its_column_is_no_code(values):
    assert find_doubtful_code(np.array(values * 3, np.float32)) is None


def test_a_model_says_once_that_it_takes_a_number_for_missing(tmp_path, caplog):
    columns = TableColumns([*"abc"], {}, {0: -500, 1: 0, 2: 0})
    write(tmp_path, [[-999, -999, -127]] * 2)
    for _ in range(2):
        tables = TableInput(Csv(missing_values=[-127]), lambda _: (columns, ()))
        (block,) = tables.read_blocks([tmp_path])
    np.testing.assert_equal(block.rows[0], [-999, np.nan, np.nan])
    first, second = caplog.messages
    assert "rows.csv: -999 in column 'b' is taken for a missing value" in first
    assert "-127 in column 'c'" in second


@pytest.mark.parametrize("form", ["dict", "DataFrame", "float32"])
def test_listed_codes_are_missing_in_memory_as_in_a_file(tmp_path, caplog, form):
    settings = Csv(missing_values=[-127, 99.9, "M", 0], na="missing")
    table = {
        "a": [-127, 99.9, 1, -999.9],
        "b": ["M", "2", "-127", 0],
        "c": ["NA", "M", "x", -127.0],
    }
    expected = [[np.nan] * 3, [np.nan, 2, np.nan], [1, np.nan, 0], [np.nan] * 3]
    columns = TableColumns([*"abc"], {2: CategoryEncoder(known=["x"])}, {0: 0, 1: 0})
    if form != "dict":
        table = pd.DataFrame(table).astype({"a": "float32" if form == "float32" else float})
    np.testing.assert_equal(columns.encode_rows([table[n] for n in "abc"], settings), expected)
    assert "99.9 in column 'a' is taken for a missing value" in caplog.text
    (tmp_path / "rows.csv").write_text("a,b,c\n-127,M,NA\n99.9,2,M\n1,-127,x\n-999.9,0,-127\n")
    (block,) = TableInput(settings, lambda _: (columns, ())).read_blocks([tmp_path])
    np.testing.assert_equal(block.rows, expected)


def test_a_long_tail_does_not_hide_a_code_at_the_other_end():
    rain = np.append(np.linspace(0, 40, 200), [55, 70, 110])
    assert find_doubtful_code(np.append(rain, [-99] * 60)) == -99
    assert find_doubtful_code(np.append(-rain, [-99] * 60)) is None


def test_a_negative_code_is_a_missing_value(tmp_path):
    rows = [*ROWS, [11, -999, 12]]
    assert read(tmp_path, rows) == ROWS.tolist()
    assert read(tmp_path, rows, missing="previous")[-1] == [11, ROWS[-1, 1], 12]
    assert read(tmp_path, rows, real_values="b")[-1] == [11, -999, 12]
    write(tmp_path, [[1, 0], [2, 1], [3, -999], [4, 1]], "a,y")
    assert read_csv(Csv(target="y"), tmp_path, "classes").labels == ["0", "1"]


@pytest.mark.medium
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_a_model_answers_a_code_like_an_empty_cell(tmp_path, caplog):
    (tmp_path / "pi").mkdir()
    write(tmp_path / "pi", [*ROWS, [11, -999, 12]])
    data = {
        "root": f"{tmp_path}/{{name}}",
        "dataset": {"csv": {"target": "c", "missing": "mean", "missing_values": [-127]}},
        "partition": {"kind": "own"},
        "validation": 0.2,
    }
    topology = {"task": "regression", "model": "linear", "data": data, "algorithm": {"rounds": 1}}
    topology["edges"] = [{"name": "east", "devices": ["pi"]}]
    run = hierfl.run(topology, runtime="memory", out=tmp_path / "run", progress=False)
    answers = hierfl.load_model(run.folder).predict({"a": [20] * 3, "b": [-999, None, -127]})
    assert np.isfinite(answers[0]) and answers[0] == answers[1] == answers[2]
    assert "-999 in column 'b' is taken for a missing value" in caplog.text
    model = hierfl.load_model(run.folder).predictor
    stored = copy(model)
    keys = {"screening": "none", "real_values": ("a",)}
    stored.csv_settings = model.csv_settings.model_copy(update=keys)
    stored.check_same_inputs(model)


def test_a_stored_run_keeps_all_its_rows_and_columns(tmp_path):
    stored = {"format": 8, "data": {"root": "data", "dataset": {"csv": {}}}}
    config = make_config(stored | {"edges": [{"name": "east", "devices": 1}]})
    numbers = np.vstack([ROWS, [11, -999, 12]])
    write(tmp_path, [[*row, "Ana"] for row in (*numbers, numbers.sum(0))], "a,b,c,name")
    data = read_csv(config.data.dataset.csv, tmp_path, "none")
    assert len(as_samples(data.train)) == 42 and data.categories == {"name": ("Ana",)}


@pytest.mark.parametrize("more", [[], [ROWS.sum(0)], [[11, -999, 12]]])
def test_data_say_whether_something_was_screened_out(tmp_path, more):
    write(tmp_path, [*ROWS, *more])
    assert read_csv(Csv(), tmp_path, "none").has_screened_out == bool(more)


def test_a_run_with_names_ends_with_exit_code_2(tmp_path):
    write_words(tmp_path, "name", FIRST_NAMES)
    data = {"root": str(tmp_path), "dataset": {"csv": {"target": "pulse"}}}
    config = make_config({"data": data, "edges": [{"name": "east", "devices": 1}]})
    with pytest.raises(DataError, match="column name has names") as caught:
        load_node_data(config)
    assert caught.value.exit_code == 2


def write_words(folder: Path, column: str, words: list[str]) -> pd.DataFrame:
    table = pd.DataFrame({column: words * 4, "pulse": np.arange(4 * len(words)) % 7})
    table.to_csv(folder / "rows.csv", index=False)
    return table


@pytest.mark.parametrize(
    ("column", "words"),
    [
        ("name", ["Ana Lindqvist"]),
        ("FirstName", FIRST_NAMES[:2]),
        ("patient", [name.lower() for name in FIRST_NAMES]),
        ("col3", [f"Lindqvist, {name}" for name in FIRST_NAMES]),
        ("contact", ["ana@example.org", "none"]),
        ("patient_id", ["xa", "xb"]),
        ("ref", ["MRN-004211", "MRN-093002", "MRN-771003"]),
        ("code", [f"P{number:03}" for number in range(25)]),
        ("doctor's notes", ["ok", "lives with her sister"]),
    ],
)
def test_identifying_words_are_neither_categories_nor_classes(tmp_path, column, words):
    table = write_words(tmp_path, column, words)
    has_only_the_form = column in ("col3", "ref", "code")
    for keys in ({}, {"features": [column]}, {"target": column}):
        if has_only_the_form and "target" in keys:
            assert {*read_csv(Csv(**keys), tmp_path, "classes").labels} == {*words}
            continue
        with pytest.raises(DataError, match="would be sent to all nodes") as caught:
            read_csv(Csv(**keys), tmp_path, "classes")
        assert words[-1] not in caught.value.message.removeprefix(str(tmp_path))
        read_csv(Csv(**keys, categories=[column]), tmp_path, "classes")
    for split in (table, (table[["pulse"]], table[column])):
        if has_only_the_form and split is not table:
            assert {*convert_dataframes(hierfl.Data(split)).labels} == {*words}
            continue
        with pytest.raises(DataError, match="would be sent to all nodes"):
            convert_dataframes(hierfl.Data(split))
    roles = classify_table_columns(tmp_path, [CsvFile(tmp_path / "rows.csv", Csv())])
    assert roles.features == ["pulse"] and not roles.classes
    roles = classify_table_columns(tmp_path, [CsvFile(tmp_path / "rows.csv", Csv())], target=column)
    assert (column in roles.classes) == has_only_the_form


@pytest.mark.parametrize(
    ("column", "words"),
    [
        ("weather", ["Light Rain", "Heavy Rain", "Partly Cloudy", "Clear Sky", "Light Snow"]),
        ("home", ["New York", "Ohio", "Texas", "North Dakota", "Utah", "Iowa"]),
        ("product_name", ["Green Tea", "Black Tea"]),
        ("city_name", ["San Jose", "Santa Ana"]),
        ("customer", ["New", "Returning"]),
        ("address", ["U", "R"]),
        ("sensor_id", ["S1", "S2", "S3"]),
        ("income", ["10000-19999", "20000-29999", "30000-39999"]),
        ("q1", ["Neither agree nor disagree", "Strongly agree", "Agree"]),
    ],
)
def test_ordinary_words_are_categories_and_classes(tmp_path, column, words):
    write_words(tmp_path, column, words)
    assert {*read_csv(Csv(), tmp_path, "none").categories[column]} == {*words}
    assert {*read_csv(Csv(target=column), tmp_path, "classes").labels} == {*words}
    roles = classify_table_columns(tmp_path, [CsvFile(tmp_path / "rows.csv", Csv())])
    assert column in roles.features


FULL_NAMES = [f"{name} Lindqvist" for name in FIRST_NAMES]
FAILURES = ["No Failure", "Power Failure", "Tool Wear", "Inner Race", "Outer Race"]


@pytest.mark.parametrize(
    ("columns", "words", "identify"),
    [
        ("failure exercise Attack y patient_status", FAILURES, False),
        ("person", ["Present", "Absent"], False),
        ("person", ["Present"], False),
        ("patient patient_label", ["Healthy", "Sick"], False),
        ("shift", ["06:00-14:00", "14:00-22:00", "22:00-06:00"], False),
        ("resolution", ["640x480", "1280x720", "1920x1080"], False),
        ("bearing", ["6205-2RS", "6206-2RS", "6305-2RS"], False),
        ("hour", [f"h{hour:02}" for hour in range(24)], False),
        ("week", [f"W{week:02}" for week in range(1, 53)], False),
        ("occupants n_persons", [*"012345"], False),
        ("chip col3", ["L298N", "DRV8825", "TB6612", "A4988", "BTS7960"], False),
        ("mobile phone", ["3G", "4G", "5G", "iPhone 12"], False),
        ("sensor_name", ["Temperature", "Humidity", "Pressure", "Light", "Noise"], False),
        ("col3 machine_id", [f"T{number:02}" for number in range(1, 25)], False),
        ("col3 manufacturer city_name product_name", FULL_NAMES, False),
        ("who", ["man", "woman", "child"], False),
        ("employee", ["Full Time", "Part Time"], False),
        ("customer operator name", ["Small Business", "Home Office"], True),
        ("address", ["0x76", "0x77", "192.168.0.17"], False),
        ("tractor", ["John Deere", "New Holland", "Fendt"], False),
        ("home", ["San Jose", "San Antonio", "St Paul", "Victoria"], False),
        ("title salutation", ["Mr", "Mrs.", "Miss", "Master", "Dr."], False),
        ("modality", ["MR", "CT", "DR", "US"], False),
        ("modality", ["MR"], False),
        ("anrede", ["Herr", "Frau"], False),
        ("who Bewohner driver", FULL_NAMES, True),
        ("who", FIRST_NAMES, True),
        ("patient1 Name.1 name_x patient_key fname therapist name_of_patient", FIRST_NAMES, True),
        ("surname", ["王", "李"], True),
        ("type_of_customer network_operator motor_driver", ["Alpha", "Beta"], False),
        ("who", ["Lindqvist, Ana"], True),
        ("seen_by", ["Dr. Okonkwo", "Dr. Quispe"], True),
        ("name patient", ["Xiadani Quispe", "Tendai Moyo"], True),
        ("patient patient_no SubjectID", ["P1", "P2", "P3"], True),
        ("phone mobile_number", ["+49 170 5550101", "(202) 555-0102"], True),
        ("address home_address", ["12 Main Street", "Ringweg 4"], True),
        ("machine_operator device_owner room_occupant unit_nurse", FULL_NAMES, True),
        ("site_manager patient_label resident_name", FULL_NAMES[:4], True),
        ("resident_name nurse subject user name", FIRST_NAMES, True),
        ("patient first_name", ["ana", "ben", "chen", "dana"], True),
        ("patient", ["Ana"], True),
    ],
)
def test_frequent_words_identify_only_if_they_fit_people(columns, words, identify):
    for column in columns.split():
        assert bool(describe_identifying_words(column, dict.fromkeys(words, 50))) == identify


@pytest.mark.parametrize("column", ["name", "subject", "customer"])
def test_a_target_may_have_a_few_classes_under_the_name_of_a_role(column):
    counts = dict.fromkeys(["walk", "run", "sit", "stand", "lie"], 50)
    assert not describe_identifying_words(column, counts, is_target=True)
    assert describe_identifying_words(column, counts)


@pytest.mark.parametrize(
    ("count", "rows", "identify"),
    [(10, 1, False), (12, 3, True), (12, 4, False), (40, 9, True), (40, 10, False), (60, 10, True)],
)
def test_many_rare_words_identify_however_they_are_spelt(count, rows, identify):
    counts = dict.fromkeys(("qu" + "e" * number for number in range(count)), rows)
    assert bool(describe_identifying_words("col3", counts)) == identify
    assert count <= 12 or not describe_identifying_words("city", counts)


@pytest.mark.parametrize("visits", [1, 3, 8])
@pytest.mark.parametrize(
    ("column", "form"), [("name", "Qu{}"), ("col3", "Xo Qu{}"), ("col3", "MRN-00{1:04}")]
)
def test_patients_with_rare_names_and_several_visits_are_found(visits, column, form):
    words = [form.replace("{}", "{0}").format("e" * number, number) for number in range(12)]
    assert describe_identifying_words(column, dict.fromkeys(words, visits))
