"""Checks that the installed Flower behaves as hierfl expects, with a small run in this process."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import flwr
import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from packaging.version import Version

from hierfl.deploy.doctor.finding import DoctorFinding, make_failure, make_ok, make_warning
from hierfl.errors import format_pip_command, sanitize_peer_message
from hierfl.flower import OneBit, onebit
from hierfl.link.base_grid import DEFAULT_RUN_ID
from hierfl.link.flower_compat import TESTED_REQUIREMENT, TESTED_VERSION
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder

UPDATE_DIRECTION = np.tile(np.array([1, -1], dtype=np.float32), 2048)
"""The vector of which all trial updates are multiples, so signs and a scale are exact."""

EXAMPLES_BY_NODE = {"first": 1, "second": 3}
"""Each trial node's number of examples, which is also its multiple of `UPDATE_DIRECTION`."""

TRIAL_ROUNDS = 4
"""Rounds of the trial: the first model is finer than the later ones."""

MAX_BITS_PER_COORDINATE = 2.0
"""The limit of the payload per coordinate: one bit, and room for the scale and a header."""

ROUND_TIMEOUT_S = 10.0
"""How long the strategy waits for the replies of a round."""


class FlowerTrialResult(NamedTuple):
    """The result of the small FedAvg run with which `hierfl doctor` tests Flower.

    Attributes:
        model: the final model, shape of `UPDATE_DIRECTION`; None if no round was aggregated.
        bits_per_coordinate: the payload of the last round per node and coordinate, in the direction
            (up or down) that has more.
    """

    model: np.ndarray | None
    bits_per_coordinate: float


def check_flower_version() -> DoctorFinding:
    """Report the installed Flower version and the newest version that hierfl was tested with."""
    is_newer = Version(flwr.__version__) > Version(TESTED_VERSION)
    installed = f"{flwr.__version__}, which is newer" if is_newer else flwr.__version__
    text = f"{installed}; the newest release that hierfl was tested with is {TESTED_VERSION}"
    return make_ok("Flower", text)


def check_flower_behaviour(*, is_needed: bool) -> DoctorFinding:
    """Run Flower's FedAvg through `OneBit`, and check the model and the payload.

    Args:
        is_needed: whether the topology has a Flower app. If not, a fault is only a warning.
    """
    report = make_failure if is_needed else make_warning
    subject = "Flower's strategies"
    remedy = f"For Flower apps, install a tested version: {format_pip_command(TESTED_REQUIREMENT)}"
    try:
        with _silence_flower_log():
            model, bits = _run_trial()
    except Exception as error:  # an unknown version of Flower can fail in any way
        reason = sanitize_peer_message(f"{type(error).__name__}: {error}")
        return report(subject, f"FedAvg with OneBit has failed: {reason}.", remedy)
    if bits > MAX_BITS_PER_COORDINATE:
        return report(subject, f"OneBit has sent {bits:.1f} bits per coordinate, not 1.", remedy)
    counts = list(EXAMPLES_BY_NODE.values())
    expected = TRIAL_ROUNDS * np.average(counts, weights=counts) * UPDATE_DIRECTION
    if model is None or not np.allclose(model, expected, rtol=0.01):
        return report(subject, "FedAvg with OneBit has not returned the nodes' mean.", remedy)
    return make_ok(
        subject, f"FedAvg with OneBit returns the nodes' mean, {bits:.1f} bits per coordinate"
    )


def _run_trial() -> FlowerTrialResult:
    """Train for `TRIAL_ROUNDS` rounds on a grid in memory."""
    app = ClientApp(mods=[onebit()])
    app.train()(_handle_train_message)
    nodes = {
        name: RequestResponder(
            app, Context(DEFAULT_RUN_ID, node_id, {"name": name}, RecordDict(), {})
        )
        for node_id, name in enumerate(EXAMPLES_BY_NODE, start=1)
    }
    grid = MemoryGrid(nodes)
    totals = []

    def note_traffic(server_round: int, arrays: ArrayRecord) -> None:
        totals.append(grid.ledger.traffic())

    result = OneBit(FedAvg(fraction_evaluate=0.0)).start(
        grid,
        ArrayRecord([np.zeros_like(UPDATE_DIRECTION)]),
        num_rounds=TRIAL_ROUNDS,
        timeout=ROUND_TIMEOUT_S,
        evaluate_fn=note_traffic,
    )
    # The totals are cumulative, so the difference of the last two is the last round.
    before, after = totals[-2:]
    payload = max(after.up.payload - before.up.payload, after.down.payload - before.down.payload)
    arrays = result.arrays.to_numpy_ndarrays()
    return FlowerTrialResult(
        arrays[0] if arrays else None, 8 * payload / (len(nodes) * UPDATE_DIRECTION.size)
    )


def _handle_train_message(message: Message, context: Context) -> Message:
    """Reply with the received model plus the node's multiple of `UPDATE_DIRECTION`."""
    examples = EXAMPLES_BY_NODE[str(context.node_config["name"])]
    (model,) = message.content.array_records["arrays"].to_numpy_ndarrays()
    content = RecordDict()
    content["arrays"] = ArrayRecord([model + examples * UPDATE_DIRECTION])
    content["metrics"] = MetricRecord({"num-examples": examples})
    return Message(content, reply_to=message)


@contextmanager
def _silence_flower_log() -> Iterator[None]:
    """Suppress Flower's log of rounds, which would appear between the findings."""
    logger = logging.getLogger("flwr")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)
