"""Trains the model of `examples/flower-app` in three ways: as it is, compressed, and with votes.

Each has 2 edges with 2 devices, 10 rounds of 23 gradients, and the same data. Printed are the
accuracy on the devices' test sets, and the payload of each tier in both directions.

    python -m benchmarks.app_votes
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from tests.system.harness import ROOT, hierfl, summary

TREE = ["--nodes", "4", "--edges", "2"]

COMMANDS = {
    "the app as it is": ["flower", "run", str(ROOT / "examples/flower-app"), *TREE],
    "with `Compressed`": ["flower", "run", str(ROOT / "examples/onebit-app"), *TREE],
    "with votes": ["run", str(ROOT / "examples/flower-app/votes.yaml")],
}

TIMEOUT_S = 900


def main() -> None:
    """Print a table with a row for each way."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    print("| | accuracy | devices up | devices down | edges up | edges down |")
    print("| --- " * 6 + "|")
    for name, command in COMMANDS.items():
        with tempfile.TemporaryDirectory() as folder:
            out = Path(folder, "run")
            done = hierfl(*command, "--out", str(out), timeout=TIMEOUT_S)
            if done.returncode:
                raise SystemExit(done.stderr)
            result = summary(out)
        accuracy = result["metrics"].get("accuracy") or result["metrics"]["eval_acc"]
        links = ("device_up", "device_down", "edge_up", "edge_down")
        payloads = " | ".join(f"{result['bytes'][link] / 1000:.0f} kB" for link in links)
        print(f"| {name} | {accuracy:.1%} | {payloads} |", flush=True)


if __name__ == "__main__":
    main()
