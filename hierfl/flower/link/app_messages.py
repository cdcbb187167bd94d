"""What a Flower message says of its app: whether it trains, its round, and its privacy."""

from __future__ import annotations

from flwr.app import Message

SECURE_AGGREGATION_KEY = "secaggplus_configs"
"""The record of Flower's SecAgg and SecAgg+, whose mods need the plain arrays."""

SECURE_AGGREGATION_STAGES = 4
"""The batches of messages in one round of SecAgg or SecAgg+."""

CLIPPING_NORM_KEY = "clipping_norm"
"""The key with which Flower's differential privacy tells nodes to clip their updates."""

CLIPPING_KEYS = frozenset({CLIPPING_NORM_KEY, "dpfedavg_clip_norm"})
"""`CLIPPING_NORM_KEY`, and the corresponding key of Flower's older strategies `DPFedAvg...`."""

STRATEGY_PRIVACY = "the strategy's differential privacy"


def is_train_message(message: Message) -> bool:
    """Whether a message is of the category `train`, in which nodes reply with a model."""
    return message.metadata.message_type.partition(".")[0] == "train"


def find_server_round(message: Message) -> int | None:
    """Return the round number in a message's config or group id; None if it has none."""
    for record in message.content.config_records.values():
        if isinstance(number := record.get("server-round"), int):
            return number
    group = message.metadata.group_id  # of Flower's older ServerApps
    return int(group) if group.isdecimal() and len(group) < 100 else None


def begins_secure_aggregation(message: Message) -> bool:
    """Whether a message, or a bundle of them, asks nodes to make their keys for SecAgg+."""
    return _find_secure_stage(message) == "setup"


def needs_further_secure_stage(message: Message) -> bool:
    """Whether a message, or a bundle of them, has a stage of SecAgg+ that is not the last."""
    return _find_secure_stage(message) not in (None, "unmask")


def _find_secure_stage(message: Message) -> object:
    records = message.content.config_records.items()
    return next(
        (record.get("stage") for key, record in records if key.endswith(SECURE_AGGREGATION_KEY)),
        None,
    )


def find_privacy_mechanism(message: Message) -> str:
    """Return the mechanism with which a message asks its node to protect the reply; else ""."""
    # The bundle for an edge that relays has a number before each key.
    if any(key.endswith(SECURE_AGGREGATION_KEY) for key in message.content):
        return "SecAgg+"
    configs = message.content.config_records.values()
    is_clipped = any(key in config for config in configs for key in CLIPPING_KEYS)
    return STRATEGY_PRIVACY if is_clipped else ""
