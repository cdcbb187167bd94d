"""The Flower mod for nodes: it decodes a request's arrays, and encodes the reply's arrays."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from flwr.app import Context, Error, Message, RecordDict

from hierfl.errors import PayloadError
from hierfl.flower.compression.flat.mod import ClientAppHandler, run_flat_mod
from hierfl.flower.compression.node_end import NodeEnd
from hierfl.flower.compression.payloads import FORMAT, LACKS_ARRAYS_REASON, is_compressed
from hierfl.flower.compression.refusals import make_other_format_error
from hierfl.flower.link.app_messages import is_train_message
from hierfl.flower.wire import LACKS_MODEL_ERROR_CODE, ONEBIT_RECORD_KEY

log = logging.getLogger(__name__)

ClientAppMod = Callable[[Message, Context, ClientAppHandler], Message]


def onebit() -> ClientAppMod:
    """Return the mod for a ClientApp whose ServerApp has its strategy in `Compressed` or `OneBit`.

    The app gets and returns whole arrays, of any number, shape and dtype. The mod keeps the arrays
    that it has received and the rounding errors of its last reply in `context.state`, where the app
    and later mods do not see them. Messages of a ServerApp without compression are not changed.
    """
    return _run_onebit_mod


def _run_onebit_mod(message: Message, context: Context, call_next: ClientAppHandler) -> Message:
    call_app = partial(_call_without_own_state, call_next)
    if not is_compressed(message.content):
        _check_flat_format(message.content)
        return run_flat_mod(message, context, call_app)
    state = _pop_own_state(context)
    try:
        node = NodeEnd(state)
        try:
            decoded = node.decode_request(message.content)
        except PayloadError as error:
            reason = f"{LACKS_ARRAYS_REASON}: {error}"
            log.info("%s", reason)
            return Message(Error(LACKS_MODEL_ERROR_CODE, reason), reply_to=message)
        del message.content[ONEBIT_RECORD_KEY]
        # In place: a mod around this one that clips or adds noise, such as LocalDpMod, has kept the
        # record. It then works on true values, or fails on a compressed array of the reply.
        for key, record in decoded.array_records.items():
            message.content.array_records[key].update(record)
        may_round = is_train_message(message)
        reply = call_next(message, context)
        if isinstance(reply, Message) and reply.has_content():
            reply.content = node.encode_reply(reply.content, may_round=may_round)
        return reply
    finally:
        context.state.update(state)


def _check_flat_format(content: RecordDict) -> None:
    """Raise ConfigError if a request is compressed, but not in the flat format of this mod."""
    record = content.config_records.get(ONEBIT_RECORD_KEY)
    if record is None or ("format" not in record and "finest" in record):
        return
    number = record.get("format")
    if isinstance(number, int) and number > FORMAT:
        raise make_other_format_error("the server", "at this node")
    raise make_other_format_error("the server", "at the server")


def _call_without_own_state(
    call_next: ClientAppHandler, message: Message, context: Context
) -> Message:
    state = _pop_own_state(context)
    try:
        return call_next(message, context)
    finally:
        context.state.update(state)


def _pop_own_state(context: Context) -> RecordDict:
    keys = [key for key in context.state if key.startswith(ONEBIT_RECORD_KEY)]
    return RecordDict({key: context.state.pop(key) for key in keys})
