"""A table as people and programs save it has the same values as in its plain form."""

from __future__ import annotations

import csv
import io
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hierfl.config.data_section import Csv
from hierfl.errors import DataError
from hierfl.learning.data.readers.csv_table import read_csv
from hierfl.learning.data.samples import as_samples

NUMBERS = st.integers(-9999, 9999999).map(lambda value: value / 1000)
TEXTS = st.sampled_from(
    ["wet, cold", "naß", 'a "b"', "one;two", "dry\nthen wet", "4E2", "400", "7", "été", "a b", "#1"]
)
ROWS = st.lists(st.tuples(NUMBERS, TEXTS, NUMBERS), min_size=2, max_size=8)


def read(path: Path, text: str | bytes, **keys: Any) -> tuple[list[Any], list[str]]:
    """Return the inputs in a file, and the classes of its column `state`."""
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    data = read_csv(Csv(files=path.name, **keys), path.parent, "classes")
    batch = as_samples(data.train).get_batch(slice(None))
    if data.labels is None:
        return batch.tolist(), []
    inputs, targets = batch
    return inputs.tolist(), [data.labels[int(target)] for target in targets]


def thousands(value: float, decimal: str, between: str) -> str:
    whole, _, rest = f"{value:,.3f}".partition(".")
    return whole.replace(",", between) + decimal + rest + "5"  # 1.234 alone could be 1234


@settings(max_examples=30, deadline=None)
@given(ROWS, st.data())
def test_every_dialect_has_the_same_values(
    tmp_path_factory: pytest.TempPathFactory, rows: list[tuple[float, str, float]], data: Any
) -> None:
    decimal, between = data.draw(
        st.sampled_from([(".", ""), (".", " "), (",", ""), (",", "."), (",", "\u202f")])
    )
    sign = data.draw(st.sampled_from([",", ";", "\t", "|"]))
    quoting = data.draw(st.sampled_from([csv.QUOTE_ALL, csv.QUOTE_MINIMAL, csv.QUOTE_NONNUMERIC]))
    lines = io.StringIO()
    writer = csv.writer(lines, delimiter=sign, quoting=quoting, lineterminator="\n")
    writer.writerow(["Température", "state", "hum"])
    for row in rows:
        cells = [v if isinstance(v, str) else thousands(v, decimal, between) for v in row]
        writer.writerow(cells)
        if data.draw(st.booleans()):
            lines.write(data.draw(st.sampled_from(["\n", "  \n", sign * 2 + "\n"])))
    above = data.draw(
        st.sampled_from(["", f"sep={sign}\n", "My garden\n\n", f"# by K1{sign}{sign}\n"])
    )
    text = above + lines.getvalue()
    if data.draw(st.booleans()):
        text = text.replace("\n", "\r\n")
    encoding = data.draw(st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-16-le"]))
    features = ["tempe\u0301rature", "hum"]  # as macOS stores the accent
    path = tmp_path_factory.mktemp("dialect") / "rows.csv"
    found = read(path, text.encode(encoding), features=features, target="state")
    plain = [[float(thousands(v, ".", "")) for v in (a, b)] for a, _, b in rows]
    np.testing.assert_allclose(found[0], plain, rtol=1e-6)
    assert found[1] == [state for _, state, _ in rows]


@pytest.mark.some(8)
@pytest.mark.parametrize(
    ("text", "rows"),
    [
        ('"temp","hum"\n"1",21.5,40\n"2",22,41\n', [[21.5, 40], [22, 41]]),  # R's write.table
        ("temp,hum\n1,2\n3,4\n,\n,\n", [[1, 2], [3, 4]]),  # Excel's cells that were used once
        ("temp,hum\n1,2\n# moved, to the roof, again\n3,4\n", [[1, 2], [3, 4]]),
        ("temp,hum\n1,2\ntemp,hum\n3,4\n", [[1, 2], [3, 4]]),
        ("My garden,\n,\ntemp,hum\n1,2\n3,4\n", [[1, 2], [3, 4]]),
        ("temp   hum\n1      2\n 3     4  \n", [[1, 2], [3, 4]]),
        ("temp,hum\nTrue,2\nFALSE,4\n", [[1, 2], [0, 4]]),
        ("temp;hum\n1.234;2,5\n845;4\n", [[1234, 2.5], [845, 4]]),
        ('temp,hum\n"12,34,567.5",2\n"99,999",4\n', [[1234567.5, 2], [99999, 4]]),  # India
        ("temp;hum\n1.250e+02;2.5\n1.250e-01;.5\n", [[125, 2.5], [0.125, 0.5]]),
        ("temp,hum\n1,2\n3,4\n5", [[1, 2], [3, 4]]),  # it is being written
        ("name,temp,hum\nx,1,2\ny,3,4\nTotal,5,6\n,,\n", [[1, 2], [3, 4], [5, 6]]),
        ("temp,hum\n\u00b0C,%\nmean,\n1,2\n3,4\n", [[1, 2], [3, 4]]),  # loggers write units there
        ("#group,x,\n#type,real,real\n#default,,\n,temp,hum\n,1,2\n,3,4\n", [[1, 2], [3, 4]]),
        ("town,temp,hum\n,-,%\nx,1,2\ny,3,4\n", [[1, 2], [3, 4]]),
        ("town,temp,hum\n,-,-\nx,1,2\ny,3,4\n", [[1, 2], [3, 4]]),
        ("temp,hum,x,x\n1,2,5,6\n3,4,7,8\n", [[1, 2], [3, 4]]),
        ("temp,hum,sky\n1,2,a\n3,4,b\n\nSource: the office, 2024\n*mm\n", [[1, 2], [3, 4]]),
        ('"mpg" "temp" "hum"\n"Mazda RX4" 21 1 2\n"Fiat 128" 32 3 4\n', [[1, 2], [3, 4]]),
        ("temp|hum\n----|---\n1|2\n3|4\n(2 rows)\n", [[1, 2], [3, 4]]),
        ("name,temp,hum\nx,1,2\n\ny,3,4\nz,5,6\n", [[1, 2], [3, 4], [5, 6]]),
        ("name,temp,hum\nsum,1,2\nx,3,4\nsum,5,6\n", [[1, 2], [3, 4], [5, 6]]),
        ("temp,hum\n1700000000,2\n1700000060,4\n", [[1700000000, 2], [1700000060, 4]]),
    ],
)
def test_ordinary_tables_are_read(tmp_path: Path, text: str, rows: list[list[float]]) -> None:
    assert read(tmp_path / "rows.csv", text, features=["temp", "hum"]) == (rows, [])


@pytest.mark.parametrize(
    "text",
    [
        ";in;;out;\nname;temp;hum;temp;sun\na;1;2;3;4\nb;5;6;7;8\n",  # cells that Excel has merged
        "name,temp,hum,temp,sun\n,in,%,out,h\na,1,2,3,4\nb,5,6,7,8\n",
        ",temp,hum,temp,sun\n,in,mean,out,sum\nname,,,,\n0,1,2,3,4\n1,5,6,7,8\n",  # pandas
    ],
)
def test_columns_with_one_name_are_told_apart_by_the_next_row(tmp_path: Path, text: str) -> None:
    (tmp_path / "rows.csv").write_text(text)
    columns = [
        column for column in read_csv(Csv(), tmp_path, "none").columns if "name" not in column
    ]
    assert columns == (
        ["hum", "in temp", "out temp", "sun"]
        if text[0] == ";"
        else ["hum", "sun", "temp in", "temp out"]
    )


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("temp,hum\n1700000000,21,40\n", "line 2: it has 3 cells, but there are 2 columns"),
        ("temp,hum\n21,5,40\n22,6,41\n", "line 2: it has 3 cells, but there are 2 columns"),
        ("temp,hum\n1,2\n3,4\n\nSource: the office, 2024\n", "line 5, column temp: 'Source: "),
        ("temp,hum\n(-2.5),2\n2.5,3\n", "line 2, column temp: '(-2.5)' is not a number"),
        ("K1,21.5,40\nK2,22,41\n", "its first line has numbers"),
        ("temp;hum\n1.234;2\n", "line 2, column temp: 1.234 can be 1.234 or 1234"),
        ("temp;hum\n21,5;2\n22.5;2\n", "column temp: 21,5 has another decimal sign than 22.5"),
        ("days;hum\n1,3;3.512\n2;4.125\n", "column days: 1,3 has another decimal sign than 3.512"),
        ('temp,hum\n1,"2\n3,4\n', "line 2: a quote is not closed"),
        ('temp,hum\n1,"2\n3,4"\n5,6\n', "line 2: a quote is not closed"),
        ("temp,hum\n2024-01-31,2\n", "line 2, column temp: '2024-01-31' is not a number"),
        ("temp,hum\nCHF 5.50,2\nCHF 7,2\n", "line 2, column temp: 'CHF 5.50' is not a number"),
        ("temp,hum\nEUR 100,2\nEUR 250,2\n", "line 2, column temp: 'EUR 100' is not a number"),
        ("temp,hum\nJan 5 2024,2\nJan 6 2024,2\n", "column temp: 'Jan 5 2024' is not a number"),
        ("temp,hum\n21.5\u00b9,2\n", "line 2, column temp: '21.5\u00b9' is not a number"),
        ("a,b\n1,2\n3,4\na,b,c\n" + "5,6,7\n" * 9, "line 4: it has 3 cells, but there are 2"),
        ("a,b\n" + "off,on\n" * 5 + "1,2\n" * 9, "line 2, column a: 'off' is not a number"),
        ("temp,temp\n1,2\n3,4\n", "two columns are named 'temp'"),
        ("temp,hum\noff,dry\n1,wet\n", "line 2, column temp: 'off' is not a number"),
        ("temp,hum\n-,2\n3,4\n", "line 2, column temp: '-' is not a number"),
        (b"temp,hum\n\xf1\xf3\xf5\xee,2\n", "it is not UTF-8 text in line 2"),
        (b"PAR1\x15\x04", "the Parquet file is damaged"),
        ('[{"temp": 21.5, "hum": 40}]\n', "it is JSON"),
        (b"\x80\5\x95", "it is a pickle"),
        ("<!DOCTYPE html>\n<p>Please log in", "it is a web page"),
        ("name,hum\n" + "".join(f"N{i},1\n" for i in range(30)), "name has 30 different texts"),
    ],
)
def test_ambiguous_tables_are_refused(tmp_path: Path, text: str | bytes, said: str) -> None:
    with pytest.raises(DataError, match=re.escape(said)):
        read(tmp_path / "rows.csv", text)


@pytest.mark.parametrize(
    ("missing", "rows"),
    [
        ("previous", [[1, 20], [1, 20], [1, 40], [4, 40]]),
        ("linear", [[1, 20], [2, 30], [3, 40], [4, 40]]),
        ("drop", [[1, 20]]),
    ],
)
def test_missing_values_of_a_series(tmp_path: Path, missing: str, rows: list[list[float]]) -> None:
    text = "temp,hum\n1,20\nNA,\n,40\n4,n/a\n"
    found = read(tmp_path / "rows.csv", text, features=["temp", "hum"], missing=missing)
    assert found == (rows, [])


def test_missing_words_are_those_of_the_row_before(tmp_path: Path) -> None:
    text = "temp,heat\n1,on\n2,\n3,off\n4,NA\n"
    rows, _ = read(tmp_path / "rows.csv", text, missing="linear")
    assert rows == [[0, 1, 1], [0, 1, 2], [1, 0, 3], [1, 0, 4]]  # heat=off, heat=on, temp


@pytest.mark.parametrize("gap", ["-", "--", ".", "none", "unavailable", "#N/D", "####", "k.A."])
def test_common_placeholders_are_missing_values(tmp_path: Path, gap: str) -> None:
    text = f"temp,hum\n1,2\n{gap},3\n4,5\n"
    found = read(tmp_path / "rows.csv", text, features=["temp", "hum"], missing="drop")
    assert found == ([[1, 2], [4, 5]], [])


def test_a_file_can_have_other_signs_for_missing_values(tmp_path):
    text = "temp,hum,sky\n1,2,M\n-999.0,3,wet\n4,5,wet\n"
    assert len(read(tmp_path / "rows.csv", text, features=["temp", "hum"])[0]) == 2
    keys = {"missing_values": [-999, "M"], "missing": "drop"}
    assert read(tmp_path / "rows.csv", text, target="sky", **keys) == ([[5, 4]], ["wet"])
    with pytest.raises(DataError, match=r"line 3, column temp: the value '-999\.0' is missing"):
        read(tmp_path / "rows.csv", text, missing_values=[-999])


def test_marks_can_be_classes_and_errors_of_spreadsheets_cannot(tmp_path: Path) -> None:
    text = "temp,state\n1,+\n2,-\n3,#N/D\n4,\u200e+\u200b\n"
    assert read(tmp_path / "rows.csv", text, target="state", missing="drop")[1] == ["+", "-", "+"]


@pytest.mark.parametrize(("end", "count"), [("Total,5,6\n", 1202), ("\nOslo,,\n", 1201)])
def test_a_name_in_the_table_is_no_note_below_it(tmp_path: Path, end: str, count: int) -> None:
    rows = "Rome,1,2\n" * 600 + "Total,1,2\n" + "Oslo,1,2\nRome,1,2\n" * 300
    found, _ = read(
        tmp_path / "rows.csv",
        "town,temp,hum\n" + rows + end,
        features=["temp", "hum"],
        missing="drop",
    )
    assert len(found) == count


@pytest.mark.parametrize("cells", [("HS-grad", "11th", "7th-8th"), ("M", "2XL", "S"), ("A-", "0+")])
def test_categories_can_begin_with_a_digit(tmp_path: Path, cells: tuple[str, ...]) -> None:
    rows, _ = read(tmp_path / "rows.csv", "what\n" + "\n".join(cells))
    assert sorted(rows, reverse=True) == np.eye(len(cells)).tolist()


def test_a_name_can_begin_with_a_number_sign(tmp_path: Path) -> None:
    rows, labels = read(
        tmp_path / "rows.csv", "#id,town,sky\nx,Bern,wet\ny,Rome,dry\n", target="sky"
    )
    assert (len(rows), labels) == (2, ["wet", "dry"])
    assert len(read(tmp_path / "rows.csv", "#id,town\nx,Bern\ny,Rome\n")[0]) == 2


def test_numbered_things_are_words(tmp_path: Path) -> None:
    assert len(read(tmp_path / "rows.csv", "line\nBus 100\nBus 7\nMay\nSummer 2024\n")[0][0]) == 4


def test_letters_of_western_windows_are_read(tmp_path: Path) -> None:
    text = "Größe,Maß\n1,süßer\n2,heiß\n"
    assert read(tmp_path / "rows.csv", text.encode("cp1252"), target="Maß") == (
        [[1], [2]],
        ["süßer", "heiß"],
    )
    with pytest.raises(DataError, match="it is not UTF-8 text in line 1"):
        read(tmp_path / "rows.csv", "x轴,b\n1,2\n".encode("gbk"))


def test_classes_are_what_is_written(tmp_path: Path) -> None:
    codes = ["4E2", "40E1", "400", "007", "7", "123456789012345678", "123456789012345679"]
    text = "temp,plot\n" + "".join(f"1,{code}\n" for code in codes)
    assert read(tmp_path / "rows.csv", text, target="plot")[1] == codes
    text = "temp,plot\n1,True\n1,TRUE\n1,false\n"
    assert read(tmp_path / "rows.csv", text, target="plot")[1] == ["TRUE", "TRUE", "false"]


def test_the_dialect_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        read(tmp_path / "rows.csv", "Garden\ntemp;hum\n1,5;2\n")
    assert [record.getMessage().partition(": ")[2] for record in caplog.records] == [
        "separated by semicolons, names of the columns after 1 other line, decimal commas"
    ]


def test_a_column_for_which_many_rows_are_left_out_is_named(tmp_path, caplog):
    text = "soil,temp\n1,2\n" + ",3\n" * 8 + "4,\n"
    assert read(tmp_path / "rows.csv", text, missing="drop") == ([[1, 2]], [])
    assert "skipped 9 of 10 rows" in caplog.text
    assert "most of them in column soil" in caplog.text


def test_prices_that_are_taken_for_classes_are_named(tmp_path, caplog):
    text = "temp,price\n" + "".join(f"{i},{i * 90}\n" for i in range(20))
    assert len({*read(tmp_path / "rows.csv", text, target="price")[1]}) == 20
    assert "20 different numbers in 20 rows are taken for classes" in caplog.text


def test_words_that_differ_only_in_their_spelling_are_named(tmp_path, caplog):
    (tmp_path / "a.csv").write_text("town,x\nBern,1\nBERN,2\nOslo,3\n")
    data = read_csv(Csv(), tmp_path, "none")
    assert data.columns == ("town=BERN", "town=Bern", "town=Oslo", "x")
    assert (
        "in column town, the words 'BERN' and 'Bern' differ only in their spelling" in caplog.text
    )
