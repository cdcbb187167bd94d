"""File names match stored runs, and only `hierfl.file_names` spells them out."""

from __future__ import annotations

from pathlib import Path

from hierfl.file_names import NodeFiles, RunFiles

ROOT = Path(__file__).parents[2]
NAMES = {name for key, name in vars(RunFiles).items() if key.isupper()}


def test_the_names_are_those_of_a_run_of_the_first_release() -> None:
    run = ROOT / "tests/released/fbc867d/12-stored-run/stored"
    assert {file.name for file in run.iterdir()} <= NAMES
    (folder,) = filter(Path.is_dir, (run / RunFiles.CHECKPOINTS).iterdir())
    edge = NodeFiles(folder, "east")
    expected = {edge.finished, edge.step_record, *map(edge.locate_checkpoint, (3, 4))}
    assert {*folder.glob("east.*")} == expected


def test_no_other_module_spells_out_a_name() -> None:
    names = NAMES - {RunFiles.LOCK, RunFiles.LOGS, RunFiles.STEPS}  # these have other meanings too
    spelling = set()
    for package in ("hierfl", "clients", "cloud", "deploy", "edge"):
        for file in (ROOT / package).rglob("*.py"):
            text = file.read_text(encoding="utf-8")
            if any(f'"{name}"' in text for name in names):
                spelling.add(file)
    assert spelling == {ROOT / "hierfl/file_names.py"}
