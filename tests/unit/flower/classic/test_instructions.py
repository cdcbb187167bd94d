"""The rounds and the arrays of an unchanged server's instructions."""

import pytest
from flwr.proto.transport_pb2 import ServerMessage

from hierfl.flower.classic.held_arrays import MAX_HELD_MODELS, HeldArrays, SentArrays
from hierfl.flower.classic.instructions import InstructionReader
from hierfl.flower.edges import bundle
from hierfl.link.flower_compat import ensure_task_identity


@pytest.fixture
def read():
    ensure_task_identity(1)
    reader = InstructionReader()

    def read_instruction(node, model, kind="fit", is_idle=True):
        body = {"parameters": {"tensors": [b"model %d" % model]}, "config": {"n": {"sint64": node}}}
        data = ServerMessage(**{f"{kind}_ins": body}).SerializeToString()
        return reader.read(data, node, is_idle=is_idle)

    return read_instruction


@pytest.mark.parametrize(
    ("instructions", "rounds"),
    [
        pytest.param([(1, 0), (2, 0), (1, 0)], "112", id="waves"),
        pytest.param([(1, 0), (1, 1, "evaluate"), (2, 0)], "112", id="evaluation"),
        pytest.param([(1, 0), (2, 0), (3, 1), (4, 1)], "1122", id="sampling"),
        pytest.param([(1, 0), (2, 1, "fit", False), (3, 2), (2, 3)], "1112", id="own models"),
    ],
)
def test_rounds_are_numbered(read, instructions, rounds):
    assert "".join(read(*instruction).metadata.group_id for instruction in instructions) == rounds


def test_instructions_with_their_own_configs_share_one_model(read):
    first, second = (read(node, 0).content["fitins.parameters"]["0"].data for node in (1, 2))
    assert first is second


def test_an_edge_holds_only_the_newest_models_of_its_clients(read):
    sent = SentArrays()
    held = HeldArrays()

    def count_sent_arrays(node, model):
        message = read(node, model)
        content = bundle.pack_requests([message], {})
        sent.omit_held_arrays(content, [message])
        count = len(content[bundle.ARRAYS_KEY])
        held.restore_held_arrays(content)
        assert bundle.unpack_requests(content)[0].content == message.content
        return count

    assert all(count_sent_arrays(node, node) for node in range(MAX_HELD_MODELS + 1))
    assert count_sent_arrays(2, 1) == 0
    assert count_sent_arrays(3, 2) == 1  # its only client has got another
    assert count_sent_arrays(0, 0) == 1  # the oldest
