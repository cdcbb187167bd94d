"""Times mean what Python's `datetime` wrote, in every spelling and in every reader of tables."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone

import numpy as np
import pytest

from hierfl.config.data_section import Csv
from hierfl.errors import DataError
from hierfl.learning.data.readers.csv_table import read_csv
from hierfl.learning.inference.table_input import TableInput
from hierfl.migrate.run_config import migrate_config
from hierfl.scaffold.detect import DataChoices, detect_data
from hierfl.tables.columns import TableColumns
from hierfl.tables.table_files import open_tables
from hierfl.tables.time_columns import find_time_columns, parse_time_columns
from hierfl.tables.times import parse_timestamps

HOURS = [datetime(2025, 3, 4, 20, tzinfo=UTC) + timedelta(hours=i) for i in range(60)]
MONTHS = [datetime(2024 + i // 12, 1 + i % 12, 1, tzinfo=UTC) for i in range(24)]
LONG = {"time": "time", "sensor": "sensor", "value": "value", "step": "1h"}
SPELLINGS = [
    ("time", "%Y-%m-%dT%H:%M:%SZ"),
    ("time", "%d.%m.%y %H:%M"),
    ("time", "%d/%m/%Y %H:%M"),
    ("time", "%m/%d/%y %I:%M %p"),
    ("time", "%y-%m-%d %H:%M"),
    ("time", "%b %d, %Y %H:%M"),
    ("time", "%a, %d %b %Y %H:%M:%S GMT"),
    ("time", "%d-%b-%y %H:%M"),
    ("time", "%Y-%m-%d_%H-%M-%S"),
    ("time", "%Y%m%d%H"),
    ("time", "{}"),
    ("time", "{}.0"),
    ("time", "{},000"),
    ("time", "{}000"),
    ("seen", "{}000000"),
    ("seen", "{}000000000"),
    ("Date;Time", "%d/%m/%Y;%H.%M.%S"),
    ("Time;Date", "%H:%M;%Y-%m-%d 00:00:00"),
    ("Date;Time", "%Y%m%d;%H:%M:%S"),
    ("day;hr", "%Y-%m-%d;%H"),
    ("year;month;day;hour", "%Y;%m;%d;%H"),
    ("Hour;Day;Month;Year", "%H;%d;%b;%Y"),
    ("YY;MM;DD;hh;mm", "%Y;%m;%d;%H;%M"),
    ("year;month;day;time", "%Y;%m;%d;%H:%M"),
]


def spell(times, form):
    return [time.strftime(form).format(int(time.timestamp())) for time in times]


def write_log(folder, names, stamps, name="a.csv"):
    rows = [f"{i};{stamp};{i * 7 % 11}.5\n" for i, stamp in enumerate(stamps)]
    (folder / name).write_text(f"No;{names};heat\n" + "".join(rows))
    return folder / name


def count_windows(folder, **keys):
    return len(read_csv(Csv(target="heat", features=["heat"], **keys), folder, "values", 4).train)


@pytest.mark.some(4)
@pytest.mark.parametrize(("names", "form"), SPELLINGS)
def test_times_are_found_and_show_a_gap(tmp_path, caplog, names, form):
    times = HOURS[:30] + HOURS[35:]
    (table,) = open_tables([write_log(tmp_path, names, spell(times, form))], Csv(), {})
    columns = find_time_columns(table.sample_cells, table.names)
    seconds = parse_time_columns(table.sample_cells, columns)
    assert seconds.tolist() == [time.timestamp() for time in times]
    assert count_windows(tmp_path) == (30 - 4) + (25 - 4)
    assert "which number is the month" not in caplog.text


@pytest.mark.parametrize(
    ("form", "count"),
    [
        ("%d.%m.%Y", 12),
        ("%d.%m.%y", 12),
        ("%d/%m/%Y", 24),
        ("%m/%d/%Y", 14),
        ("%b %Y", 3),
        ("%Y-%m", 3),
    ],
)
def test_monthly_dates_are_months(form, count):
    seconds = parse_timestamps(spell(MONTHS[:count], form), warn=pytest.fail)
    assert seconds.tolist() == [time.timestamp() for time in MONTHS[:count]]


def test_an_open_order_of_day_and_month_names_the_key_that_decides():
    cells = spell(MONTHS[:12], "%d/%m/%Y")
    warnings = []
    parse_timestamps(cells, warn=warnings.append)
    assert "csv.dates" in warnings[0]
    assert (
        parse_timestamps(cells, Csv(dates="day-first"), pytest.fail)[-1] == MONTHS[11].timestamp()
    )


def test_a_change_of_zone_is_no_gap(tmp_path):
    times = [time.astimezone(timezone(timedelta(hours=i // 30))) for i, time in enumerate(HOURS)]
    write_log(tmp_path, "time", map(datetime.isoformat, times))
    assert count_windows(tmp_path) == 60 - 4


@pytest.mark.some(1)
@pytest.mark.parametrize("form", ["{}", "{}000", "%Y-%m-%d %H:%M:%S", "%d/%m/%y %H:%M"])
@pytest.mark.parametrize(("year", "row"), [(1970, 0), (1970, 59), (2000, 20), (2021, 0)])
def test_an_unset_clock_costs_only_its_reading(tmp_path, form, year, row):
    times = [*HOURS[:row], datetime(year, 1, 1, 0, 0, 9, tzinfo=UTC), *HOURS[row:]]
    path = tmp_path / "a.csv"
    lines = [f"{stamp},{name},{i}\n" for i, stamp in enumerate(spell(times, form)) for name in "ab"]
    path.write_text("time,sensor,value\n" + "".join(lines))
    assert detect_data(tmp_path).reader_settings["long"].items() >= LONG.items()
    (table,) = open_tables([path], Csv(long=LONG), {})
    assert [*table.sample_cells[1]] == [str(i) for i in range(61) if i != row]
    assert table.source.skipped_lines == 2


def test_an_unset_clock_in_a_file_of_its_own(tmp_path):
    for name, times in (("a.csv", HOURS), ("b.csv", [datetime(2000, 1, 1, tzinfo=UTC)])):
        (tmp_path / name).write_text("time,sensor,value\n" + "".join(spell(times, "{},a,1\n")))
    (table,) = open_tables([*tmp_path.iterdir()], Csv(long=LONG), {})
    assert len(table.sample_cells[0]) == 60


def test_a_followed_long_table_goes_on_when_its_clock_is_set(tmp_path):
    path = tmp_path / "a.csv"
    text = "time,sensor,value\n"
    tables = TableInput(Csv(long=LONG, features=["a"]), lambda _: (TableColumns(["a"], {}), ()))
    values = []
    for i, stamp in enumerate(["1970-01-01 00:00", "1970-01-01 01:00", *map(str, HOURS[:3])]):
        text += f"{stamp},a,{i}\n"
        path.write_text(text)
        values += [row[0] for block in tables.read_new_blocks([path]) for row in block.rows]
    assert values == [0, 2, 3]


def test_an_unset_clock_hides_no_outage(tmp_path):
    write_log(tmp_path, "time", [*spell(HOURS[:30], "{}"), "9", *spell(HOURS[40:], "{}")])
    assert count_windows(tmp_path) == (30 - 4) + (20 - 4)


def test_old_dates_are_no_unset_clock():
    assert np.isfinite(parse_timestamps([f"{year}-01-01" for year in range(1970, 2030, 10)])).all()
    assert np.isfinite(parse_timestamps([f"1970-01-01 00:0{i}" for i in range(9)])).all()


def test_a_counter_that_reaches_the_size_of_unix_times_is_no_time():
    assert find_time_columns([[str(i * 30_000_000) for i in range(50)]], ["time_us"]) == []


def test_unix_times_with_the_newest_first_are_refused_for_windows(tmp_path):
    write_log(tmp_path, "time", spell(HOURS[::-1], "{}"))
    with pytest.raises(DataError, match="go back in time"):
        count_windows(tmp_path)


def test_parts_of_a_date_stay_default_features_and_stored_runs_keep_their_windows(tmp_path):
    write_log(tmp_path, "year;month;day;hour", spell(HOURS[:30] + HOURS[35:], "%Y;%m;%d;%H"))
    data = read_csv(Csv(target="heat"), tmp_path, "values", 4)
    assert {*data.columns} == {"No", "year", "month", "day", "hour", "heat"}
    stored = migrate_config({"format": 3, "data": {"dataset": {"csv": {}}}})
    assert count_windows(tmp_path, **stored["data"]["dataset"]["csv"]) == 55 - 4


def test_init_proposes_no_date_as_a_feature(tmp_path):
    write_log(tmp_path, "sent;received;year;month;day", spell(HOURS, "{0};{0}500;%Y;%m;%d"))
    assert detect_data(tmp_path).columns.features == ["heat"]


@pytest.mark.parametrize("name", ["time", "Time"])
def test_a_sensor_can_be_named_time(tmp_path, name):
    stamps = enumerate(spell(HOURS, "{}"))
    lines = [f"{stamp},{name},{i % 7}.5\n{stamp},soil,{i}\n" for i, stamp in stamps]
    (tmp_path / "a.csv").write_text("time,sensor,value\n" + "".join(lines))
    data = read_csv(Csv(long=LONG, target="soil"), tmp_path, "values")
    assert data.columns == (name,)
    assert "long" in detect_data(tmp_path, "", DataChoices(target=name)).reader_settings
