"""A table is read in its encoding or refused, however its bytes arrive."""

import pytest

from hierfl.config.data_section import Csv
from hierfl.encoding import CodePageDecoder, DetectingDecoder
from hierfl.errors import DataError
from hierfl.learning.data.readers.csv_table import read_csv

TEXT = "t °C,état\n21.5,süß\n3,5 €\n"


def read_words(folder, data, **keys):
    (folder / "rows.csv").write_bytes(data)
    return set(read_csv(Csv(**keys), folder, "none").categories["word"])


def decode_in_pieces(data, size):
    decoder = DetectingDecoder()
    pieces = [decoder.decode(data[start : start + size]) for start in range(0, len(data), size)]
    return "".join(pieces) + decoder.decode(b"", final=True)


@pytest.mark.parametrize("size", [1, 3, 100])
@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32", "utf-32-le", "cp1252"]
)
def test_bytes_may_arrive_in_any_pieces(encoding, size):
    assert decode_in_pieces(TEXT.encode(encoding), size) == TEXT


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("text", ["😀,b\n", "°\n", "±§,€‰\n1,2\n", "µ,²\n" + "\0" * 99, ""])
def test_short_texts_and_signs_are_not_taken_for_another_encoding(text, encoding):
    for size in (1, 1000):
        assert decode_in_pieces(text.encode(encoding), size) == text


def test_a_damaged_byte_does_not_change_the_letters_of_utf_8():
    assert decode_in_pieces("°C\n1".encode() + b"\xe8\n", 100) == "°C\n1\udce8\n"


@pytest.mark.parametrize("name", ["Température °C", "µS", "Maß", "créé", "Größe"])
def test_an_ambiguous_cell_does_not_affect_the_others(tmp_path, name):
    data = f"{name},word,note\n1,süß,Genève\n2,dry,„groß“\n".encode("cp1252")
    assert read_words(tmp_path, data, features=(name, "word")) == {"dry", "süß"}


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_the_first_accent_may_come_late(tmp_path, caplog, encoding):
    text = "x,word\n" + "1.5,dry\n" * 20_000 + "2,süß\n"
    assert read_words(tmp_path, text.encode(encoding)) == {"dry", "süß"}
    assert ("Windows-1252" in caplog.text) == (encoding == "cp1252")


@pytest.mark.parametrize(
    ("word", "encoding"),
    [
        ("błąd", "cp1250"),
        ("güneş", "cp1254"),
        ("жидкий", "cp1251"),
        ("温度", "cp932"),
        ("x轴", "gbk"),
    ],
)
def test_other_code_pages_need_the_key(tmp_path, word, encoding):
    data = f"x,word\n1,{word}\n2,dry\n".encode(encoding)
    with pytest.raises(DataError, match="line 2") as error:
        read_words(tmp_path, data)
    assert "csv.encoding" in error.value.hint
    assert read_words(tmp_path, data, encoding=encoding) == {word, "dry"}


def test_a_key_that_does_not_fit_the_file_is_named(tmp_path):
    with pytest.raises(DataError, match="it is not utf-16 text") as error:
        read_words(tmp_path, b"x,word\n1,dry\n", encoding="utf-16")
    assert "csv.encoding" in error.value.hint


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", None])
@pytest.mark.parametrize(
    ("word", "key"), [("błąd", "cp1250"), ("süß", "cp1252"), ("温度", "cp932"), ("状态", "gbk")]
)
def test_a_code_page_applies_only_to_files_that_are_not_unicode(tmp_path, word, key, encoding):
    text = "x,word\n" + "1.5,dry\n" * 9000 + f"2,{word}\n"
    data = text.encode(encoding or key)
    assert read_words(tmp_path, data, encoding=key) == {word, "dry"}
    decoder = CodePageDecoder(key)
    pieces = [decoder.decode(bytes([byte])) for byte in text[-30:].encode(encoding or key)]
    assert "".join(pieces) + decoder.decode(b"", final=True) == text[-30:]


def test_a_stored_model_keeps_the_words_that_it_has_learnt(tmp_path):
    data = "x,word\n1,süß\n".encode()
    assert read_words(tmp_path, data, encoding="cp1252", screening="none") == {"sÃ¼ÃŸ"}
