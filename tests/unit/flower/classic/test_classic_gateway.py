"""Calls of `FlowerService.Join` at an `OpenGrid`, made with Flower's own protobuf classes."""

from queue import SimpleQueue

import grpc
import numpy as np
import pytest
from flwr import common as fl
from flwr.app import Context, Message, RecordDict
from flwr.common import serde
from flwr.compat.common import recorddict_compat as compat
from flwr.proto.transport_pb2 import ClientMessage, ServerMessage

from hierfl.flower.compression.grid import CompressedGrid
from hierfl.flower.compression.server_end import ServerEnd
from hierfl.flower.edges.cluster import ClusterClientApp, EdgeSettings
from hierfl.link import frames
from tests.support.waiting.events import wait_until
from tests.unit.flower.classic.edge_tree import LIMIT_S
from tests.unit.flower.classic.gateway_cluster import WEIGHTS, Cluster


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


def add_noise(call, write):
    """Answer one instruction to train; return the array in it, and the bytes down and up."""
    instruction = next(call)
    (array,) = fl.parameters_to_ndarrays(serde.fit_ins_from_proto(instruction.fit_ins).parameters)
    model = fl.ndarrays_to_parameters([array + WEIGHTS[::-1] / 100])
    result = fl.FitRes(fl.Status(fl.Code.OK, ""), model, 3, {})
    data = ClientMessage(fit_res=serde.fit_res_to_proto(result)).SerializeToString()
    write(data)
    return array, instruction.ByteSize(), len(data)


@pytest.mark.parametrize("is_direct", [True, False])
def test_a_client_gets_plain_arrays_and_its_own_bytes_are_counted(cluster, is_direct):
    client = cluster.join()
    compression = ServerEnd(cluster.grid.classic.node_ids if is_direct else ())
    replies = cluster.train(CompressedGrid(cluster.grid, compression))
    received, *sizes = add_noise(*client)
    (reply,) = replies.result()
    result = compat.recorddict_to_fitres(reply.content, True)
    error = fl.parameters_to_ndarrays(result.parameters)[0] - WEIGHTS - WEIGHTS[::-1] / 100
    assert result.num_examples == 3 and error.std() < (1e-6 if is_direct else 0.01)
    assert np.array_equal(received, WEIGHTS)
    assert (0 < compression.up.bits_per_coordinate < 4) != is_direct
    assert [cluster.grid.link.ledger.total(way).messages for way in ("down", "up")] == sizes


def test_the_end_of_the_run_ends_a_client_and_a_failure_gives_its_reason():
    with Cluster() as cluster:
        call, write = cluster.join()
        closing = cluster.pool.submit(cluster.grid.link.close)
        assert next(call) == ServerMessage(reconnect_ins={"seconds": 0})
        write(ClientMessage(disconnect_res={}).SerializeToString())
        closing.result()
        assert call.code() == grpc.StatusCode.OK
    with Cluster() as cluster:
        call, _ = cluster.join()
        cluster.grid.link.close("the disk is full")
        assert call.details() == "hierfl: the disk is full"


def test_a_client_beyond_the_capacity_is_refused_until_another_has_left(cluster):
    first, _ = cluster.join()
    cluster.join()
    assert "add edges for more" in cluster.call()[0].details()
    first.cancel()
    wait_until(lambda: len(cluster.grid.classic.node_ids) == 1)
    cluster.join()


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"\xff", "not a result"),
        (ClientMessage(evaluate_res={}).SerializeToString(), "answered train with evaluate"),
        (bytes(300_000), "connection was lost"),
        (None, "connection was lost"),
    ],
    ids=["malformed", "another kind", "too long", "end"],
)
def test_a_bad_result_fails_only_its_own_client(data, reason):
    with Cluster(max_frame=200_000) as cluster:
        call, write = cluster.join()
        other = cluster.join()
        future = cluster.train()
        next(call)
        write(data)
        add_noise(*other)
        good, bad = sorted(future.result(), key=Message.has_error)
        assert good.has_content() and reason in bad.error.reason


def test_the_log_names_the_limits_after_an_oversized_result(caplog):
    with Cluster(max_frame=200_000) as cluster:
        call, write = cluster.join()
        future = cluster.train()
        size = next(call).ByteSize()
        write(bytes(300_000))
        future.result()
        assert f"says {call.code().name}, a message was too long" in caplog.text
        assert f"grpc_max_message_length must cover the instruction ({size:,} bytes)" in caplog.text


@pytest.mark.parametrize(("length", "form"), [(500, "numpy.ndarray"), (500, "other")])
def test_an_edge_names_a_damaged_array_and_averages_the_others(cluster, caplog, length, form):
    call, write = cluster.join()
    other = cluster.join()
    model = fl.ndarrays_to_parameters([WEIGHTS])
    message = Message(compat.fitins_to_recorddict(fl.FitIns(model, {}), True), 0, "train")
    edge = ClusterClientApp(cluster.grid, EdgeSettings())
    future = cluster.pool.submit(edge, message, Context(1, 0, {}, RecordDict(), {}), LIMIT_S)
    next(call)
    damaged = {"tensors": [model.tensors[0][:length]], "tensor_type": form}
    write(ClientMessage(fit_res={"parameters": damaged, "num_examples": 5}).SerializeToString())
    add_noise(*other)
    assert compat.recorddict_to_fitres(future.result().content, True).num_examples == 3
    assert "it returned a damaged '0'" in caplog.text and "did not reply" not in caplog.text


def test_hierfls_client_that_returns_need_not_wait_for_the_end_of_its_silent_stream(cluster):
    kinds = []
    for _ in range(2):
        hellos = SimpleQueue()
        hellos.put(frames.encode_hello("client-7", instance="same"))
        cluster.callback(hellos.put, None)
        channel = grpc.insecure_channel(cluster.address, [("grpc.enable_http_proxy", 0)])
        attach = cluster.enter_context(channel).stream_stream(frames.ATTACH_METHOD)
        call = attach(iter(hellos.get, None), timeout=LIMIT_S)
        cluster.callback(call.cancel)
        kinds.append(frames.parse_frame(next(call)).WhichOneof("kind"))
    assert kinds == ["welcome", "welcome"] and cluster.grid.get_node_ids() == [7]


def test_a_result_without_an_instruction_disconnects_the_client(cluster):
    call, write = cluster.join()
    write(ClientMessage(fit_res={}).SerializeToString())
    assert "without an instruction" in call.details()
    assert not cluster.grid.get_node_ids()


def test_the_result_of_a_client_that_leaves_right_after_it_counts(cluster):
    for _ in range(10):  # its end races with the thread that translates the result
        call, write = cluster.join()
        replies = cluster.train()
        add_noise(call, write)
        write(None)
        assert [reply.has_content() for reply in replies.result()] == [True]
        wait_until(lambda: not cluster.grid.get_node_ids())
