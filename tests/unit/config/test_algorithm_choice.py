"""The algorithm of a topology that names none, and of the runs that an earlier release began."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from hierfl import Topology
from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import collect_option_defaults
from hierfl.config import Config, load_config, read_config
from hierfl.config.algorithm_choice import OWN_KEYS_BY_ALGORITHM
from hierfl.config.digest import collect_run_values
from hierfl.config.kept_settings import restore_kept_settings
from hierfl.errors import ConfigError
from hierfl.experiments.trials import load_trial_config
from hierfl.planning.plan import resolve_config
from hierfl.runs.repeated import NextRun
from hierfl.version import __version__

EXAMPLES = Path(__file__).parents[3] / "examples"
NOISE = "privacy={epsilon: 8, delta: 0.00001}"
FORMER = "algorithm.name=hier-signsgd"


def resolve(*sets: str) -> Config:
    return resolve_config(load_config(None, sets))


def store_run(folder: Path, release: str, *sets: str) -> Config:
    config = resolve(*sets)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.yaml").write_text(config.to_yaml(release))
    return config


@pytest.mark.parametrize(
    ("sets", "name"),
    [
        ([], "ef-muon"),
        (["algorithm.name=null"], "ef-muon"),
        (["algorithm.lr=0.01"], "ef-muon"),
        (["algorithm.options.aggregation=median"], "ef-muon"),
        (["privacy.kind=secure-sum"], "ef-muon"),
        (["algorithm.momentum=0"], "hier-signsgd"),
        (["algorithm.momentum=0.9"], "hier-signsgd"),
        (["algorithm.tie=keep"], "hier-signsgd"),
        (["algorithm.options.local_steps=3"], "hier-signsgd"),
        ([NOISE], "hier-signsgd"),
        (["runtime=memory", "channel.kind=fsk"], "hier-signsgd"),
        (["channel.kind=fsk"], "hier-signsgd"),  # `hierfl.run` can still choose the runtime
        (["algorithm.name=ef-lion", "algorithm.momentum=0"], "ef-lion"),
    ],
)
def test_the_first_algorithm_that_suits_the_keys_is_chosen_and_stored(sets, name):
    config = load_config(None, sets)
    assert config.algorithm.name == name
    assert read_config(config.to_yaml()).algorithm.name == name
    assert read_config(config.to_node_yaml(leaves_choice=True)).algorithm == config.algorithm


def test_no_drift_correction_goes_past_a_strategy_of_the_cloud():
    config = load_config(None, ["cloud.strategy=FedMedian"])
    assert config.algorithm.name == "hier-signsgd"
    assert read_config(config.to_node_yaml(leaves_choice=True)).algorithm.name == "hier-signsgd"


def test_boards_get_ef_lion_and_the_demo_keeps_the_papers_method():
    assert load_config(EXAMPLES / "pico/topology.yaml").algorithm.name == "ef-lion"
    assert load_config(EXAMPLES / "demo.yaml").algorithm.name == "hier-signsgd"


def test_a_changed_topology_gets_a_new_choice():
    assert Topology().replace(NOISE).config.algorithm.name == "hier-signsgd"


def test_a_conflict_of_all_algorithms_is_refused_alone():
    with pytest.raises(ConfigError, match="clip") as refusal:
        resolve(NOISE, "algorithm.clip=1")
    assert "ef-muon" not in str(refusal.value)


@pytest.mark.parametrize("name", OWN_KEYS_BY_ALGORITHM)
def test_the_listed_options_are_those_of_the_class(name):
    options = {key for key in OWN_KEYS_BY_ALGORITHM[name] if key.startswith("options.")}
    kind = BUILT_IN_ALGORITHMS[name]
    assert options == {f"options.{option}" for option in collect_option_defaults(kind)}
    assert kind.even_steps


@pytest.mark.parametrize(
    "sets", [[], ["model=mlp"], ["algorithm.lr=0.01"], ["downlink.codec=ternary"]]
)
def test_a_run_of_an_earlier_release_keeps_its_algorithm_rate_and_downlink(tmp_path, sets):
    stored = store_run(tmp_path, "0.12.0", FORMER, *sets)
    config = resolve(*sets)
    at_host = resolve_config(read_config(config.to_node_yaml(leaves_choice=True)))
    assert at_host.downlink == config.downlink
    for given in (config, at_host):
        kept = restore_kept_settings(given, tmp_path)
        assert (kept.algorithm, kept.downlink) == (stored.algorithm, stored.downlink)


@pytest.mark.parametrize(
    ("release", "stored", "given"),
    [
        (__version__, FORMER, "algorithm.name=null"),
        ("0.12.0", "algorithm.name=ef-lion", "algorithm.name=null"),
        ("0.12.0", FORMER, "algorithm.name=ef-muon"),
    ],
)
def test_a_name_that_the_user_has_changed_is_not_restored(tmp_path, release, stored, given):
    store_run(tmp_path, release, stored)
    assert restore_kept_settings(resolve(given), tmp_path).algorithm.name == "ef-muon"


def test_a_repeated_run_keeps_its_algorithm_and_the_next_has_the_default(tmp_path):
    repeat = "repeat.every=24h"
    stored = store_run(tmp_path / "1", "0.12.0", FORMER, repeat)
    resumed = NextRun.from_config(resolve(repeat), tmp_path)
    assert resumed.folder == tmp_path / "1"
    assert collect_run_values(resumed.config) == collect_run_values(stored)

    (tmp_path / "1/summary.json").write_text("{}")
    assert NextRun.from_config(resolve(repeat), tmp_path).config.algorithm.name == "ef-muon"


def test_further_trials_keep_the_algorithm_with_the_rate_of_their_own_model(tmp_path):
    store_run(tmp_path / "model=cnn", "0.12.0", FORMER)
    trial = load_trial_config(None, ["model=mlp"], tmp_path)
    assert collect_run_values(trial) == collect_run_values(resolve(FORMER, "model=mlp"))


@pytest.mark.medium
def test_all_runs_of_a_sweep_have_one_algorithm(tmp_path, hierfl):
    sets = ["data.dataset=digits", "model=linear", "algorithm.rounds=1", "algorithm.edge_steps=1"]
    options = [f"--set={text}" for text in sets]
    tree = tmp_path / "tree.yaml"
    tree.write_text("edges: [{name: east, devices: 3}]")
    out = tmp_path / "out"
    done = hierfl("sweep", tree, *options, "--grid", "channel.kind=errors,fsk", "--out", out)
    assert done.code == 0, done.err
    summaries = [json.loads(file.read_text()) for file in out.glob("*/summary.json")]
    assert [summary["algorithm"] for summary in summaries] == ["hier-signsgd"] * 2
