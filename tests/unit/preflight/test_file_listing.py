"""`hierfl validate --files` with links; test_markers.py has a whole project."""

from pathlib import Path

from hierfl.config import load_config
from hierfl.preflight.file_listing import print_file_listing
from tests.support.samples.marked_projects import write_files

TREE = """
data: {root: "sites/{name}", dataset: "lab:load", partition: {kind: own}}
edges: [{name: east, devices: [a, b, c]}]
"""


def test_a_file_that_travels_through_a_link_is_not_said_to_stay(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hierfl.loader._SEARCH_FOLDERS", [])
    names = ["lab/__init__.py", "common/layers.py", "common/notes.txt", "pool/rows.csv"]
    write_files(tmp_path, dict.fromkeys(names, "") | {"tree.yaml": TREE})
    Path("lab/parts").symlink_to("../common")
    for device in "ab":
        Path("sites", device).mkdir(parents=True)
        Path("sites", device, "rows.csv").symlink_to("../../pool/rows.csv")
    print_file_listing(load_config(Path("tree.yaml")), Path("tree.yaml"))
    titles = {
        line.split()[0].rstrip(",:"): title
        for title, *lines in map(str.splitlines, capsys.readouterr().out.split("\n\n"))
        for line in lines
        if line.startswith(("  common", "  pool"))
    }
    assert titles == {
        "common/layers.py": "To all nodes, and into an export:",
        "common/notes.txt": "Staying behind:",
        "pool/rows.csv": "To a, b:",
    }
