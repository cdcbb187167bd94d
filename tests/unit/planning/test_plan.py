"""The plan: made where the model is known, once, and handed on."""

from __future__ import annotations

import dataclasses
import inspect
from pathlib import Path
from typing import Any

import pytest

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.hier_signsgd import HierSignSGD
from hierfl.algorithms.opening import get_round_opening
from hierfl.algorithms.schedule import MAX_STEEPNESS_FOR_DEFAULT_LR, TYPICAL_STEEPNESS
from hierfl.cloud.views.base import View
from hierfl.codecs import CODECS
from hierfl.config import load_config, read_config
from hierfl.config.digest import compute_config_digest
from hierfl.deploy.launcher import in_process
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.errors import ConfigError
from hierfl.link.frames import compute_frame_limit
from hierfl.numerics.layout import Layout
from hierfl.planning.plan import (
    RunPlan,
    collect_config_notes,
    describe_lr_adjustment,
    make_lr_schedule,
    make_plan,
    resolve_config,
)

LAYOUT = Layout(("matrix", "bias"), ((50, 70), (6,)))


@pytest.mark.some(2)
@pytest.mark.parametrize("name", BUILT_IN_ALGORITHMS)
def test_a_plan_agrees_with_its_algorithm_and_codec(name: str) -> None:
    config = resolve_config(load_config(None, [f"algorithm.name={name}", "algorithm.edge_steps=7"]))
    plan = make_plan(config, LAYOUT, 5)
    assert type(plan.algorithm) is BUILT_IN_ALGORITHMS[name] and plan.algorithm.settings.steps == 7
    assert plan.downlink.name == config.downlink.codec
    sizes, said = plan.sizes, plan.algorithm.sizes()
    assert (sizes.ballot, sizes.decision) == (said.ballot, plan.algorithm.decision_size(3))
    assert (sizes.report, sizes.whole_model) == (said.report + 20, 4 * LAYOUT.d + 20)
    assert (sizes.downlink, sizes.buffers) == (plan.downlink.sizes().most + 20, 20)
    assert sizes.opening == get_round_opening(plan.algorithm).opening_sizes()
    missed = 7 * max(sizes.decision, LAYOUT.d // 4 + 1) + sum(sizes.opening)
    whole = sizes.whole_model + (
        4 * LAYOUT.d if sizes.edges else 0
    )  # for an edge that missed a round
    longest = max(whole, sizes.report, sizes.downlink, missed)
    assert plan.max_frame_bytes == compute_frame_limit(longest)
    assert plan.digest == compute_config_digest(config)
    with pytest.raises(dataclasses.FrozenInstanceError):
        plan.max_frame_bytes = 0  # type: ignore[misc]


@pytest.mark.some(2)
@pytest.mark.parametrize("name", BUILT_IN_ALGORITHMS)
def test_a_device_can_receive_the_decisions_of_a_large_cluster(name: str) -> None:
    """The decisions of some algorithms grow with the number of ballots."""
    edges = "edges=[{name: a, devices: 3}, {name: b, devices: 400}]"
    config = resolve_config(load_config(None, [f"algorithm.name={name}", edges]))
    plan = make_plan(config, Layout(("w",), ((100_000,),)), 0)
    missed = config.algorithm.edge_steps * plan.algorithm.decision_size(400)
    assert plan.max_frame_bytes > missed


@pytest.mark.parametrize(
    ("sets", "said"),
    [
        (["edges=[{name: r, edges: [{name: a, devices: 1}]}]"], "should be 0 with regions"),
        (
            ["evaluate.at=devices", "data.partition={kind: own}"],
            "devices are one global model behind",
        ),
        (["algorithm.name=dc-hier-signsgd"], "should be 0 with dc-hier-signsgd"),
        (["algorithm.name=tally-corrected"], "should be 0 with tally-corrected"),
    ],
)
def test_settings_incompatible_with_overlap_are_refused(sets: list[str], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        resolve_config(load_config(None, ["overlap.rounds=1", *sets]))


DEEP = 10 * TYPICAL_STEEPNESS


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("sets", "rate", "said"),
    [
        ([], 0.0004, ""),  # only if no device can measure
        (["algorithm.name=hier-signsgd"], 0.0002, "the usual 0.002 is too high"),
        (["algorithm.name=ef-lion"], 0.00015, ""),
        (["algorithm.name=hier-sgd"], 0.5, ""),
        (["algorithm.lr=0.0005"], 0.0005, ""),
        (["algorithm.lr=0.002"], 0.002, "0.002 may be too high for this model: its default is 0.0"),
        (
            ["algorithm={name: hier-signsgd, lr: 0.004, adapt_lr: true}"],
            0.0004,
            "learning rate 0.0004: the usual 0.004 is too high",
        ),
        (["overlap.rounds=1"], 0.004, "may be too high"),
    ],
)
def test_the_default_rate_suits_the_model(sets: list[str], rate: float, said: str) -> None:
    config = resolve_config(load_config(None, sets))
    again = resolve_config(read_config(config.to_yaml()))  # as a run folder has it
    for variant in (config, again):
        assert make_lr_schedule(variant, DEEP).lr == rate
        assert said in describe_lr_adjustment(variant, DEEP) and bool(said) == bool(
            describe_lr_adjustment(variant, DEEP)
        )
    assert make_lr_schedule(
        config, MAX_STEEPNESS_FOR_DEFAULT_LR
    ).lr == config.algorithm.lr and not describe_lr_adjustment(config, 0)


def test_options_without_effect_are_noted() -> None:
    config = resolve_config(load_config(None, ["algorithm.options.batchsize=8"]))
    (line,) = collect_config_notes(config, 0)
    assert line == "algorithm.options.batchsize: hier-signsgd has no options: they are ignored"
    own = "hierfl.learning.models.zoo:_build_mlp"  # named as the user's own
    (line,) = collect_config_notes(
        resolve_config(load_config(None, [f"model={{'{own}': {{hiden: [8]}}}}"])), 0
    )
    assert line == f"model.{own}.hiden: ignored, as there is no such argument; did you mean hidden?"


@pytest.mark.medium
def test_a_run_in_memory_makes_one_plan_and_an_edge_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = resolve_config(
        load_config(
            None,
            [
                "runtime=memory",
                "data.dataset=digits",
                "model=mlp",
                "algorithm.name=hier-signsgd",
                "algorithm.rounds=1",
                "algorithm.edge_steps=2",
            ],
        )
    )
    made: list[RunPlan] = []

    def counted(self: HierSignSGD, *arguments: Any) -> None:
        made.append(self)  # type: ignore[arg-type]
        original(self, *arguments)

    original = HierSignSGD.__init__
    monkeypatch.setattr(HierSignSGD, "__init__", counted)
    monkeypatch.setattr(
        in_process, "count_worker_cores", lambda *_: 1
    )  # what workers make is theirs
    run_in_memory(config, tmp_path, View())
    assert len(made) == 1 + 2  # of six devices, two edges and the cloud


@pytest.mark.some(2)
@pytest.mark.parametrize("codec", CODECS)
def test_each_parameter_of_a_codec_can_be_set_in_a_topology(codec: str) -> None:
    known = inspect.signature(CODECS[codec]).parameters
    for key, value in {"bits": 5, "fraction": 0.2}.items():
        sets = [f"downlink.codec={codec}", f"downlink.{key}={value}"]
        if key in known:
            config = resolve_config(load_config(None, sets))
            assert getattr(config.downlink, key) == value
        else:
            with pytest.raises(ConfigError, match="belongs to codec"):
                load_config(None, sets)
