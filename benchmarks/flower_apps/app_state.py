"""Measures what saving a `context.state` of the model's size adds to a round of a second.

One node, as on a disk of its own, trains first without a state and then with one that changes in
each round. Printed are the median rounds, and the time in which this disk syncs as many bytes.

    python -m benchmarks.flower_apps.app_state --parameters 62_006 1_000_000 11_200_000
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import timeit
from pathlib import Path
from statistics import median

from hierfl.process.replace_file import replace_file

PROJECT = """
[project]
name = "state"
version = "1.0.0"
[tool.flwr.app]
publisher = "hierfl"
components = {{serverapp = "state_app:server", clientapp = "state_app:client"}}
config = {{parameters = {parameters}, rounds = {rounds}}}
"""


def measure_rounds(folder: Path, parameters: int, rounds: int) -> list[float]:
    """Return the median seconds of a round without a state, and with one."""
    app = folder / "app"
    app.mkdir()
    shutil.copy(Path(__file__).with_name("state_app.py"), app)
    (app / "pyproject.toml").write_text(PROJECT.format(parameters=parameters, rounds=rounds))
    command = [sys.executable, "-m", "hierfl", "flower", "run", "app", "--nodes=1", "--out=run"]
    subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    return [*map(median, json.loads((folder / "seconds.json").read_text()))]


def measure_disk(folder: Path, size: int) -> float:
    """Return the median seconds in which a file of `size` bytes is replaced and synced."""
    data = os.urandom(size)
    return median(timeit.repeat(lambda: replace_file(folder / "plain", data), number=1))


def main() -> None:
    """Print a line for each size of the model."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=int, nargs="+", default=[62_006, 10**6, 11_200_000])
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--folder", default=".", help="a folder on the disk that is measured")
    chosen = parser.parse_args()
    for parameters in chosen.parameters:
        with tempfile.TemporaryDirectory(prefix="app-state-", dir=chosen.folder) as folder:
            without, saving = measure_rounds(Path(folder), parameters, chosen.rounds)
            disk = measure_disk(Path(folder), 4 * parameters)
        print(
            f"{parameters:>11,} parameters: {without:.3f} s without a state, {saving:.3f} s with "
            f"one ({saving / without - 1:+.1%}); the disk alone needs {disk:.3f} s",
            flush=True,
        )


if __name__ == "__main__":
    main()
