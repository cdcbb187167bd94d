"""Which arrays of a ServerApp are kept, as the library safetensors reads them."""

from __future__ import annotations

from io import BytesIO
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict
from flwr.common import Parameters, ndarrays_to_parameters
from flwr.server.strategy import FedAvg as OlderFedAvg
from flwr.serverapp.strategy import FedAvg
from safetensors.numpy import load_file

from hierfl.apps.final_model import NO_MODEL_LINE, FinalModel, ModelNotFinite
from hierfl.apps.strategy_calls import StrategyInterceptor
from hierfl.errors import HierflError
from hierfl.flower import Compressed


class Counting(FedAvg):
    """Needs no nodes: its model is the round's number, and from round 4 on it has none."""

    def __init__(self):
        super().__init__(fraction_train=0, fraction_evaluate=0)

    def aggregate_train(self, server_round, replies):
        return (make_record(w=[server_round]) if server_round < 4 else None), None


def make_record(**arrays):
    return ArrayRecord({name: Array(np.asarray(values)) for name, values in arrays.items()})


def train(strategy, rounds, first=None):
    grid = Mock(["send_and_receive", "get_node_ids", "push_messages", "pull_messages"])
    for method in (grid.send_and_receive, grid.get_node_ids, grid.push_messages):
        method.return_value = []
    return strategy.start(grid, first or make_record(w=[0]), rounds)


@pytest.fixture
def model():
    interceptor = StrategyInterceptor({1: 1, 2: 1}, Mock(), print)
    with interceptor.intercept_strategies():
        yield interceptor.final_model


@pytest.fixture
def file(tmp_path):
    return tmp_path / "app-model.safetensors"


def test_a_wrapped_strategys_result_is_kept_although_the_app_empties_it(model, file):
    train(Compressed(Counting()), 5).arrays.clear()
    assert model.save(file.parent) == f"model: {file}"
    assert load_file(file)["w"] == 3


def test_what_a_subclass_returns_wins_over_the_last_round(model, file):
    class Best(Counting):
        def start(self, *arguments):
            result = super().start(*arguments)
            result.arrays = make_record(w=[1])
            return result

    train(Best(), 3)
    assert model.save(file.parent) == f"model: {file}"
    assert load_file(file)["w"] == 1


def test_of_trainings_that_continue_each_other_the_last_is_the_model(model, file):
    train(Counting(), 2, train(Counting(), 3).arrays)
    train(Counting(), 0)
    assert model.save(file.parent) == f"model: {file}"
    assert load_file(file)["w"] == 2


def test_the_last_of_separate_trainings_is_kept_but_not_as_the_model(model, file):
    for rounds in (3, 2):
        train(Counting(), rounds)
    assert "several trainings" in model.save(file.parent)
    assert not model.is_known and not file.exists()
    assert load_file(file.with_name("app-arrays.safetensors"))["w"] == 2


def loop(rounds, adopt, strategy=None):
    """Train in a loop whose next model is `adopt(model, aggregate)`."""
    strategy = strategy or Counting()
    weights = np.zeros(1)
    for number in range(1, rounds + 1):
        strategy.configure_train(number, make_record(w=weights), ConfigRecord(), Mock())
        weights = adopt(weights, strategy.aggregate_train(number, [])[0]["w"].numpy())


def test_a_loop_that_adopts_its_aggregates_has_the_last_as_its_model(model, file):
    loop(3, lambda weights, aggregate: aggregate.astype("f4"))
    assert model.save(file.parent) == f"model: {file}"
    assert load_file(file)["w"] == 3


@pytest.mark.parametrize("rounds", [1, 2, 3])
def test_a_change_is_not_saved_as_the_model(model, file, rounds):
    loop(rounds, np.add)
    model.save(file.parent)
    assert not model.is_known and not file.exists()


def test_an_aggregate_to_which_a_loop_adds_noise_is_in_no_file(model, file):
    loop(2, lambda weights, aggregate: aggregate + 0.1)
    assert "no model was kept" in model.save(file.parent)
    assert not [*file.parent.iterdir()]


class Diverging(Counting):
    def __init__(self, *bad_rounds):
        super().__init__()
        self.bad_rounds = bad_rounds

    def aggregate_train(self, server_round, replies):
        return make_record(w=[np.nan if server_round in self.bad_rounds else server_round]), None


def take_finite(weights, aggregate):
    return aggregate if np.isfinite(aggregate).all() else weights


def show_kept(weight):
    Counting().configure_evaluate(9, make_record(w=[weight]), ConfigRecord(), Mock())


def test_a_search_fails_only_if_no_training_is_finite(model, file):
    for _ in range(2):
        train(Diverging(2), 2)
    with pytest.raises(ModelNotFinite):
        model.check_finite()
    for strategy in (Counting(), Diverging(2), Diverging(2)):
        train(strategy, 2)
    model.check_finite()
    assert "the last arrays are not finite" in model.save(file.parent)
    assert not model.is_known and not [*file.parent.iterdir()]


@pytest.mark.parametrize("bad_rounds", [(1,), (2,), (2, 3)])
def test_a_rejected_round_leaves_the_loop_its_model(model, file, bad_rounds):
    loop(5, take_finite, Diverging(*bad_rounds))
    model.check_finite()
    assert model.save(file.parent) == f"model: {file}"
    assert load_file(file)["w"] == 5


def test_a_loop_that_rejects_finite_aggregates_must_show_that_it_takes_the_last(model, file):
    loop(4, lambda weights, aggregate: weights if aggregate == 3 else aggregate, Diverging())
    assert "app-arrays" in model.save(file.parent)
    show_kept(4.0)
    assert model.save(file.parent) == f"model: {file}"


def test_a_bad_last_aggregate_fails_until_the_loop_shows_what_it_keeps(model, file):
    loop(4, take_finite, Diverging(4))
    with pytest.raises(ModelNotFinite, match="may have taken it") as caught:
        model.check_finite()
    assert "configure_evaluate" in caught.value.hint
    show_kept(3.0)
    model.check_finite()
    assert model.save(file.parent) == f"model: {file}"
    assert load_file(file)["w"] == 3


def test_a_loop_that_has_rejected_a_bad_aggregate_fails_only_if_it_sends_one_on(model, file):
    loop(4, take_finite, Diverging(2, 4))
    model.check_finite()
    assert "the last arrays are not finite" in model.save(file.parent)
    assert not model.is_known and not [*file.parent.iterdir()]
    show_kept(np.nan)
    with pytest.raises(ModelNotFinite, match="model is not finite"):
        model.check_finite()


def test_a_loop_without_a_finite_aggregate_fails(model):
    loop(2, take_finite, Diverging(1, 2))
    show_kept(0.0)
    with pytest.raises(ModelNotFinite, match="no round"):
        model.check_finite()


def test_the_train_messages_of_an_app_without_a_strategy_are_checked():
    exchanges = []
    model = FinalModel(lambda: len(exchanges))

    def send(weight):
        content = RecordDict({"mask": make_record(w=[-np.inf]), "model": make_record(w=[weight])})
        model.note_message(Mock(content=content))
        exchanges.extend(["train", "evaluate"])

    send(0.0)
    send(1.0)
    model.check_finite()
    send(np.inf)
    send(np.nan)
    with pytest.raises(ModelNotFinite, match="1 value in the array 'model/w'") as caught:
        model.check_finite()
    assert caught.value.exchange_number == 3


def test_an_older_server_may_treat_the_aggregate_as_an_update(model, file):
    strategy = OlderFedAvg()
    update = Mock(parameters=ndarrays_to_parameters([np.ones(1)]), num_examples=1)
    strategy.aggregate_fit(1, [(None, update)], [])
    strategy.evaluate(1, parameters=ndarrays_to_parameters([np.full(1, 8)]))
    model.save(file.parent)
    assert load_file(file)["0"] == 8


def test_an_untrained_model_is_not_kept(model, file):
    train(FedAvg(fraction_train=0, fraction_evaluate=0), 2)
    OlderFedAvg().evaluate(1, ndarrays_to_parameters([np.ones(1)]))
    assert model.save(file.parent) == NO_MODEL_LINE
    assert not file.exists()


def test_arrays_keep_their_values_shapes_and_dtypes(model, file):
    arrays = {
        "scalar": np.array(7),
        "empty": np.zeros((0, 3), np.float16),
        "fortran": np.arange(6.0).reshape(2, 3).T,
        "big-endian": np.arange(3, dtype=">i4"),
        "größe/0": np.array([True, False, True]),
    }
    model.note_result(make_record(**arrays))
    model.save(file.parent)
    loaded = load_file(file)
    for name, values in arrays.items():
        assert np.array_equal(loaded[name], values)
        assert loaded[name].dtype.name == values.dtype.name


def test_what_safetensors_cannot_hold_is_kept_as_bytes(model, file):
    tensors = ndarrays_to_parameters([np.ones(2), np.array(["cat", "dog"])]).tensors
    model.note_result(Parameters([*tensors, b'{"trees": []}'], ""))
    assert "raw bytes: 1" in model.save(file.parent)
    loaded = load_file(file)
    assert np.load(BytesIO(loaded["1"].tobytes())).tolist() == ["cat", "dog"]
    assert loaded["2"].tobytes() == b'{"trees": []}'


def test_a_failed_write_names_the_file(model, file):
    train(Counting(), 1)
    file.mkdir()
    with pytest.raises(HierflError, match=f"cannot write .*{file.name}"):
        model.save(file.parent)


def test_a_start_that_returns_its_initial_arrays_is_no_training(model, file):
    class LikeFlower143(FedAvg):
        def start(self, grid, initial_arrays, num_rounds):
            result = super().start(grid, initial_arrays, num_rounds)
            result.arrays = result.arrays or make_record(w=[0])
            return result

    evaluation = LikeFlower143(fraction_train=0, fraction_evaluate=0)
    train(evaluation, 1)
    assert not model.exists
    train(Counting(), 3)
    train(Compressed(evaluation), 1)
    assert model.save(file.parent) == f"model: {file}"
    assert load_file(file)["w"] == 3 and not model.list_warnings()


@pytest.mark.parametrize(
    ("first", "last", "said"),
    [
        ([0.0, 1.0], [0.5, 1.0], ""),
        ([0.0, 1.0], [np.nan, np.inf], "is not saved: 2 values in the array 'w'"),
        ([-np.inf, 1.0], [-np.inf, 2.0], ""),
        ([-np.inf, 1.0], [np.nan, 2.0], "is not saved: 1 value in the array 'w'"),
        ([0.0], [1j, np.nan], "is not saved: 1 value in the array 'w'"),
        ([0.0, 0.1], [0.0, np.float32(0.1)], "is the initial one"),
        ([0.0, 0.1], [0.0, 0.1001], ""),
        (["a"], ["b"], ""),
    ],
)
def test_a_model_that_is_not_finite_or_not_trained_is_named(model, first, last, said):
    model.note_start([make_record(frozen=[7.0], w=first)])
    model.note_aggregate(make_record(frozen=[7.0], w=last), "FedAvg")
    model.note_result(make_record(frozen=[7.0], w=last))
    if "not saved" in said:
        with pytest.raises(ModelNotFinite, match=said):
            model.check_finite()
        return
    model.check_finite()
    assert [said in warning for warning in model.list_warnings()] == [True] * bool(said)


def test_a_mask_may_come_with_the_first_model_of_the_nodes(model):
    model.note_start([ArrayRecord()])
    for weight in (1.0, 2.0):
        model.note_aggregate(make_record(w=[-np.inf, weight]), "FedAvg")
    model.check_finite()
    model.note_aggregate(make_record(w=[-np.inf, np.inf]), "FedAvg")
    with pytest.raises(ModelNotFinite, match="1 value"):
        model.check_finite()
