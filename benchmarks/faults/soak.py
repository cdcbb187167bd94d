"""A soak test: the demo runs while its nodes are killed, stopped, disconnected and restarted.

Phases with random faults alternate with calm phases. A calm phase begins when all nodes have taken
part in complete rounds again. Then the memory and the open files of each process are sampled, and
compared with those in earlier calm phases. At the end, the launcher is killed, and the cloud's last
checkpoint is compared with a run in one process without faults.

    python -m benchmarks.faults.soak [--seconds 600] [--seed 1] [--dataset digits] [--topology FILE]
                              [--failover]

The test checks that no round is lost, that the model has the same bits as in the run without
faults, that the memory grows by less than 5% after a process's first minute, that the number of
open files is constant, and that no process remains. Otherwise the exit code is 1, and the run
folder is kept.

With `--failover`, each phase with faults also loses an edge. Moved devices change the model, so the
test then checks instead that devices have moved, that no round has more votes than there are
devices, and that all devices are back at their own edges in each calm phase.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import count, islice
from pathlib import Path

from benchmarks.common.run_folder import ENVIRONMENT, faults, last_round, metrics, undisturbed
from benchmarks.common.run_nodes import Life, Node, find_process, living, sample, send
from benchmarks.common.wires import Wire
from benchmarks.faults.soak_faults import (
    FAILOVER_AFTER_S,
    HEARTBEAT_S,
    FaultInjector,
    add_lost_edges,
    ends,
    schedule,
)
from benchmarks.faults.soak_report import Findings, broken, table
from hierfl.checkpoint.state import Checkpoint
from hierfl.checkpoint.store import CheckpointStore
from hierfl.config import CLOUD, Config, load_config
from hierfl.errors import HierflError, format_error
from hierfl.link.traffic import FaultCounts
from hierfl.planning.plan import resolve_config
from hierfl.process.manager import LOG_TAIL_LINES, quote_log_lines
from hierfl.process.ports import PortReservations
from hierfl.protocol.vectors import hash_model
from hierfl.runs.folder import claim_run_folder

FOREVER = 10**9
"""More rounds than any soak test can run."""

STORM = 8
"""The number of faults between two calm phases."""

SAMPLES = 5
EVERY_S = 1.0
"""The number of samples in a calm phase, and the seconds between them."""

SETTLED = 4
"""The number of rounds after the last fault until all nodes take part again."""

PATIENCE_S = 120.0
"""The time limit for these rounds in seconds."""

LOG = "launcher.log"

GOODBYE_S = 10.0
"""The time limit for all nodes to end after their launcher, in seconds."""


class Stalled(Exception):
    """The run has ended, or makes no progress."""


@dataclass
class Soak:
    """A run with faults.

    Attributes:
        config: the federation, with fixed addresses.
        out: its run folder, which has the configuration.
        launcher: the process that runs the federation.
        injector: applies the faults.
        lives: the samples of each process.
        trouble: unexpected observations.
    """

    config: Config
    out: Path
    launcher: subprocess.Popen[bytes]
    injector: FaultInjector
    lives: dict[Node, Life] = field(default_factory=dict)
    trouble: list[str] = field(default_factory=list)

    async def run(self, seconds: float, seed: int) -> None:
        """Alternate calm phases and faults for at least `seconds` s; end with a calm phase."""
        end = time.monotonic() + seconds
        drawn = schedule(seed, names(self.config))
        if self.config.failover is not None:
            drawn = add_lost_edges(drawn, [*self.config.tree.clusters], STORM)
        try:
            await self._calm(0)
            for number in count(1):
                async with asyncio.TaskGroup() as storm:
                    for fault in islice(drawn, STORM):
                        await asyncio.sleep(fault.gap)
                        storm.create_task(self.injector.do(fault))
                await self._calm(number)
                if time.monotonic() >= end:
                    break
        except Stalled as stalled:
            self.trouble.append(str(stalled))
        if self.config.failover is not None:
            self._check_moves()

    def _check_moves(self) -> None:
        lines = metrics(self.out)
        print(f"devices were away in {sum('away' in line for line in lines)} rounds", flush=True)
        if not any("away" in line for line in lines):
            self.trouble.append("no device has moved")
        for line in lines:
            if sum(line["quorum"].values()) > len(self.config.tree.devices):
                self.trouble.append(f"round {line['round']} has too many votes: {line['quorum']}")

    def _are_all_at_home(self) -> bool:
        """Return whether each edge had all its own devices, and no others, in the last round."""
        sizes = {edge: len(devices) for edge, devices in self.config.tree.clusters.items()}
        last = metrics(self.out)[-1]
        return self.config.failover is None or (last["quorum"] == sizes and "away" not in last)

    async def _calm(self, number: int) -> None:
        await self._settle()
        if self.config.failover is not None:  # until the streams to other edges are closed
            await asyncio.sleep(3 * self.config.failover.after)
        for _ in range(SAMPLES):
            here = living(self.out)
            if sorted(node.name for node in here) != sorted(names(self.config)):
                self.trouble.append(
                    f"unexpected processes without faults: {', '.join(map(str, here))}"
                )
            for node in here:
                if (what := sample(node)) is not None:
                    self.lives.setdefault(node, Life()).add(number, what)
            await asyncio.sleep(EVERY_S)

    async def _settle(self) -> None:
        """Wait for some rounds after the last fault."""
        goal = last_round(self.out) + SETTLED
        limit = time.monotonic() + PATIENCE_S
        while last_round(self.out) < goal or not self._are_all_at_home():
            if self.launcher.poll() is not None:
                code = self.launcher.returncode
                log = (self.out / LOG).read_bytes()
                end = quote_log_lines(b"".join(log.splitlines(keepends=True)[-LOG_TAIL_LINES:]))
                raise Stalled(f"the run ended by itself with exit code {code}:\n{end}")
            if time.monotonic() > limit:
                raise Stalled(f"round {goal} is not done {PATIENCE_S:.0f} s after the last fault")
            await asyncio.sleep(0.1)


@asynccontextmanager
async def launched(config: Config, out: Path) -> AsyncIterator[Soak]:
    """Run a federation whose children connect through proxies, within the block."""
    parents = {name: config.tree.parent_of(name) for name in names(config) if name != CLOUD}
    listens = {CLOUD: config.cloud.address} | {edge.name: edge.address for edge in config.edges}
    wires = {child: Wire(listens[parent]) for child, parent in parents.items()}
    dials = [f"{child}={await wire.open()}" for child, wire in wires.items()]
    with (out / LOG).open("wb") as log:
        launcher = subprocess.Popen(  # noqa: ASYNC220  (nothing else runs yet)
            [sys.executable, "-m", "benchmarks.common.wired_launch", str(out), *dials],
            stdout=log,
            stderr=log,
            env=ENVIRONMENT,
        )
    try:
        yield Soak(config, out, launcher, FaultInjector(out, wires, parents))
    finally:
        launcher.kill()
        launcher.wait()
        for wire in wires.values():
            await wire.close()


async def orphans(out: Path) -> list[Node]:
    """Return the nodes that do not end within the time limit, and kill them."""
    limit = time.monotonic() + GOODBYE_S
    left = []
    for node in living(out):
        process = find_process(node)
        if process and not await ends(process, max(0.0, limit - time.monotonic())):
            left.append(node)
            send(process, signal.SIGKILL)
    return left


def _last(folder: Path, name: str) -> Checkpoint | None:
    """Return a node's last checkpoint."""
    store = CheckpointStore(folder, name)
    run = store.find_current_run()
    return store.open_run(run).read_last() if run else None


async def disturbed(config: Config, out: Path, seconds: float, seed: int) -> Findings:
    """Run the federation with faults, then the same rounds without."""
    begin = time.monotonic()
    async with launched(config, out) as soak:
        await soak.run(seconds, seed)
        ran = time.monotonic() - begin
    left = await orphans(out)
    last = [_last(out / "checkpoints", name) for name in (CLOUD, *config.tree.clusters)]
    kept = last[0]
    if kept is None or kept.round < 2:
        raise SystemExit(
            "\n".join([f"no round was finished; the run folder is {out}", *soak.trouble])
        )
    hashes = [hash_model(kept.arrays["base"])]
    if config.failover is None:
        rounds = kept.round - 1
        print(f"{ran:.0f} s have passed; repeating {rounds} rounds without faults", flush=True)
        hashes.append(undisturbed(out, rounds))
    return Findings(
        config=config,
        seconds=ran,
        trouble=soak.trouble,
        rounds=[line["round"] for line in metrics(out)],
        kept=kept.round,
        struck=soak.injector.struck,
        missed=soak.injector.missed,
        unresponsive=soak.injector.unresponsive,
        survived=sum(map(faults, filter(None, last)), FaultCounts()),
        lives=soak.lives,
        orphans=left,
        hashes=tuple(hashes),
    )


def names(config: Config) -> list[str]:
    """Return the names of all nodes."""
    tree = config.tree.clusters
    return [CLOUD, *tree, *(device for devices in tree.values() for device in devices)]


def federation(
    topology: Path | None, dataset: str, ports: PortReservations, failover: bool = False
) -> Config:
    """Return a configuration without an end, with fixed addresses."""
    sets = [
        f"data.dataset={dataset}",
        "restart=always",
        "runtime=process",
        "algorithm.schedule=constant",
        f"algorithm.rounds={FOREVER}",
    ]
    if topology is None:  # the demo
        sets.append("algorithm.name=hier-signsgd")
    if failover:
        sets += [f"failover.after={FAILOVER_AFTER_S}", f"quorum.heartbeat={HEARTBEAT_S}"]
    plain = load_config(topology, sets)
    listens = {"cloud": plain.cloud.address}
    listens |= {f"edges.{edge.name}": edge.address for edge in plain.edges}
    sets += [
        f"{key}.address={ports.reserve_port(key, address)}" for key, address in listens.items()
    ]
    return resolve_config(load_config(topology, sets))


def main() -> int:
    """Run the soak test, print the table, and return the exit code."""
    parser = argparse.ArgumentParser(prog="benchmarks.faults.soak")
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--seed", type=int, default=1, help="the seed of the faults")
    parser.add_argument("--topology", type=Path, help="default: the demo's")
    parser.add_argument("--dataset", default="fashion-mnist")
    parser.add_argument("--failover", action="store_true", help="also lose edges")
    asked = parser.parse_args()
    out = Path(tempfile.mkdtemp(prefix="soak-"))
    try:
        with PortReservations() as ports:
            config = federation(asked.topology, asked.dataset, ports, asked.failover)
            with claim_run_folder(config, out):
                found = asyncio.run(disturbed(config, out, asked.seconds, asked.seed))
    except HierflError as error:
        print(format_error(error), file=sys.stderr)
        return error.exit_code
    print(table(found))
    problems = broken(found)
    for problem in problems:
        print(f"FAILED: {problem}")
    if problems:
        print(f"the run folder is {out}")
        return 1
    shutil.rmtree(out)
    return 0


if __name__ == "__main__":
    sys.exit(main())
