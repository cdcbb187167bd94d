"""nodes.csv for scripts: what clients and edges measure, and how the server records it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from numbers import Real
from pathlib import Path
from typing import Self

from flwr.app import Message

from hierfl.config import CLOUD
from hierfl.config.types import MAX_WATTS
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.flower.scripts.open_grid import OpenGrid, parse_caller
from hierfl.link.usage_ledger import UsageLedger
from hierfl.runs.node_recorder import NodeRecorder, PhaseEnergy
from hierfl.runs.node_table import EVALUATE_PHASE, TRAIN_PHASE, format_node_rows
from hierfl.telemetry.costs import ProcessCostReporter
from hierfl.telemetry.progress import CostsMessage


@dataclass(frozen=True)
class PowerSettings:
    """How a script's process learns its power, as with the keys `meter` and `watts` of a topology.

    Attributes:
        meter: a shell command that prints the watts; None: the machine's sensors are read.
        watts: the power of a busy CPU core, for an estimate where nothing is measured.

    Raises:
        ConfigError: if a value is invalid.
    """

    meter: str | None = None
    watts: float | None = None

    def __post_init__(self) -> None:
        if self.meter is not None and not (isinstance(self.meter, str) and self.meter.strip()):
            raise ConfigError("meter", "it should be a shell command that prints the watts")
        watts: object = self.watts
        if watts is not None and not (isinstance(watts, Real) and 0 < float(watts) <= MAX_WATTS):
            raise ConfigError("watts", f"it should be a number above 0, up to {MAX_WATTS:,.0f}")


class ScriptSensors:
    """A context in which a script's process reads its sensors, once `start` has been called.

    Args:
        name: the node's name on its link.
        power: the meter, or the estimate.
        send: gets each reading of measured power, every few seconds.
        below: the ledger of the node's children; None: it is a client.

    Attributes:
        usage: measures the node's replies.
    """

    def __init__(
        self,
        name: str,
        power: PowerSettings,
        send: Callable[[CostsMessage], None],
        below: UsageLedger | None = None,
    ) -> None:
        watts = {} if power.watts is None else {name: float(power.watts)}
        meters = {} if power.meter is None else {name: power.meter}
        self._reporter = ProcessCostReporter([name], watts, meters, self._send_power)
        self.usage = self._reporter.make_usage_reporter(name, below)
        self._send = send
        self._resources = ExitStack()
        self._has_started = False

    def start(self) -> None:
        """Begin to read the sensors, unless that has happened already."""
        if not self._has_started:
            self._has_started = True
            self._resources.enter_context(self._reporter)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._resources.close()

    def _send_power(self, name: str, message: CostsMessage) -> None:
        cost = message.costs[name]
        if "watts" in cost and cost.get("source") != "estimate":  # replies carry all the rest
            self._send(CostsMessage({name: {"watts": cost["watts"]}}))


@contextmanager
def record_nodes(
    grid: OpenGrid, path: str | os.PathLike[str] | None, power: PowerSettings
) -> Iterator[Callable[[], None]]:
    """Write the rounds of a server's grid to a nodes.csv; open the grid inside this context.

    If `path` is None, nothing is measured.

    Yields:
        A function that creates or empties the file. Call it once the grid is open, so that a second
        server at the same address leaves the file of the first alone. It raises ConfigError if the
        file cannot be written.
    """
    if path is None:
        yield lambda: None
        return
    if not isinstance(path, str | os.PathLike):
        raise ConfigError(
            "nodes_csv", f"it should be the path of a file, such as {RunFiles.NODES!r}"
        )
    file = Path(path).absolute()  # the script may change its working folder
    ledger = grid.link.roster.usage
    energy = PhaseEnergy()

    def record_power(message: CostsMessage) -> None:
        energy.record_costs(message.costs)

    def create_file() -> None:
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(format_node_rows([], with_header=True))
        except OSError as error:
            raise ConfigError("nodes_csv", f"cannot write {file}: {error.strerror}") from None

    with ScriptSensors(CLOUD, power, record_power, ledger) as sensors:
        recorder = NodeRecorder(file, ledger, sensors.usage, energy, _get_role)
        grid.record_usage(record_power, lambda messages: _enter_phase(recorder, messages))
        sensors.start()
        try:
            yield create_file
        finally:
            recorder.finish_phase()


def _get_role(name: str) -> str:
    return "cloud" if (caller := parse_caller(name)) is None else caller.role


def _enter_phase(recorder: NodeRecorder, messages: Sequence[Message]) -> None:
    """Begin the phase of some messages; others, such as `get_properties`, are part of any phase."""
    metadata = messages[0].metadata
    name = metadata.message_type
    if name not in (TRAIN_PHASE, EVALUATE_PHASE):
        return
    if metadata.group_id.isdecimal():
        recorder.enter_phase(int(metadata.group_id), name)
    else:  # a user's `Server` need not name its rounds
        round_, last_name = recorder.phase or (0, EVALUATE_PHASE)
        is_next_round = (last_name, name) == (EVALUATE_PHASE, TRAIN_PHASE)
        recorder.enter_phase(round_ + is_next_round, name)
