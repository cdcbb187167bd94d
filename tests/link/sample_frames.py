"""A fixed sample of each kind of frame and message; the golden files hold their bytes."""

from __future__ import annotations

from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.app.message import make_message
from flwr.app.metadata import Metadata

from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.flower_compat import MessageSerializer, content_to_bytes, message_to_bytes
from hierfl.link.frame_writer import FrameWriter
from hierfl.link.frames import WireFrame
from hierfl.numerics.vote import SignVectorSum
from hierfl.protocol.messages import (
    Base,
    BaseAck,
    MessageContent,
    OutOfSync,
    Redo,
    Redone,
    Report,
    Round,
    to_record_dict,
)

BITS = bytes(range(7, 250, 11))
CONTENTS: dict[str, MessageContent] = {
    "base-whole": Base(lr=0x3B03126F, model=BITS * 4, layout='[["w", [22]]]', buffers=BITS),
    "base-first": Base(lr=0x3B03126F, first="0f" * 32, buffers=BITS),
    "base-change": Base(lr=0x3B03126F, change=BITS, edges=BITS[::2]),
    "base-ack": BaseAck("0f" * 32, 60000, b"", [1, 2, 3, 4, 5, 2**40], [0, 1, 0, 2]),
    "base-ack-device": BaseAck("0f" * 32, 10000),
    "base-ack-opening": BaseAck("0f" * 32, 10000, BITS),
    "round": Round(),
    "round-opening": Round(BITS),
    "redo": Redo(30000, 3, [BITS, BITS[::-1]], BITS),
    "redone": Redone(),
    "out-of-sync": OutOfSync(12, 5),
    "report": Report(BITS, 450000, 0.125, 3, BITS, 1.5, [6, 5, 4, 3, 2, 1]),
}

STEPS: dict[str, Any] = {
    "request-first": pb.StepRequest(round=12, step=1, examples=30000, devices=3),
    "request-opening": pb.StepRequest(round=12, step=1, examples=30000, devices=3, opening=BITS),
    "request": pb.StepRequest(round=12, step=10, after=7, decisions=[BITS, BITS[::-1]]),
    "ballot": pb.Ballot(round=12, step=10, ballot=BITS, loss=0.6931471805599453),
    "ballot-last": pb.Ballot(round=12, step=15, ballot=BITS, loss=0.25, buffers=BITS * 2),
    "ballot-abstains": pb.Ballot(round=12, step=10, abstains="a gradient of w is not finite"),
    "out-of-sync": pb.OutOfSync(round=12, applied=5),
    "failure": pb.Failure(reason="RuntimeError: battery"),
    "optimizer-ballot": pb.Ballot(
        optimizer=pb.OptimizerBallot(
            ticket=7, number=1, rule="mean", layout='[["0",[9]]]', checksum=5, tensors=[BITS, b""]
        )
    ),
    "optimizer-decision": pb.StepRequest(
        step=2,
        decisions=[BITS, b""],
        optimizer=pb.OptimizerDecision(ticket=9, voters=3, position=1, notice="late"),
    ),
}


def metadata(reply: bool) -> Metadata:
    """Return metadata that depend on no clock and no chance."""
    return Metadata(
        run_id=1,
        message_id="" if reply else "0123abcd-17",
        src_node_id=2 if reply else 0,
        dst_node_id=0 if reply else 2,
        reply_to_message_id="0123abcd-17" if reply else "",
        group_id="12",
        created_at=1700000000.25,
        ttl=43200.0,
        message_type="train.base",
        src_task_id=None if reply else 0,
        dst_task_id=0 if reply else None,
    )


def stock() -> Message:
    """Return a message as a stock Flower app would send it."""
    values = np.arange(6, dtype="<f4").reshape(2, 3)
    array = Array("float32", (2, 3), "numpy.ndarray", b"\x93NUMPY\x01\x00" + values.tobytes())
    content = RecordDict(
        {
            "arrays": ArrayRecord({"0": array}),
            "metrics": MetricRecord({"num-examples": 10, "loss": 0.5, "both": [1.5, 2.5]}),
            "config": ConfigRecord(
                {"flag": True, "flags": [False, True], "n": -3, "big": 2**63, "texts": ["ä", ""]}
            ),
        }
    )
    return make_message(metadata(True), content)


MESSAGES = {
    "request": make_message(metadata(False), to_record_dict(CONTENTS["base-change"])),
    "answer": make_message(metadata(True), to_record_dict(CONTENTS["base-ack-device"])),
    "failure": make_message(metadata(True), error=Error(2, "ValueError: no such thing")),
    "stock": stock(),
}
HELLO = pb.Hello(name="east-1", protocol=9, run="6f" * 16, model="0a" * 32, plan="0b" * 32)
WELCOME = pb.Welcome(run="6f" * 16, node_id=2, model="0a" * 32, max_frame=4 * 98442 + 65536)
GOODBYES = {
    "done": (pb.Goodbye.DONE, "the run is done"),
    "refused": (pb.Goodbye.REFUSED, "no child of this node is called 'x', only a"),
    "busy": (pb.Goodbye.BUSY, "east-1 is attached already"),
    "failed": (pb.Goodbye.FAILED, "east-2: no room"),
    "breach": (pb.Goodbye.BREACH, "it sent 3 bytes that are no frame"),
}
PROGRESS = b'{"round": 3, "step": 15}'


def long_message() -> WireFrame:
    """Return the frame of a message whose payload follows it."""
    whole = Base(lr=0x3B03126F, model=bytes(70_000), layout='[["w", [17500]]]', buffers=BITS)
    frame, size = MessageSerializer().serialize(
        make_message(metadata(False), to_record_dict(whole))
    )
    assert size == sum(map(len, frame.payloads)) == 70_000 + len(BITS)
    return frame


def bundle() -> bytes:
    """Return what a process with three devices sends: two ballots as a sum, and a failure."""
    writer = FrameWriter(1000, lambda: SignVectorSum(8 * len(BITS)))
    for stream, name in enumerate(("ballot", "failure", "ballot"), 1):
        writer.put_answer(stream, STEPS[name])
    return b"".join(writer._drain_queue())  # two bundles in a row are one with the parts of both


def encode_hello_without_release() -> bytes:
    """Return the frame of `HELLO`, whose bytes must not change with each release."""
    data = frames.encode_hello(HELLO.name, run=HELLO.run, model=HELLO.model, plan=HELLO.plan)
    frame = frames.parse_frame(data)
    frame.hello.release = ""
    return frame.SerializeToString()


BYTES: dict[str, bytes] = {
    "hello": encode_hello_without_release(),
    "welcome": frames.encode_welcome(
        run=WELCOME.run, node_id=2, model=WELCOME.model, max_frame=WELCOME.max_frame
    ),
    "progress": frames.encode_progress(PROGRESS),
    **{f"step-{name}": frames.encode_step_frame(STEPS[name]) for name in STEPS},
    **{f"goodbye-{name}": frames.encode_goodbye(*GOODBYES[name]) for name in GOODBYES},
    **{
        f"content-{name}": content_to_bytes(to_record_dict(content))
        for name, content in CONTENTS.items()
    },
    **{
        f"message-{name}": frames.encode_message(message_to_bytes(m))
        for name, m in MESSAGES.items()
    },
    "long-message": long_message().data,
    "bundle": bundle(),
}
