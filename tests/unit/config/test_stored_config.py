"""What goes on from a stored run or model reads its data as that did."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from hierfl.config import Config, load_config, read_config
from hierfl.config.digest import shared_config_values
from hierfl.config.kept_settings import format_set_options, inherit_reader_settings
from hierfl.config.stored_config import describe_release_changes
from hierfl.migrate.run_config import FORMAT_VERSION
from hierfl.runs.repeated import NextRun
from hierfl.version import __version__

SETS = ["data.dataset={csv: {target: y}}", "data.root=/rows", "repeat={every: 1h}"]

FIRST_KEYS = {"files", "target", "features", "test", "delimiter"}

EARLY = FIRST_KEYS | {
    "decimal",
    "encoding",
    "missing",
    "missing_values",
    "categories",
    "series",
}

RELEASES = {
    "0.1.0": (1, FIRST_KEYS, ("word", None)),
    "0.2.0, first edition": (2, EARLY, ("missing", "negative")),
    "0.2.0": (2, EARLY | {"names", "columns"}, (None, "codes")),
}
"""The format and the keys of `csv` that each has written, and its `na` and `brackets`."""


def written_by(release: str) -> dict[str, Any]:
    number, keys, _ = RELEASES[release]
    tree = yaml.safe_load(load_config(None, SETS).to_yaml())
    dataset = tree["data"]["dataset"]
    dataset["csv"] = {key: dataset["csv"][key] for key in keys}
    return tree | {"format": number, "release": release[:5]}


def store(folder: Path, text: str) -> Path:
    folder.mkdir(exist_ok=True)
    (folder / "config.yaml").write_text(text)
    (folder / "summary.json").write_text("{}")
    (folder / "model.safetensors").touch()
    return folder


def reading(config: Config) -> tuple[str | None, str | None]:
    return config.data.dataset.csv.na, config.data.dataset.csv.brackets


@pytest.mark.some(1)
@pytest.mark.parametrize("release", RELEASES)
def test_a_stored_run_keeps_its_reader_settings_and_its_nodes(release: str) -> None:
    stored = read_config(yaml.safe_dump(written_by(release)))
    assert reading(stored) == RELEASES[release][2]
    assert shared_config_values(stored) == shared_config_values(load_config(None, SETS))
    assert read_config(stored.to_yaml()) == stored == read_config(stored.to_node_yaml())


@pytest.mark.medium
def test_runs_that_follow_each_other_hand_their_reading_on(tmp_path: Path) -> None:
    store(tmp_path / "1", yaml.safe_dump(written_by("0.2.0, first edition")))
    for number in ("2", "3"):
        following = NextRun.from_config(load_config(None, SETS), tmp_path)
        assert (following.folder.name, reading(following.config)[0]) == (number, "missing")
        store(following.folder, following.config.to_yaml())
    chosen = load_config(None, [*SETS, "data.dataset.csv.na=word"])
    assert reading(NextRun.from_config(chosen, tmp_path).config)[0] == "word"


def test_a_run_inherits_the_reader_settings_of_its_initial_model(tmp_path: Path) -> None:
    (tmp_path / "model.json").write_text(json.dumps(written_by("0.2.0, first edition")))
    (tmp_path / "model.safetensors").touch()
    assert reading(load_config(None, [*SETS, f"start_from={tmp_path}"]))[0] == "missing"
    other_data = load_config(None)
    assert inherit_reader_settings(other_data, tmp_path) == other_data


def test_devices_can_be_given_the_reading_of_a_stored_run(tmp_path: Path) -> None:
    new = load_config(None, SETS)
    kept = inherit_reader_settings(
        new, store(tmp_path, yaml.safe_dump(written_by("0.2.0, first edition")))
    )
    assert kept.data.dataset.csv.missing_words == "keep"
    assert load_config(None, [*SETS, *format_set_options(kept, new).split()[1::2]]) == kept
    assert format_set_options(new, new) == ""


@pytest.mark.parametrize("text", ["", "[", "- 1", "format: 99"])
def test_a_damaged_run_decides_nothing(text: str, tmp_path: Path) -> None:
    new = load_config(None, SETS)
    assert inherit_reader_settings(new, store(tmp_path, text)) == new


def test_a_stored_run_names_its_release(tmp_path: Path) -> None:
    text = load_config(None, SETS).to_yaml()
    assert text.startswith(f"format: {FORMAT_VERSION}\nrelease: {__version__}\n")
    assert describe_release_changes(store(tmp_path, text)) == ""
    said = describe_release_changes(store(tmp_path, yaml.safe_dump(written_by("0.1.0"))))
    assert "unusual CSV files" in said and said.endswith("replay it with hierfl 0.1.0.")
