"""The bytes of compressed arrays: they are pinned, and a peer's malformed ones do no harm."""

import re
import struct
import tracemalloc
from contextlib import suppress

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, RecordDict
from hypothesis import given, settings
from hypothesis import strategies as st

from hierfl.errors import PayloadError
from hierfl.flower.compression import entropy, payloads
from hierfl.flower.compression.node_end import NodeEnd
from hierfl.flower.compression.server_end import ServerEnd
from hierfl.flower.compression.unchanged_arrays import (
    omit_unchanged_arrays,
    restore_unchanged_arrays,
)
from hierfl.flower.edges import bundle
from hierfl.flower.wire import ONEBIT_RECORD_KEY
from tests.support.suite.effort import cases

MODEL = np.tile(np.float32([0.75, -0.375, 0, 1.5]), (40, 10))
CHANGE = np.tile(np.float32([0.125, -0.125, 0, 0.125]), (40, 10))

GOLDEN = (
    "01475a4227f0b53c1901000000000000803f0500000063a03200000002d201000005c101010000008220af76c5"
    "692e0b1a366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061"
    "c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061"
    "c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061"
    "c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061"
    "c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061"
    "c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061"
    "c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061"
    "c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061"
    "c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061"
    "c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061c3860d1b366cd8b061"
    "c3860d0f0701000005c101010000008010fd3f1d08218410420821841042082184104208218410420821841042"
    "082184104208218410420821841042082184104208218410420821841042082184104208218410420821841042"
    "082184104208218410420821841042082184104208218410420821841042082184104208218410420821841042"
    "082184104208218410420821841042082184104208218410420821841042082184104208218410420821841042"
    "082184104208218410420821841042082184104208218410420821841042082184104208218410420821841042"
    "082184104208218410420821841042082184104208218410420821841042082184104208218410420821841042"
    "03",
    "0500000000010000193a1c020000c03f0500000063a03200000101070000009b340a06150000020000000300"
    "000000000000f0ff000000000000f07f0000000000000000",
    "02475a4227f0b53c19210391919298fe3701000000000000c03f0500000063a03200000101070000009b340a06"
    "150000020000000300",
)
"""The first request for `MODEL`, the reply with `CHANGE`, and the request for their sum."""


def make_content(data, shape=MODEL.shape, dtype="float32"):
    array = Array(dtype, shape, payloads.COMPRESSED_STYPE, data)
    record = payloads.make_request_record("0")
    return RecordDict({"arrays": ArrayRecord({"0": array}), ONEBIT_RECORD_KEY: record})


def decode_reply(content):
    server = ServerEnd()
    message = Message(RecordDict({"arrays": ArrayRecord([MODEL])}), 1, "train")
    (request,) = server.encode_requests([message])
    reply = Message(content, reply_to=message)
    return reply.content["arrays"]["0"].numpy() if server.decode_reply(reply, request) else None


def test_the_golden_bytes_of_format_2_are_decoded_to_the_same_values():
    """Only decoding is pinned, since builds of zlib may write other streams."""
    first, reply, second = map(bytes.fromhex, GOLDEN)
    state = RecordDict()
    for data, row in (
        (first, [0.75390625, -0.37890625, 0.0, 1.50390625]),
        (second, [0.9375, -0.5625, 0.0, 1.6875]),
    ):
        decoded = NodeEnd(state).decode_request(make_content(data))["arrays"]["0"].numpy()
        np.testing.assert_array_equal(decoded, np.tile(row, (40, 10)))
    np.testing.assert_array_equal(decode_reply(make_content(reply)), MODEL + CHANGE)


@given(
    st.lists(st.integers(-1, 1), max_size=30),
    st.lists(st.integers(-(2**31) + 1, 2**31 - 1) | st.integers(-130, 130), max_size=6),
)
@settings(max_examples=cases(50))
def test_integers_are_coded_without_loss(small, large):
    values = np.array(small[:9] + large + small[9:], np.int32)
    reader = entropy.PayloadReader(entropy.pack_integers(values))
    np.testing.assert_array_equal(entropy.read_integers(reader, values.size), values)


@pytest.mark.parametrize("deviation", [0.3, 1, 5, 50])
def test_integers_cost_little_more_than_their_entropy(deviation):
    values = np.rint(np.random.default_rng(0).normal(0, deviation, 50_000)).astype(np.int32)
    shares = np.unique(values, return_counts=True)[1] / values.size
    bits = 8 * len(entropy.pack_integers(values)) / values.size
    assert bits < 0.25 - (shares * np.log2(shares)).sum()


@given(st.integers(0, 2), st.integers(0, 200), st.binary(max_size=3), st.booleans())
@settings(max_examples=cases(100), deadline=None)
def test_damaged_bytes_are_decoded_or_refused(which, position, patch, is_cut):
    data = bytes.fromhex(GOLDEN[which])
    position %= len(data)
    damaged = data[:position] + patch + (b"" if is_cut else data[position + len(patch) :])
    decode_reply(make_content(damaged))
    state = RecordDict()
    NodeEnd(state).decode_request(make_content(bytes.fromhex(GOLDEN[0])))
    with suppress(PayloadError):
        NodeEnd(state).decode_request(make_content(damaged))


@pytest.mark.parametrize(
    ("shape", "dtype"),
    [((2**20, 2**20), "float32"), ((-40, -40), "float32"), ((), "float32"), ((40, 40), "object")],
)
def test_a_reply_with_an_impossible_array_is_left_out(shape, dtype):
    assert decode_reply(make_content(bytes.fromhex(GOLDEN[1]), shape, dtype)) is None


def test_a_block_is_not_inflated_beyond_its_arrays_size():
    data = struct.pack("B", payloads.Form.DEFLATED) + entropy.pack_block(bytes(10**7))
    tracemalloc.start()
    try:
        assert decode_reply(make_content(data)) is None
        assert tracemalloc.get_traced_memory()[1] < 2 * 10**6
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("count", "is_decoded"), [(4, True), (3000, False)])
def test_references_count_towards_the_limit_with_the_size_of_what_was_sent(count, is_decoded):
    content = make_content(struct.pack("<Bi", payloads.Form.RETURNED, 0), shape=(1,))
    content["arrays"].update(dict.fromkeys(map(str, range(count)), content["arrays"]["0"]))
    assert (decode_reply(content) is not None) == is_decoded


LARGE = Array(np.zeros(2**20, "f4"))


def make_repeating_reply(count):
    content = RecordDict({str(number): ArrayRecord({"0": LARGE}) for number in range(count)})
    return Message(content, reply_to=Message(RecordDict(), 1, "evaluate"))


def test_a_node_sends_unchanged_arrays_beyond_the_limit_in_full():
    reply = make_repeating_reply(10)
    omit_unchanged_arrays(reply, {"0": LARGE})
    assert sum(bool(record["0"].data) for record in reply.content.values()) == 2
    restore_unchanged_arrays(reply, {"0": LARGE})
    assert reply.content == make_repeating_reply(10).content


def test_unchanged_arrays_are_not_restored_beyond_the_limit():
    reply = make_repeating_reply(1)
    omit_unchanged_arrays(reply, {"0": LARGE})
    reply.content.update(
        {str(number): ArrayRecord({**reply.content["0"]}) for number in range(100)}
    )
    restore_unchanged_arrays(reply, {"0": LARGE})
    assert sum(bool(record["0"].data) for record in reply.content.values()) == 8


def test_a_bundle_does_not_repeat_an_array_beyond_the_limit():
    packed = bundle.pack_replies({0: make_repeating_reply(10)})
    assert len(bundle.unpack_replies(packed)[0].content) == 10
    head = packed[bundle.BUNDLE_KEY]
    head["index"] = re.sub(r'"up\d+"', '"up0"', head["index"])
    with pytest.raises(PayloadError, match="more than"):
        bundle.unpack_replies(packed)
