"""Runs one process of a load test; see `hierfl.deploy.loadtest.node`."""

from __future__ import annotations

import sys

from hierfl.deploy.loadtest.node import main
from hierfl.process.teardown import run_and_exit

if __name__ == "__main__":
    run_and_exit(lambda: main(*sys.argv[1:]))
