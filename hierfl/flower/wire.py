"""What all formats of compression, and the edges, know of a Flower message."""

from __future__ import annotations

from flwr.app import Message

from hierfl.errors import sanitize_peer_message

ONEBIT_RECORD_KEY = "hierfl.onebit"
"""The key of the compression's ConfigRecord in a message's content."""

LACKS_MODEL_ERROR_CODE = 100
"""The error code of a node that needs the whole model. Flower's own codes are below 10."""

CLIPPING_NORM_KEY = "clipping_norm"
"""The key with which Flower's differential privacy tells nodes to clip their updates."""

CLIPPING_KEYS = frozenset({CLIPPING_NORM_KEY, "dpfedavg_clip_norm"})
"""That key, and the one of Flower's older strategies `DPFedAvg...`."""


def is_train_message(message: Message) -> bool:
    """Whether a message is of the category `train`, in which nodes reply with a model."""
    return message.metadata.message_type.partition(".")[0] == "train"


def get_error_reason(reply: Message) -> str:
    """Return the reason in an error reply."""
    return sanitize_peer_message(reply.error.reason or "no reason was given")


def is_missing_model_reply(reply: Message) -> bool:
    """Whether a node replied that it needs the whole model."""
    return reply.has_error() and reply.error.code == LACKS_MODEL_ERROR_CODE
