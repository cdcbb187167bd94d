"""Makes the cloud's run fail, with the reason, when the edge tier refuses an app.

An error reply is not enough: Flower's strategies go on without the node and complete the run with
an untrained model, and the strategies of the older interface do not even log the reason. hierfl has
no code in the cloud's ServerApp, and `flwr stop` takes no reason and may need an account. So the
edge replies with arrays that cannot be read, and whose exception quotes the reason.
"""

from __future__ import annotations

from io import BytesIO

from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Error,
    Message,
    MetricRecord,
    RecordDict,
)
from numpy.lib.format import write_array_header_1_0

from hierfl.errors import HierflError
from hierfl.flower.link.app_messages import is_train_message
from hierfl.flower.older_messages import convert_to_result, is_older_request
from hierfl.flower.strategy_checks import DEFAULT_WEIGHT_KEY

REFUSAL_ERROR_CODE = 110
"""The code of an error reply that every later round of the app would get too."""

REFUSED_STATE_KEY = "hierfl.refused"
"""The key in an edge's `context.state` which shows that the edge has sent a refusal."""

MAX_REASON_CHARS = 900
"""NumPy does not parse headers above 10,000 bytes, and a character's escape takes up to 11."""


def describe_refusal(error: HierflError) -> str:
    """Return an error and its remedy as the reason of a reply."""
    return f"hierfl's edge tier refuses this app: {error.message}. {error.hint or ''}".strip()


def make_refusal_reply(message: Message, context: Context, reason: str) -> Message:
    """Return the reply of an edge that cannot run the app."""
    is_older = is_older_request(message)
    is_first = REFUSED_STATE_KEY not in context.state
    context.state[REFUSED_STATE_KEY] = ConfigRecord({"reason": reason})
    # The Message API gets one error first, which it logs: its strategy may reject the reply below
    # before reading the arrays, for lack of its own weight key.
    if not is_train_message(message) or (is_first and not is_older):
        return Message(Error(REFUSAL_ERROR_CODE, reason), reply_to=message)
    key, model = next(iter(message.content.array_records.items()), ("arrays", ArrayRecord()))
    arrays = ArrayRecord({name: _make_unreadable_array(reason) for name in [*model] or ["0"]})
    metrics = MetricRecord({DEFAULT_WEIGHT_KEY: 1})
    content = RecordDict({"fitres.parameters" if is_older else key: arrays, "metrics": metrics})
    if is_older:
        content = convert_to_result(content, DEFAULT_WEIGHT_KEY)
    return Message(content, reply_to=message)


def _make_unreadable_array(reason: str) -> Array:
    """Return an array with `reason` in place of its dtype, which NumPy's ValueError quotes."""
    # At a comma, NumPy would split the text into several dtypes, and quote only one.
    text = reason[:MAX_REASON_CHARS].replace(",", "").encode("ascii", "backslashreplace").decode()
    data = BytesIO()
    write_array_header_1_0(data, {"descr": text, "fortran_order": False, "shape": (1,)})
    return Array("float32", (1,), "numpy.ndarray", data.getvalue())
