"""Models that are not floats are deflated, and arrive as they were."""

import json
import struct

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import message_size_mod

from hierfl.apps.sizes import compute_float32_payload
from hierfl.errors import PayloadError
from hierfl.flower import onebit
from hierfl.flower.compression.bounded_end import BoundedServerEnd
from hierfl.flower.compression.grid import CompressedGrid
from hierfl.flower.compression.payloads import deflate_bytes
from hierfl.flower.compression.replies import decode_arrays
from hierfl.flower.compression.server_end import ServerEnd
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder
from tests.unit.flower.compression.federation import Federation, draw

FORMATS = {
    "older interface": lambda data: Array("", (), "", data),
    "own format": lambda data: Array("tree", (3,), "json", data),
    "uint8": lambda data: Array(np.frombuffer(data, np.uint8)),
    "text": lambda data: Array(np.array(data.decode())),
}


def make_trees(seed):
    features = np.random.default_rng(seed).integers(9, size=(100, 15)).tolist()
    return json.dumps([{"split_indices": row} for row in features]).encode()


def make_content(array):
    return RecordDict({"arrays": ArrayRecord({"0": array})})


@pytest.mark.parametrize("end_class", [ServerEnd, BoundedServerEnd])
@pytest.mark.parametrize("name", FORMATS)
def test_trees_take_a_third_of_their_bytes_in_both_directions(name, end_class):
    sent, returned = (FORMATS[name](make_trees(seed)) for seed in (0, 1))
    app = ClientApp(mods=[onebit()])

    @app.train()
    def train(message, context):
        assert message.content["arrays"]["0"] == sent
        return Message(make_content(returned), reply_to=message)

    link = MemoryGrid({"node": RequestResponder(app, Context(1, 1, {}, RecordDict(), {}))})
    (node,) = link.get_node_ids()
    grid = CompressedGrid(link, end_class())
    for _ in range(2):  # the second time, the node holds the model
        (reply,) = grid.send_and_receive([Message(make_content(sent), node, "train")])
        assert reply.content["arrays"]["0"] == returned
    assert link.ledger.total("down").payload < len(sent.data) / 3
    assert link.ledger.total("up").payload < 2 * len(returned.data) / 3
    assert compute_float32_payload(make_content(deflate_bytes(sent))) == len(sent.data)


def test_random_bytes_do_not_grow():
    array = Array("", (), "", np.random.default_rng(0).bytes(5000))
    assert deflate_bytes(array) is array


@pytest.mark.parametrize(
    ("size", "words"), [(2**63, "more than"), (10, "more or fewer"), (0, "more or fewer")]
)
def test_a_reply_with_a_wrong_size_is_refused(size, words):
    array = deflate_bytes(Array("", (), "", make_trees(0)))
    array.data = array.data[:1] + struct.pack("<Q", size) + array.data[9:]
    with pytest.raises(PayloadError, match=words):
        decode_arrays({"0/0": array}, [])


@pytest.mark.parametrize("end_class", [ServerEnd, BoundedServerEnd])
def test_flowers_mod_can_count_the_bytes_of_compressed_messages(end_class):
    federation = Federation(
        lambda index, arrays: [0.9 * arrays[0]],
        1,
        lambda index: [message_size_mod, onebit()],
        end_class=end_class,
    )
    (model,) = federation.exchange(*federation.exchange([draw(0)]))
    assert model[0].std() == pytest.approx(0.81, abs=0.03)
