"""A cloud resumes only from checkpoints of the model that its code and data give now."""

from dataclasses import replace

import pytest
import torch
from safetensors.torch import save
from torch import nn

from hierfl.cloud.initial_state import CloudInitialState
from hierfl.cloud.model_outline import describe_outline_difference, outline_network
from hierfl.config import make_config
from hierfl.errors import CheckpointMismatchError
from hierfl.learning.models.flat_model import FlatModel
from hierfl.planning.plan import resolve_config
from hierfl.rounds.state import ParentState, RoundResult
from tests.support.samples.edited_project import read_files, write_table


def start_cloud(folder):
    data = {"root": str(folder / "data"), "dataset": {"csv": {"target": "state"}}}
    tree = {"model": "linear", "data": data, "edges": [{"name": "east", "devices": 1}]}
    return CloudInitialState.from_run_folder(resolve_config(make_config(tree)), folder / "run")


def store_run(folder, round_, has_outline=True):
    write_table(folder / "data")
    cloud = start_cloud(folder)
    model = cloud.model
    state = ParentState.from_initial_model(cloud.plan.algorithm, model.weights, model.buffers())
    last = RoundResult(1, 0.1, 1.0, {}, {}, 1, state.traffic)
    state = replace(state, round=round_, last_result=last)
    if not has_outline:
        cloud.checkpoints.model = {}
    cloud.checkpoints.write(state.to_checkpoint(cloud.run_id, state.traffic, state.faults))
    return cloud.run_id


@pytest.mark.parametrize(
    ("table", "has_outline", "words"),
    [
        ({"columns": "xz"}, True, "columns have gained 'z' and lost 'y'"),
        ({"classes": ("on", "up")}, True, "classes have gained 'up' and lost 'off'"),
        ({"columns": "xyz"}, False, r"float32\[6\], not float32\[8\]"),
    ],
)
def test_other_data_are_refused(tmp_path, table, has_outline, words):
    run = store_run(tmp_path, 2, has_outline)
    before = read_files(tmp_path / "run")
    write_table(tmp_path / "data", **table)
    with pytest.raises(CheckpointMismatchError, match=words):
        start_cloud(tmp_path)
    assert read_files(tmp_path / "run") == before
    write_table(tmp_path / "data")
    assert start_cloud(tmp_path).run_id == run


def test_before_the_first_result_another_model_begins_a_new_run(tmp_path):
    run = store_run(tmp_path, 1)
    write_table(tmp_path / "data", "xyz")
    assert start_cloud(tmp_path).run_id != run


@pytest.mark.parametrize("columns", [2, 3])
def test_only_the_final_model_of_another_network_moves_aside(tmp_path, columns):
    store_run(tmp_path, 2)
    tensors = start_cloud(tmp_path).model.module.state_dict()
    weights = save(
        {key: torch.ones((2, columns)[: tensor.dim()]) for key, tensor in tensors.items()}
    )
    (tmp_path / "run/model.safetensors").write_bytes(weights)
    start_cloud(tmp_path)
    folder = tmp_path / ("run" if columns == 2 else "run/earlier-1")
    assert (folder / "model.safetensors").read_bytes() == weights


def outline(names="ab", shape=(2, 3), frozen=0.0):
    module = nn.Module()
    for name in names:
        module.register_parameter(name, nn.Parameter(torch.ones(shape)))
    module.fixed = nn.Parameter(torch.tensor(frozen), requires_grad=False)
    return outline_network(FlatModel(module))


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"names": "ac"}, "the tensors have gained 'c' and lost 'b'"),
        ({"names": "ba"}, "another order: 'b' is where 'a' was"),
        ({"shape": (3, 2)}, "the shape of a is [3, 2], was [2, 3]"),
        ({"frozen": 1.0}, "fixed is float32 [], frozen, values"),
    ],
)
def test_networks_of_one_size_are_told_apart(change, words):
    assert not describe_outline_difference(outline(), outline())
    assert words in describe_outline_difference(outline(), outline(**change))
