"""What `OneBit` sends to nodes that take part only now and then."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, RecordDict

from hierfl.flower import onebit
from hierfl.flower.compression.flat.compressor import ModelCompressor
from hierfl.flower.compression.strategy_messages import StrategyMessages
from hierfl.link.flower_compat import MessageSerializer, ensure_task_identity, frame_to_message


@pytest.mark.parametrize(("sample", "nodes"), [(1, 100), (2, 10), (4, 5)])
def test_no_message_exceeds_float32_and_later_rounds_need_about_8_bits(sample, nodes):
    ensure_task_identity(1)
    rng = np.random.default_rng(0)
    model = [rng.normal(size=8192).astype("f4"), rng.normal(0, 1e-3, 2048).astype("f4")]
    float32 = sum(len(array.data) for array in ArrayRecord(model).values())
    compressor = StrategyMessages(ModelCompressor("sign", "sign"))
    contexts = [Context(1, node, {}, RecordDict(), {}) for node in range(nodes)]

    def check_model(message, context):
        for got, exact in zip(message.content["a"].to_numpy_ndarrays(), model, strict=True):
            assert np.linalg.norm(got - exact) < 0.03 * np.linalg.norm(exact)
        return Message(RecordDict(), reply_to=message)

    for number in range(12):
        content = RecordDict({"a": ArrayRecord(model)})
        chosen = rng.choice(nodes, sample, replace=False).tolist()
        sizes = []
        for message in compressor.compress(Message(content, node, "evaluate") for node in chosen):
            frame, size = MessageSerializer().serialize(message)
            sizes.append(size)
            context = contexts[message.metadata.dst_node_id]
            reply = onebit()(frame_to_message(frame), context, check_model)
            assert not compressor.decompress([reply])[0].has_error()
        assert max(sizes) <= float32
        assert not number or np.mean(sizes) < float32 / 3.7
        model = [
            array + rng.normal(0, array.std() / 100, array.size).astype("f4") for array in model
        ]
