"""Configurations of other releases: what they do not say, they mean as that release did."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from hierfl.checkpoint.state import read_checkpoint
from hierfl.config import formats, load_config, read_config
from hierfl.config.digest import compute_config_digest, shared_config_values
from hierfl.errors import ConfigError
from hierfl.version import __version__
from tests.unit.config.conftest import EDGES, Write

RELEASED = Path(__file__).parents[2] / "released"


def stored_config(run: Path) -> Any:
    with next(run.glob("checkpoints/*/cloud.*.state")).open("rb") as file:
        return read_checkpoint(file).config


@pytest.mark.parametrize(
    "run",
    sorted({file.parents[2] for file in RELEASED.glob("*/*/stored/checkpoints/*/cloud.*.state")}),
    ids=str,
)
def test_nodes_of_a_release_agree_with_nodes_of_this_one(run: Path) -> None:
    assert shared_config_values(load_config(run / "config.yaml")) == stored_config(run)


@pytest.fixture
def later(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `algorithm.schedule` and the section `overlap` later than the first release."""
    first = formats.FIRST_RELEASE_KEYS
    changed = {
        "Algorithm": first["Algorithm"] - {"schedule"},
        "Config": first["Config"] - {"overlap"},
        "Overlap": frozenset[str](),
    }
    monkeypatch.setattr(formats, "FIRST_RELEASE_KEYS", first | changed)


@pytest.mark.usefixtures("later")
def test_a_later_key_changes_the_digest_only_if_it_is_used(write: Write) -> None:
    plain = load_config(write(EDGES))
    assert {"algorithm.schedule", "overlap.rounds"}.isdisjoint(shared_config_values(plain))
    changed = load_config(write(EDGES), ["algorithm.schedule=constant", "overlap.rounds=1"])
    assert compute_config_digest(plain).find_differing_keys(compute_config_digest(changed)) == (
        "algorithm.schedule",
        "overlap.rounds",
    )


@pytest.mark.usefixtures("later")
def test_a_new_default_is_for_new_runs(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    """Suppose that the schedule was constant before there was a key."""

    def constant(tree: dict[str, Any]) -> None:
        if "algorithm" in tree:
            tree["algorithm"].setdefault("schedule", "constant")

    text = load_config(write(EDGES)).to_yaml().replace("  schedule: cosine\n", "")
    monkeypatch.setattr(formats, "UPGRADE_STEPS", (*formats.UPGRADE_STEPS, constant))
    monkeypatch.setattr(formats, "RUN_FORMAT_VERSION", formats.RUN_FORMAT_VERSION + 1)
    numberless = "\n".join(text.splitlines()[2:])
    assert "schedule" not in yaml.safe_load(read_config(text).to_first_yaml())["algorithm"]
    for stored in (text, numberless):
        earlier = read_config(stored)
        assert earlier.algorithm.schedule == "constant"
        assert "algorithm.schedule" not in shared_config_values(earlier)
    new = load_config(write(EDGES))
    assert shared_config_values(new)["algorithm.schedule"] == "cosine"
    assert read_config(new.to_yaml()) == new


def test_stored_runs_keep_their_choice_of_coordinates(write: Write) -> None:
    new = load_config(write(EDGES))
    assert not new.algorithm.largest_only and read_config(new.to_yaml()) == new
    earlier = new.to_yaml().replace("  largest_only: false\n", "")
    for stored in (earlier, "\n".join(earlier.splitlines()[2:])):
        assert read_config(stored).algorithm.largest_only
        assert shared_config_values(read_config(stored)).keys() == shared_config_values(new).keys()


@pytest.mark.usefixtures("later")
def test_nodes_may_differ_in_an_individual_key(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(formats, "PER_NODE_KEYS", {"algorithm.schedule"})
    changed = load_config(write(EDGES), ["algorithm.schedule=constant"])
    assert "algorithm.schedule" not in shared_config_values(changed)
    assert "schedule" in changed.to_yaml() and "schedule" not in changed.to_first_yaml()


def test_unknown_keys_without_a_value_are_ignored_by_name(
    write: Write, caplog: pytest.LogCaptureFixture
) -> None:
    text = load_config(write(EDGES)).to_yaml().replace(__version__, "9.1")
    text = text.replace("{kind: iid}", "{kind: iid, drift: 0.0}").replace(
        "- name", "- far: []\n  name"
    )
    assert read_config(f"{text}sleep: null\n") == load_config(write(EDGES))
    assert "keys of hierfl 9.1 are ignored" in caplog.text
    assert all(key in caplog.text for key in ("drift", "edges.0.far", "sleep"))
    with pytest.raises(ConfigError, match="sleep: there is no such key") as caught:
        read_config(f"{text}sleep: 3\n")
    assert caught.value.hint == "hierfl 9.1 has written it."
    with pytest.raises(ConfigError, match="sleep: there is no such key"):
        load_config(write(f"sleep: null\n{EDGES}"))


def test_a_later_format_is_refused_with_its_release(write: Write) -> None:
    with pytest.raises(
        ConfigError, match=rf"yaml: has format {formats.RUN_FORMAT_VERSION + 1} of"
    ) as caught:
        load_config(
            write(f"format: {formats.RUN_FORMAT_VERSION + 1}\nrelease: 9.1\nnew: 3\n{EDGES}")
        )
    assert caught.value.hint == "Install hierfl 9.1."
    for wrong in ("0", "x", "[1]", "true"):
        with pytest.raises(ConfigError, match="the number of a format"):
            load_config(write(f"format: {wrong}\n{EDGES}"))
