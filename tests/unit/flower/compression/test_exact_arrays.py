"""Only what has a history is rounded, and nothing that the user has exempted."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from hierfl.errors import ConfigError
from hierfl.flower import OneBit
from hierfl.flower.compression.exemptions import find_exempt_places, parse_exact_arrays
from hierfl.flower.compression.server_end import ServerEnd
from hierfl.flower.edges.edge_app import EdgeClientApp
from tests.unit.flower.compression.federation import Federation, draw, rms


def move(index, received):
    return [array + 0.1 * draw(index, array.shape) for array in received]


def test_the_first_model_arrives_exactly_and_in_fewer_bytes():
    federation = Federation(move, 1)
    federation.exchange([draw(9)])
    assert np.array_equal(federation.seen[0][0], draw(9))
    assert federation.count_bytes("down") < draw(9).nbytes


def test_an_array_that_stops_changing_arrives_exactly():
    federation = Federation(move)
    is_exact = []
    for seed, kind in [(8, "train"), (9, "evaluate"), (9, "train"), (9, "train"), (9, "train")]:
        federation.exchange([draw(seed)], kind)
        is_exact.append(np.array_equal(federation.seen[0][0], draw(seed)))
    assert is_exact == [True, False, False, True, True]


def test_a_reply_that_does_not_change_arrives_exactly():
    federation = Federation(lambda index, received: [draw(index)])
    for seed in (7, 8, 9):
        assert np.array_equal(federation.exchange([draw(seed)])[0][0], draw(0))


def test_a_reply_of_another_shape_arrives_exactly():
    federation = Federation(lambda index, received: [received[0].ravel()])
    for seed in (7, 8, 9):
        (returned,), _ = federation.exchange([draw(seed)])
        assert np.array_equal(returned, federation.seen[0][0].ravel())


@pytest.mark.parametrize("shape", [(1200, 2), (2400,), (60, 40), (60, 20, 2), (40, 3, 20)])
def test_positions_in_one_town_stay_apart_after_a_large_change(shape):
    positions = ([40.3, -20.7] + 0.05 * draw(0, (1200, 2))).reshape(shape)
    federation = Federation(move)
    federation.exchange([0 * positions])
    federation.exchange([positions])
    assert rms(federation.seen[0][0] - positions) < 0.01


@pytest.mark.parametrize("entry", [1, -1, "1"])
def test_an_exempt_array_is_exact_in_both_directions(entry):
    federation = Federation(move, exact_arrays=[entry])
    model = federation.exchange([draw(8), draw(9)])[0]
    returned, _ = federation.exchange(model)
    assert [*map(np.array_equal, federation.seen[0], model)] == [False, True]
    assert [*map(np.array_equal, returned, move(0, model))] == [False, True]


def test_an_array_is_exempted_by_its_name_in_any_record():
    record = ArrayRecord({"weights": Array(draw(0)), "centres": Array(draw(1))})
    content = RecordDict({"a": record, "b": record})
    places = find_exempt_places(content, parse_exact_arrays("centres"))
    assert [*places] == ["0/centres", "1/centres"]


def test_an_edge_with_rounds_of_its_own_keeps_the_exemption():
    edge = EdgeClientApp("east", Federation(move).link, FedAvg(), 3, 10, True, print)
    message = Message(RecordDict({"arrays": ArrayRecord([draw(8), draw(9)])}), 1, "train")
    server = ServerEnd(exact_arrays=[1])
    (request,) = server.encode_requests([message])
    reply = edge(message, Context(1, 1, {}, RecordDict(), {}))
    assert server.decode_reply(reply, request)
    rounded, exact = reply.content["arrays"].to_numpy_ndarrays()
    change = 0.1 * (draw(0) + 2 * draw(1))
    assert rms(exact - draw(9) - change) < 1e-6 < rms(rounded - draw(8) - change)


@pytest.mark.parametrize("entries", [[1.5], True, [draw(0)]])
def test_what_is_no_name_or_position_is_refused(entries):
    with pytest.raises(ConfigError, match="names or positions"):
        OneBit(FedAvg(), exact_arrays=entries)


def test_an_exemption_from_a_codec_is_refused():
    with pytest.raises(ConfigError, match="cannot exempt"):
        OneBit(FedAvg(), codec="sign", exact_arrays=[0])
