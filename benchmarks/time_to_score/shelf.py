"""Puts the emulated machines and links of one real run together."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from statistics import fmean

from benchmarks.time_to_score.channel import SharedChannel
from benchmarks.time_to_score.conditions import DEVICES, EDGES, LINKS, PI_GRADIENT_S, Cell
from benchmarks.time_to_score.links import PacedWire
from benchmarks.time_to_score.slow_nodes import SlowMachine, WorkMeter
from hierfl.config import CLOUD, Config
from hierfl.numerics.rng import make_keyed_generator


class Shelf:
    """The slow machines of one run, and the links between them.

    Args:
        config: has the nodes' addresses, and the seed of the links' delays.
        cell: the conditions.
        folder: gets the file of each node's `WorkMeter`.
        has_edges: False if all devices talk to the cloud, which is then Flower's server.
        usual_cpu_s: this machine's CPU seconds for a gradient of the usual batch. If infinite,
            only gradients take time.

    Attributes:
        channels: the channel of each edge's devices.
        machines: the machine of each node that is slower than this machine.
        wires: the link of each of `DEVICES`.
    """

    def __init__(
        self, config: Config, cell: Cell, folder: Path, has_edges: bool, usual_cpu_s: float
    ) -> None:
        self._usual_cpu_s = usual_cpu_s
        link = LINKS[cell.link]
        usual_s = dict(zip(DEVICES, cell.usual_gradient_s, strict=True))
        if cell.parent == "pi":
            usual_s |= dict.fromkeys(EDGES if has_edges else [CLOUD], PI_GRADIENT_S)
        self._meters = {name: WorkMeter(folder, name) for name in usual_s}
        self.machines = {
            name: SlowMachine(
                meter.read_work, partial(self._find_slowdown, usual_s[name]), name not in DEVICES
            )
            for name, meter in self._meters.items()
        }
        self.channels = {edge: SharedChannel(link.rate_bps) for edge in EDGES}
        self.wires = []
        for name in DEVICES:
            edge = config.tree.parent_of(name)
            parent = edge if has_edges else CLOUD
            draws = make_keyed_generator(config.seed, name, 0, 0, "link")
            ends = (self.machines[name], self.machines.get(parent))
            address = config.address_of(parent)
            self.wires.append(PacedWire(address, link, self.channels[edge], draws, ends))

    def measure_gradient_cpu_s(self) -> float:
        """Return this machine's CPU seconds for the devices' latest gradients."""
        return fmean(self._meters[name].gradient_cpu_s for name in DEVICES)

    def _find_slowdown(self, usual_s: float) -> float:
        # Until the first gradient, the nodes import modules and load data, which is off the clock.
        if not any(meter.gradient_cpu_s for meter in self._meters.values()):
            return 0.0
        return usual_s / self._usual_cpu_s
