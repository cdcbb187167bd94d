"""Starts a node with `repeat` so that the process of each run is a fork of the warm parent.

Such a node stays as hierfl's small restart loop, which starts a new Python for each run. That
Python needs much longer for its imports than for a test's run. The loop, and the pipe by which it
ends a run's process, are the usual ones here. A waiting fork has PyTorch in its memory, so this is
not for tests of memory.
"""

from __future__ import annotations

import os
import sys

from hierfl.cli import main, run_context
from hierfl.process import program
from tests.support.nodes import warm_start

NETWORK_VARIABLE = "HIERFL_TEST_NETWORK"
"""Names the file of the network namespace that each run enters; the loop has to stay outside."""


def make_node_command(*arguments: str) -> list[str]:
    """Return the command line that stands for `hierfl ARGUMENTS`."""
    return [sys.executable, __file__, str(warm_start.shell_python), *arguments]


def start_restart_loop() -> None:
    warm_python = sys.argv.pop(1)
    run_context.build_python_command = lambda module: [warm_python, __file__]
    main()


def serve_one_run() -> None:
    if namespace := os.environ.get(NETWORK_VARIABLE):
        from hierfl.process.fork_server import enter_network_namespace  # only Linux has it

        enter_network_namespace(namespace)
    program.main(sys.argv[1:])


if __name__ == "__main__":
    if sys.argv[1] == "-m":  # the loop appends `-m hierfl ARGUMENTS` to its command
        serve_one_run()
    else:
        start_restart_loop()
