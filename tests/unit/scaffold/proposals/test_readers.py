"""`init` adds its heuristics to the readers, also to a user's subclass of one."""

from dataclasses import replace

from hierfl.learning.data.readers.csv_table import CsvReader
from hierfl.learning.data.readers.registry import BUILT_IN_READERS
from hierfl.scaffold.detect import DataChoices, detect_data


class NotingReader(CsvReader):
    @classmethod
    def propose_settings(cls, found):
        return replace(super().propose_settings(found), notes=["own"])


def test_a_subclass_of_the_table_reader_builds_on_its_proposal(tmp_path, monkeypatch):
    monkeypatch.setitem(BUILT_IN_READERS, "noting", NotingReader)
    (tmp_path / "rows.csv").write_text("x,label\n0.5,a\n0.1,b\n0.7,a\n0.2,b\n")
    proposal = detect_data(tmp_path, choices=DataChoices("noting")).proposal
    assert (proposal.target, proposal.notes) == ("label", ["own"])
