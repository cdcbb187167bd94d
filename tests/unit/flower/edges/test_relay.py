"""Bundles, and averaging at an edge."""

from functools import wraps

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.server import strategy as older
from flwr.serverapp import strategy as newer

from hierfl.errors import PayloadError
from hierfl.flower.edges import bundle
from hierfl.flower.edges.averaging import ReplyAverager
from hierfl.flower.edges.relay_grid import _split_answer
from hierfl.flower.strategy_checks import needs_only_mean
from hierfl.link.flower_compat import count_payload_bytes, ensure_task_identity


@pytest.fixture(autouse=True)
def _identity():
    ensure_task_identity(1)


def make_reply(node, weight, size=1000):
    arrays = [np.random.default_rng(node).normal(size=size), np.array(node)]
    content = {"arrays": ArrayRecord(arrays), "metrics": MetricRecord({"num-examples": weight})}
    return Message(RecordDict(content), reply_to=Message(RecordDict(), node, "train"))


def test_a_model_is_in_a_bundle_once_and_each_message_keeps_its_own_values():
    values = [1, 1.0, True, b"1", [1]]
    contents = [{"a": ArrayRecord([np.ones(99)]), "c": ConfigRecord({"v": v})} for v in values]
    messages = [Message(RecordDict(content), n, "train.fast") for n, content in enumerate(contents)]
    packed = bundle.pack_requests(messages, {})
    assert count_payload_bytes(packed) == count_payload_bytes(messages[3].content)
    for sent, received in zip(messages, bundle.unpack_requests(packed), strict=True):
        assert repr(received.content) == repr(sent.content)
        assert received.metadata.dst_node_id == sent.metadata.dst_node_id


def test_averaged_replies_give_flowers_result_with_one_model_on_the_link():
    replies = [make_reply(node, node) for node in range(5)]
    expected, _ = newer.FedAvg().aggregate_train(1, replies)
    ReplyAverager().average(replies, replies, "num-examples")
    packed = bundle.pack_replies(dict(enumerate(replies)))
    assert count_payload_bytes(packed) < 9000
    found, _ = newer.FedAvg().aggregate_train(1, bundle.unpack_replies(packed).values())
    for name in expected:
        np.testing.assert_allclose(found[name].numpy(), expected[name].numpy())


@pytest.mark.parametrize(("weight", "size"), [(0, 1000), ([1], 1000), (1, 999)])
def test_replies_without_a_mean_are_left_to_the_strategy(weight, size):
    replies = [make_reply(1, 0), make_reply(2, weight, size)]
    ReplyAverager().average(replies, replies, "num-examples")
    assert replies[0].content["arrays"] == make_reply(1, 0).content["arrays"]


def test_only_flowers_own_averaging_is_trusted():
    class Own(older.FedAvg):
        def aggregate_fit(self, *arguments):
            return super().aggregate_fit(*arguments)

    class Disguised(newer.FedAvg):
        @wraps(newer.FedAvg.aggregate_train)
        def aggregate_train(self, *arguments):
            return newer.FedMedian().aggregate_train(*arguments)

    assert not needs_only_mean(Disguised())
    assert all(map(needs_only_mean, [newer.FedAvg(), newer.FedYogi(), older.FedAvgM()]))
    peeking = newer.FedAvg(train_metrics_aggr_fn=lambda contents, key: MetricRecord())
    assert not any(map(needs_only_mean, [Own(), peeking, newer.Krum(), older.FedMedian()]))


@pytest.mark.parametrize("index", ["", "[]", '{"messages": [{"node": "a"}]}', '{"messages": 1}'])
def test_a_malformed_bundle_is_a_payload_error(index):
    with pytest.raises(PayloadError):
        bundle.unpack_replies(RecordDict({bundle.BUNDLE_KEY: ConfigRecord({"index": index})}))


def test_a_damaged_bundle_gives_each_of_its_devices_an_error_with_the_cause():
    requests = [Message(RecordDict(), node, "train") for node in (5, 6)]
    damaged = RecordDict({bundle.BUNDLE_KEY: ConfigRecord({"index": "[]"})})
    sent = Message(damaged, 1, "train")
    replies = list(_split_answer(Message(damaged, reply_to=sent), sent, requests))
    assert [reply.metadata.src_node_id for reply in replies] == [5, 6]
    assert all("its edge has sent" in reply.error.reason for reply in replies)
