"""Ordinary tables of programs, loggers and portals have the values that are in them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hierfl.config.data_section import Csv
from hierfl.errors import DataError
from hierfl.learning.data.readers.csv_table import read_csv
from hierfl.learning.data.samples import as_samples
from hierfl.tables.columns import TableColumns
from hierfl.tables.csv_file import CsvFile

Rows = list[list[float]]

XY: Rows = [[1.5, 40], [2.25, 41]]
THREE: Rows = [[1.512, 40.125], [2.25, 41.5]]

NUMBERS: dict[str, tuple[str, Rows]] = {
    "pandas": ("x,y\n1.5,40\n2.25,41\n", XY),
    "pandas with its index": (",x,y\n0,1.5,40\n1,2.25,41\n", XY),
    "pandas, tabs and 3 digits": ("x\ty\n1.512\t40.125\n2.250\t41.500\n", THREE),
    "pandas, semicolons and 3 digits": ("x;y\n1.512;40.125\n2.250;41.500\n", THREE),
    "pandas, German, 3 digits": ("x;y\n1,512;40,125\n2,250;41,500\n", THREE),
    "pandas, quotes": ('"x","y"\n1.512,40.125\n2.250,41.500\n', THREE),
    "pandas, two levels of names": (",x,y\n,mean,max\nsite,,\nA,1.5,40\nB,2.25,41\n", XY),
    "pandas, agg": ("stat,x,y\nmin,1.5,40\nmean,2.25,41\n", XY),
    "pandas, large integers": ("x,y\n16777217,3\n16777219,5\n", [[16777217, 3], [16777219, 5]]),
    "NumPy": ("# x y\n1.500e+00 4.0e+01\n2.250e+00 4.1e+01\n", XY),
    "NumPy, commas": ("# x,y\n1.5,40\n2.25,41\n", XY),
    "NumPy, commas below spaces": ("# x y\n1.5,40\n2.25,41\n", XY),
    "NumPy, spaces below commas": ("# x, y\n1.5 40\n2.25 41\n", XY),
    "NumPy, two lines of comments": ("# made today\n# x y\n1.5 40\n2.25 41\n", XY),
    "Excel, English": ("Date,x,y\r\n1/15/2024,1.5,40\r\n1/16/2024,2.25,41\r\n", XY),
    "Excel, Macintosh": ("x,y\r1.5,40\r2.25,41\r", XY),
    "Excel, German": ("\ufeffDatum;x;y\r\n15.01.2024;1,5;40\r\n16.01.2024;2,25;41\r\n", XY),
    "Excel, German thousands": ("x;y\n1.234,50;4\n845,25;5\n", [[1234.5, 4], [845.25, 5]]),
    "Excel, French thousands": (
        "x;y\n1\u202f234,5;4\n845,25;5\n",
        [[1234.5, 4], [845.25, 5]],
    ),
    "Excel, Swiss thousands": ("x;y\n1\u2019234.5;4\n845.25;5\n", [[1234.5, 4], [845.25, 5]]),
    "Excel, English thousands": ('x,y\n"1,234.50",4\n845.25,5\n', [[1234.5, 4], [845.25, 5]]),
    "Excel, a title and empty cells": ("Beans,,\n,,\nx,y,\n1.5,40,\n2.25,41,\n,,\n", XY),
    "Excel, sep=": ("sep=;\nx;y\n1.5;40\n2.25;41\n", XY),
    "Excel, remarks": ("x;y;Note\n1,5;40;\n2,25;41;Fenster, offen\n", XY),
    "LibreOffice, German, commas": ('x,y\n"1,5",40\n"2,25",41\n', XY),
    "Arduino, a comma after each value": ("x,y\n1.5,40,\n2.25,41,\n", XY),
    "Arduino, spaces": ("x, y\n1.5, 40\n2.25, 41\n", XY),
    "csv.writer on Windows": ("x,y\r\r\n1.5,40\r\r\n2.25,41\r\r\n", XY),
    "names after the comma of the names": ("x,y,\n1.5,40\n2.25,41\n", XY),
    "a time and a count near 2000": ("x,y\n1990,4\n1993,5\n", [[1990, 4], [1993, 5]]),
    "Campbell": (
        '"TOA5","CR1000","1"\n"TIME","x","y"\n"TS","C","%"\n"2024-01-15",1.5,40\n'
        '"2024-01-16",2.25,41\n',
        XY,
    ),
    "Fronius": ("Datum;x;y\n[dd.MM.yyyy];[Wh];[Wh]\n15.01.2024;1,5;40\n16.01.2024;2,25;41\n", XY),
    "UCI, empty cells": ("Time;x;y;;\n18.00.00;1,5;40;;\n19.00.00;2,25;41;;\n;;;;\n", XY),
    "Open-Meteo": ("lat,lon,zone\n47.4,8.5,GMT\n\nx,y\n1.5,40\n2.25,41\n2.25,41\n", [*XY, XY[1]]),
    "R, write.table": ('"x" "y"\n"Mazda RX4" 1.5 40\n"Fiat 128" 2.25 41\n', XY),
    "R, write.csv2": ('"";"x";"y"\n"1";1,5;40\n"2";2,25;41\n', XY),
    "PostgreSQL": (" x    | y\n------+----\n 1.5  | 40\n 2.25 | 41\n(2 rows)\n", XY),
    "MySQL": ("+------+----+\n| x    | y  |\n+------+----+\n| 1.5  | 40 |\n| 2.25 | 41 |\n", XY),
    "phyphox": ("x;y\n1,500E0;4,0E1\n2,250E0;4,1E1\n", XY),
    "one row": ("x,y\n1.5,40\n", XY[:1]),
    "fuel prices, the last shop is Total": ("shop,x,y\nAral,1.5,40\nTotal,2.25,41\n", XY),
    "names such as e5": ("e5,x,y\n1.1,1.5,40\n1.2,2.25,41\n", XY),
    "a primary key": ("PK,x,y\n1,1.5,40\n2,2.25,41\n", XY),
    "two titles": ("North\nExported today\n\nname,x,y\nAnna,1.5,40\nBen,2.25,41\n", XY),
    "R, tabs and names of rows": ("x\ty\nGSM1\t1.5\t40\nGSM2\t2.25\t41\n", XY),
    "R, some of the rows": ('"x","y"\n"3",1.5,40\n"7",2.25,41\n', XY),
    "R, decimal commas and spaces": ('"x" "y"\n"1" 1,5 40\n"2" 2,25 41\n', XY),
    "spaces and decimal commas": ("x y\n1,5 40,0\n2,25 41,0\n", XY),
    "Octave": ("% x y\n1.5 40\n2.25 41\n", XY),
    "LabVIEW, German": (
        "LabVIEW Measurement\t\nWriter_Version\t2\nTime\t08:00:00,5\n***End_of_Header***\t\n\t\n"
        "Samples\t2\t\nx\ty\tComment\n1,500000\t40,000000\n2,250000\t41,000000\n",
        XY,
    ),
    "LabVIEW, German, 3 digits": ("x\ty\n1,512\t40,125\n2,250\t41,500\n", THREE),
    "an oscilloscope": ("Model,TBS\nLength,2500\nUnits,V\nScale,0.5\nx,y\n1.5,40\n2.25,41\n", XY),
    "a buoy": ("#YY  x    y\n#yr  m/s  hPa\n2024 1.5  40\n2024 2.25 41\n", XY),
    "a weather service": ("# by us, today\n#\n# STN,  x,  y\n#\n260, 1.5, 40\n260, 2.25, 41\n", XY),
    "a river gauge": ("# notes\nsite\tx\ty\n5s\t14n\t10n\nUSGS\t1.5\t40\nUSGS\t2.25\t41\n", XY),
    "a legend below": ("Slope: 0\nx,y\n1.5,40\n2.25,41\n\nx: sun (W/m2)\n(c) EU, 2001, 2024\n", XY),
    "a source below, of Excel": ("x,y\n1.5,40\n2.25,41\n,\nSource: the office,\n", XY),
    "a bank": (
        '"Konto:";"DE12";\n\n"Stand:";"1,5 EUR";\n\n"Tag";"x";"y";\n"15.01.2024";"1,50";"40";\n'
        '"16.01.2024";"2,25";"41";\n',
        XY,
    ),
    "an ESP32 that starts": ("rst:0x1 (ON),boot:0x13\nSD card...done\nx,y\n1.5,40\n2.25,41\n", XY),
    "yfinance": ("Price,x,y\nTicker,A,A\nDate,,\n2024-01-15,1.5,40\n2024-01-16,2.25,41\n", XY),
    "PowerShell, German": ('#TYPE Process\n"x","y"\n"1,5","40"\n"2,25","41"\n', XY),
    "NumPy, a footer": ("# x y\n1.5 40\n2.25 41\n# end\n", XY),
    "NumPy, units": ("# x,y\nm/s,%\n1.5,40\n2.25,41\n", XY),
    "R, dates as names of rows": ('"x","y"\n"2024-01-15",1.5,40\n"2024-01-16",2.25,41\n', XY),
    "a board that starts twice": (("Log v1\nx,y\nC,%\n" + "1.5,40\n2.25,41\n" * 2) * 2, XY * 4),
    "Google Sheets, no end of the last line": (
        "x,y\n" + "1,2.5\n" * 6 + "1,3",
        [[1, 2.5]] * 6 + [[1, 3]],
    ),
    "German, whole thousands": ("x;y\n1.234;12,5\n52.345;3\n", [[1234, 12.5], [52345, 3]]),
    "German, only whole numbers": ("x;y\n1.234;12\n845;3\n", [[1234, 12], [845, 3]]),
    "English, only whole numbers": ('x,y\n"1,234",12\n845,3\n', [[1234, 12], [845, 3]]),
    "a decimal comma after many rows": (
        "x;y\n" + "1;2\n" * 30_000 + "1,512;4\n",
        [[1, 2]] * 30_000 + [[1.512, 4]],
    ),
}


def read(folder: Path, text: str, **keys: Any) -> tuple[Any, Any]:
    (folder / "rows.csv").write_text(text, encoding="utf-8", newline="")
    data = read_csv(Csv(**keys), folder, "classes" if "target" in keys else "none")
    return data, as_samples(data.train).get_batch(slice(None))


@pytest.mark.some(16)
@pytest.mark.parametrize("program", NUMBERS)
def test_numbers_are_those_in_the_file(program: str, tmp_path: Path) -> None:
    text, rows = NUMBERS[program]
    _, found = read(tmp_path, text, features=["x", "y"])
    np.testing.assert_allclose(found, rows, rtol=1e-7)


@pytest.mark.some(16)
@pytest.mark.parametrize("program", NUMBERS)
def test_column_names_are_detected(program: str, tmp_path: Path) -> None:
    """As by `hierfl init`."""
    text, rows = NUMBERS[program]
    (tmp_path / "rows.csv").write_text(text, encoding="utf-8", newline="")
    file = CsvFile(tmp_path / "rows.csv", Csv())
    found = [block.rows for block in file.read_blocks(TableColumns(["x", "y"], {}))]
    assert np.concatenate(found).tolist() == rows


@pytest.mark.parametrize("names", ["0,1,2", "town,2019,2020", "town,2010,2020", "town,0.25,850"])
def test_names_can_be_numbers(names: str, tmp_path: Path) -> None:
    rows = "7,0.01,40\n8,0.02,41\n" if names[0] == "0" else "Ely,0.01,40\nYork,0.02,41\n"
    assert len(read(tmp_path, f"{names}\n{rows}")[1]) == 2


@pytest.mark.parametrize("last", ["Total,22,8", "Razem,22,8", ",22,8"])
def test_a_row_of_totals_is_left_out_whatever_its_label(
    last: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    text = f"month,x,y\nJan,4,1.5\nFeb,7,2.5\nMar,2,1\nApr,9,3\n{last}\n"
    assert len(read(tmp_path, text, features=["x", "y"])[1]) == 4
    assert "without the totals in line 6" in caplog.text


def test_the_latest_timestamp_is_not_taken_for_a_mean(tmp_path, caplog):
    text = "at,y\n" + "".join(f"{1_700_000_000 + 256 * row},{row % 3}\n" for row in range(6))
    assert len(read(tmp_path, text, features=["at", "y"])[1]) == 6
    assert "totals" not in caplog.text


@pytest.mark.some(2)
@pytest.mark.parametrize(
    "words",
    [
        ("20-24", "25-29", "65+"),
        ("1st", "2nd", "3rd"),
        ("RM 101", "RM 102", "RM 103"),
        ("v 1.2", "v 1.3", "v 2.0"),
        ("Total", "average", "mean"),
        ("E5", "E12", "E1"),
        ("living room", "bath", "hall"),
        ("weiß", "süß", "groß"),
        ("EU", "NA", "AS"),
        ("K", "Na", "Ca"),
        ("ABC123", "ABC124", "XYZ1"),
    ],
)
def test_a_column_without_numbers_has_words(words: tuple[str, ...], tmp_path: Path) -> None:
    data, found = read(tmp_path, "what,y\n" + "".join(f"{word},1\n" for word in words))
    assert data.categories == {"what": tuple(sorted(words))}
    assert found[:, :-1].sum(1).tolist() == [1, 1, 1]
    (tmp_path / "rows.csv").write_bytes(f"what\n{chr(10).join(words)}\n".encode("cp1252"))
    assert read_csv(Csv(), tmp_path, "none").categories == data.categories


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('age,days,x\n47,"1,3",3.512\n68,2,4.125\n', "line 2, column days: '1,3' is not a number"),
        ("age;days;x\n47;1,3;3.512\n68;2;4.125\n", "column days: 1,3 has another decimal sign"),
        ('town,x\nEly,"1,234"\nYork,"2,345"\n', "line 2, column x: 1,234 can be 1234.0 or 1.234"),
        ("town;x\nBern;1.234\nThun;2.345\n", "line 2, column x: 1.234 can be 1.234 or 1234.0"),
        ("1,19.1,47,423,1008.2\n2,19.3,46,431,1008.1\n", "its first line has numbers"),
        ("2024-01-15,on\n2024-01-16,off\n", "its first line has numbers"),
        ("Jan 15 2024;on\nJan 16 2024;off\n", "its first line has numbers"),
        ("9.5\t2024-01-15 08:00\n4.5\t2024-01-15 09:00\n", "its first line has numbers"),
        ("-4.5;York, UK\n-1.5;York, UK\n", "its first line has numbers"),
        (",Rome\n1.5,Rome\n2.5,Oslo\n", "its first line has numbers"),
        ("21.5,40\n22.5,41\n", "its first line has numbers"),
    ],
)
def test_ambiguous_tables_ask_for_a_setting(text: str, said: str, tmp_path: Path) -> None:
    with pytest.raises(DataError) as caught:
        read(tmp_path, text)
    assert said in caught.value.message and "data.dataset.csv" in (caught.value.hint or "")


@pytest.mark.parametrize(
    ("text", "names", "rows"),
    [
        ("Export\nx\n1.5\n2.5\n", ["x"], 2),
        ("x\n[V]\n1.5\n2.5\n", ["x"], 2),
        ("Clinic\n\nx;\n1,5;\n2,5;\n", ["x", ""], 2),
        ("Garden\n\nx\non\noff\non\n", ["x"], 3),
        ("Site:,Bern\nSerial:,123\n\nx,y\nB,A\nB,B\nA,C\n", ["x", "y"], 3),
        ("# by us, today\nx,y\non,A\noff,A\n", ["x", "y"], 2),
        ("x,y\non,A\noff,B\n\noff,A\non,B\non,A\n", ["x", "y"], 5),
        ("town,2022,2021,2020\nEly,1900,2100,1800\n", ["town", "2022", "2021", "2020"], 1),
        (",0\n0,1.5\n1,2.5\n", ["", "0"], 2),
    ],
)
def test_title_lines_are_not_column_names(
    text: str, names: list[str], rows: int, tmp_path: Path
) -> None:
    (tmp_path / "rows.csv").write_text(text, encoding="utf-8")
    file = CsvFile(tmp_path / "rows.csv", Csv())
    assert (file.names, len(file.sample_cells[0])) == (names, rows)


@pytest.mark.parametrize("rows", ["A,1.5\nB,2.5\n", "A,on\nB,off\n"])
def test_a_cell_that_is_spelled_like_a_name_is_in_a_row(rows: str, tmp_path: Path) -> None:
    data, _ = read(tmp_path, rows, names=["a", "b"], features=["a"])
    assert data.categories == {"a": ("A", "B")}


def test_na_is_a_class_among_codes_unless_it_is_named_as_missing(tmp_path: Path) -> None:
    text, keys = "x,region\n1,EU\n2,NA\n3,AS\n", {"target": "region", "missing": "drop"}
    assert read(tmp_path, text, **keys)[0].labels == ["AS", "EU", "NA"]
    assert read(tmp_path, text, **keys, missing_values=["NA"])[0].labels == ["AS", "EU"]


def test_given_names_say_which_separator_rows_without_names_have(tmp_path: Path) -> None:
    text = "1.5;York, UK;40\n2.25;Ely, UK;41\n"
    assert read(tmp_path, text, names=["x", "town", "y"], features=["x", "y"])[1].tolist() == XY


def test_names_can_be_given(tmp_path: Path) -> None:
    data, found = read(tmp_path, "21.5,40\n22.5,41\n", names=["x", "y"])
    assert (data.columns, found.tolist()) == (("x", "y"), [[21.5, 40], [22.5, 41]])
