"""Runs schedules of faults: `python -m tests.simulator 0-199 crashing-edge`.

A schedule that fails prints its seed and its timeline. The same seed repeats it exactly.
"""

from __future__ import annotations

import argparse
import gc
import importlib
import os
import pickle
import sys
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from tests.simulator.system import SYSTEM

if TYPE_CHECKING:
    from tests.simulator.simulation import Outcome, Simulator

BATCH_SIZE = 25
"""Schedules per forked process. The threads of killed nodes are freed only by its end."""


def expand_ranges(arguments: Sequence[str]) -> Iterator[str]:
    """Yield names and seeds; "3-5" stands for 3, 4 and 5."""
    for argument in arguments:
        first, _, last = argument.partition("-")
        if last.isdecimal():
            yield from map(str, range(int(first), int(last) + 1))
        else:
            yield argument


def run_batch(simulator: Simulator, names: Sequence[str]) -> Iterator[Outcome]:
    """Run schedules in a forked process."""
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        try:
            os.close(reader)
            with open(writer, "wb", buffering=0) as pipe:
                for name in names:
                    pickle.dump(simulator.run(name), pipe)
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as pipe:
        yield from (pickle.load(pipe) for _ in names)
    os.waitpid(child, 0)


def load_simulator() -> Simulator:
    """Import hierfl on the virtual system."""
    gc.disable()  # a collection would finalize objects at moments that no seed decides
    os.environ["FLWR_TELEMETRY_ENABLED"] = "0"
    for library in ("torch", "grpc.aio", "flwr.serverapp", "concurrent.futures.thread"):
        importlib.import_module(library)  # they keep the real locks that they create on import
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    SYSTEM.install()
    from tests.simulator.simulation import Simulator

    simulator = Simulator()
    simulator.run("no-fault")  # so that the forks need not import anything
    return simulator


def main() -> int:
    """Run the schedules of the command line; return 1 if any has failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("schedules", nargs="+", help="seeds, ranges of seeds, or names")
    parser.add_argument("--timelines", choices=["all", "failed", "none"], default="failed")
    options = parser.parse_args()
    names = [*expand_ranges(options.schedules)]
    simulator = load_simulator()
    counts = Counter[str]()
    for first in range(0, len(names), BATCH_SIZE):
        for outcome in run_batch(simulator, names[first : first + BATCH_SIZE]):
            counts["failed" if outcome.failure else outcome.replay] += 1
            if options.timelines == "all" or (outcome.failure and options.timelines == "failed"):
                print(f"== {outcome.name}\n{outcome.timeline}")
            if outcome.failure:
                print(f"FAILED {outcome.name}: {outcome.failure}", flush=True)
        print(f"{counts.total()} schedules: {dict(sorted(counts.items()))}", file=sys.stderr)
    print(f"{len(names)} schedules, {counts['failed']} failed", flush=True)
    return int(counts["failed"] > 0)


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":  # it decides the order in sets of names
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    os._exit(main())  # Python would wait for the threads of killed nodes
