"""Compression changes how arrays travel, never what an app may send."""

import gc
import tracemalloc

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict
from hypothesis import given, settings
from hypothesis import strategies as st

from hierfl.flower.compression.node_end import NodeEnd
from hierfl.flower.compression.server_end import ServerEnd
from tests.support.suite.effort import cases
from tests.unit.flower.compression.federation import Federation, draw, rms

SHAPES = [(), (0,), (3, 0), (7,), (32, 32), (2100,), (1, 2100), (700, 3), (40, 50), (9, 3, 4, 20)]
KINDS = {
    "normal": lambda x: x,
    "positive": lambda x: np.abs(x) + 0.001,
    "variances": lambda x: np.exp(2 * x),
    "sparse": lambda x: x * (x > 1),
    "pruned": lambda x: x * (np.abs(x) > 0.5),
    "counts": lambda x: np.rint(100 * x),
    "zeros": lambda x: 0 * x,
    "constant": lambda x: 0 * x + 0.3,
    "infinite": lambda x: np.where(x > 2, np.inf, x),
    "nan": lambda x: np.where(x > 2, np.nan, x),
}


@st.composite
def arrays(data, like=None):
    shape = data(st.sampled_from(SHAPES)) if like is None else like.shape
    values = draw(data(st.integers(0, 9)), shape, "f8")
    dtype = data(st.sampled_from(["f4", "f4", "f8", "f2", ">f4", "i8", "?", "c8", "U3"]))
    with np.errstate(all="ignore"):
        if like is not None and like.dtype.kind == "f":
            values = like + values * data(st.sampled_from([0, 0.01, 0.3]))
            dtype = data(st.sampled_from([like.dtype, "f4"]))
        else:
            values = values * data(st.sampled_from([1, 1, 1e-4, 1e4, 1e-40, 1e37]))
        values = KINDS[data(st.sampled_from([*KINDS]))](values)
        return np.asarray(values).astype(dtype, order=data(st.sampled_from("CF")))


def check_arrival(sent, arrived, slack=0.0):
    """Check the contract for an array; `slack` is the size of earlier errors that it may have."""
    assert (arrived.shape, arrived.dtype) == (sent.shape, sent.dtype)
    is_rounded = sent.dtype.kind == "f" and sent.size > 1024 and np.isfinite(sent).all()
    if not is_rounded or np.array_equal(sent, np.rint(sent)):
        assert arrived.tobytes() == sent.tobytes()
        return
    assert np.isfinite(arrived).all() and not arrived[sent == 0].any()
    assert sent.min() <= arrived.min() and arrived.max() <= sent.max()
    assert rms(arrived.astype(float) - sent) <= 0.6 * rms(sent) + slack


@settings(max_examples=cases(40), deadline=None)
@given(st.data())
def test_any_arrays_arrive_with_their_shapes_dtypes_zeros_and_signs(data):
    replies = {}
    largest = 0.0

    def fit(index, received):
        return replies[index]

    federation = Federation(fit)
    model = data.draw(st.lists(arrays(), min_size=1, max_size=2))
    for _ in range(3):
        models = {0: model, 1: data.draw(st.sampled_from([model, model[::-1]]))}
        for index, sent in models.items():
            replies[index] = [data.draw(arrays(array) | arrays()) for array in sent]
        if data.draw(st.booleans()):
            federation.contexts[0].state = RecordDict()  # a restart
        returned = federation.exchange(models)
        for index, sent in models.items():
            for sent_array, seen in zip(sent, federation.seen[index], strict=True):
                check_arrival(sent_array, seen)
                if sent_array.dtype.kind == "f":
                    np.testing.assert_array_equal(np.sign(sent_array), np.sign(seen))
            for sent_array, arrived in zip(replies[index], returned[index], strict=True):
                check_arrival(sent_array, arrived, largest)
            floats = [array for array in replies[index] if array.dtype.kind == "f" and array.size]
            largest = max(
                [
                    largest,
                    *(
                        rms(array[np.isfinite(array)])
                        for array in floats
                        if np.isfinite(array).all()
                    ),
                ]
            )
        model = [data.draw(arrays(array)) for array in model]


@pytest.mark.parametrize("kind", ["train", "evaluate"])
def test_an_unchanged_array_costs_nothing_and_returns_exactly(kind):
    frozen = [draw(0), np.arange(5000), draw(1, (30,))]
    federation = Federation(lambda index, received: received[::-1])
    federation.exchange(frozen, kind)
    before = federation.count_bytes("down")
    for returned in federation.exchange(frozen, kind):
        assert all(map(np.array_equal, returned, frozen[::-1]))
    assert federation.count_bytes("down") - before < 100 and federation.count_bytes("up") < 100


def test_the_rounding_errors_of_a_mean_of_frozen_arrays_are_no_change():
    federation = Federation(lambda index, received: received)
    federation.exchange([draw(0)])
    before = federation.count_bytes("down")
    federation.exchange([np.nextafter(draw(0), np.float32(9))])
    assert federation.count_bytes("down") - before < 50


def test_a_node_that_joins_later_gets_such_a_frozen_array_only_once():
    federation = Federation(lambda index, received: received, 3)
    federation.exchange({0: [draw(0)], 1: [draw(0)]})
    model = [np.nextafter(draw(0), np.float32(9))]
    federation.exchange(model)
    before = federation.count_bytes("down")
    federation.exchange(model)
    assert federation.count_bytes("down") - before < 100


def test_values_that_a_node_leaves_alone_stay_exact():
    def fit(index, received):
        received[0][:5] += 0.1 * draw(index, (5, 50))
        return received

    federation = Federation(fit)
    for _ in range(3):
        (returned,), _ = federation.exchange([draw(9)])
        np.testing.assert_array_equal(returned[5:], draw(9)[5:])


def test_the_results_of_an_evaluation_are_exact():
    federation = Federation(lambda index, received: [draw(5)])
    assert np.array_equal(federation.exchange([draw(0)], "evaluate")[0][0], draw(5))


def test_the_sum_of_a_nodes_replies_stays_true():
    changes = [draw(number) for number in range(1, 26)]
    rest = iter(changes)
    federation = Federation(lambda index, received: [next(rest)], 1)
    total = sum(federation.exchange([draw(0)])[0][0] for _ in changes)
    assert rms(total - sum(changes)) < 0.3  # the error of one reply; 25 would have five times that


def test_one_wild_reply_does_not_spoil_the_next():
    factors = iter([1e6, 1])
    federation = Federation(lambda index, received: [next(factors) * draw(1)], 1)
    federation.exchange([draw(0)])
    assert rms(federation.exchange([draw(0)])[0][0] - draw(1)) < 0.3


@pytest.mark.parametrize("shape", [(60, 50), (50, 60, 1)])
def test_rows_and_columns_in_small_units_keep_their_precision(shape):
    units = np.logspace(-6, 0, 50, dtype="f4").reshape((50,) if len(shape) == 2 else (50, 1, 1))
    federation = Federation(lambda index, got: [got[0] + 0.1 * units * draw(index, shape)])
    model = units * draw(9, shape)
    for _ in range(3):
        (returned,), _ = federation.exchange([model])
        assert rms((federation.seen[0][0] - model) / units) < 0.1
        assert rms((returned - model) / units - 0.1 * draw(0, shape)) < 0.1
        model = returned


def test_variances_stay_positive_and_near_their_values():
    variances = np.exp(3 * draw(0, (4096,)))
    federation = Federation(lambda index, received: [0.9 * received[0] + 0.1 * variances], 1)
    model = np.exp(3 * draw(1, (4096,)))
    for _ in range(3):
        ((returned,),) = federation.exchange([model])
        assert returned.min() > 0
        assert np.quantile(abs(returned / (0.9 * model + 0.1 * variances) - 1), 0.9) < 0.1
        model = returned


def test_each_node_gets_its_own_model_as_finely_as_that_changes():
    federation = Federation(lambda index, received: received, 3)
    for number in range(4):
        models = {index: [draw(index) + 0.005 * number * draw(9)] for index in range(3)}
        federation.exchange(models)
        assert all(rms(federation.seen[i][0] - models[i][0]) < 0.01 for i in range(3))
    assert federation.server.down.bits_per_coordinate < (30 + 3 * 3) / 4  # the first is exact


def test_sampled_nodes_get_the_same_model_as_all_others():
    federation = Federation(lambda index, received: received, 4)
    for number, chosen in enumerate([(0, 1), (1, 2), (2, 3), (0, 2), (1, 3), (0, 1, 2, 3)]):
        federation.exchange({index: [draw(0) + 0.05 * number * draw(1)] for index in chosen})
        assert len({federation.seen[index][0].tobytes() for index in chosen}) == 1


def test_all_array_records_are_compressed_and_other_records_are_kept():
    content = RecordDict({name: ArrayRecord([draw(ord(name))]) for name in "ab"})
    content["own"] = ArrayRecord({"trees": Array("", (), "xgboost", b"{}" * 2000)})
    content["config"] = ConfigRecord({"blob": b"1"})
    message = Message(content, 1, "train")
    server = ServerEnd()
    (request,) = server.encode_requests([message])
    node = NodeEnd(RecordDict())
    got = node.decode_request(message.content)
    assert [*got] == [*content] and got["own"] == content["own"] and got["config"]["blob"] == b"1"
    got["b"] = ArrayRecord([got["b"]["0"].numpy() + np.float32(0.25)])
    reply = Message(node.encode_reply(got, may_round=True), reply_to=message)
    assert sum(record.count_bytes() for record in reply.content.array_records.values()) < 200
    assert server.decode_reply(reply, request)
    assert reply.content["a"] == content["a"] and reply.content["own"] == content["own"]
    np.testing.assert_allclose(reply.content["b"]["0"].numpy(), draw(ord("b")) + 0.25, atol=1e-6)


@pytest.mark.medium
def test_the_servers_memory_does_not_grow_with_the_models_of_further_nodes():
    server = ServerEnd()
    size = draw(0, (200, 200)).nbytes

    def serve(node):
        message = Message(RecordDict({"a": ArrayRecord([draw(node, (200, 200))])}), node, "train")
        (request,) = server.encode_requests([message])
        end = NodeEnd(RecordDict())
        content = end.encode_reply(end.decode_request(message.content), may_round=True)
        server.decode_reply(Message(content, reply_to=message), request)

    serve(0)
    tracemalloc.start()
    try:
        for node in range(1, 50):
            serve(node)
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < 7 * size
    finally:
        tracemalloc.stop()
