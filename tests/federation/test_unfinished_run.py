"""A run that was interrupted has the model of its last round, and can be continued from it."""

from __future__ import annotations

import json
import shlex

import pytest

from hierfl.cli.changed_tree import check_tree_unchanged
from hierfl.cloud.views.base import RoundEvaluated, View
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.errors import ConfigError, RunFailed
from hierfl.learning.inference.export import export_model
from hierfl.learning.inference.saved_model import load_model
from hierfl.planning.plan import resolve_config
from hierfl.runs.model_choice import choose_model

TOPOLOGY = """
runtime: memory
model: linear
data: {dataset: "tests.support.samples.tiny:load"}
algorithm: {edge_steps: 2, rounds: 10, schedule: constant}
edges: [{name: east, devices: [pi-1, pi-2]}]
"""


class InterruptingView(View):
    def handle(self, event):
        if isinstance(event, RoundEvaluated) and event.metrics.round >= 3:
            raise RunFailed("interrupted")


def run(topology, folder, settings=(), view=None):
    folder.mkdir()
    run_in_memory(resolve_config(load_config(topology, [*settings])), folder, view or View())


@pytest.fixture(scope="module")
def unfinished(tmp_path_factory):
    topology = tmp_path_factory.mktemp("unfinished") / "tree.yaml"
    topology.write_text(TOPOLOGY)
    with pytest.raises(RunFailed, match="interrupted"):
        run(topology, topology.with_name("run"), view=InterruptingView())
    return topology, topology.with_name("run")


@pytest.mark.medium
def test_its_model_is_that_of_a_run_with_fewer_rounds(unfinished, tmp_path, caplog):
    topology, folder = unfinished
    round_ = choose_model(folder, best=True).read_round()
    assert 3 <= round_ < 10
    run(topology, tmp_path / "short", [f"algorithm.rounds={round_}"])
    saved = load_model(folder)
    assert f"after round {round_} (the run is not finished)" in caplog.text
    assert saved.flat().weights.tobytes() == load_model(tmp_path / "short").flat().weights.tobytes()
    assert not [*(tmp_path / "short").glob("latest.*")], "a finished run has its final model alone"
    export_model(saved, tmp_path / "exported")
    assert json.loads((tmp_path / "exported" / "model.json").read_text())["round"] == round_


def test_another_tree_gets_the_command_that_continues_the_run(unfinished, tmp_path, caplog):
    topology, folder = unfinished
    check_tree_unchanged("run", topology, [], folder)
    with pytest.raises(ConfigError, match="has gained pi-3 and lost pi-1") as refused:
        check_tree_unchanged("run", topology, ["edges.0.devices=[pi-2, pi-3]"], folder)
    words = shlex.split(refused.value.hint.splitlines()[1])
    assert words[:3] == ["hierfl", "run", str(topology)] and words[-1] == f"{folder}-2"
    run(topology, tmp_path / "next", words[4:-2:2])
    round_ = choose_model(folder, best=False).read_round()
    assert f"start_from is the last model of {folder}, after round {round_}" in caplog.text
    assert choose_model(tmp_path / "next", best=False).read_round() == 10 - round_
