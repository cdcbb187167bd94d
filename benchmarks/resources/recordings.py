"""Measures the CPU time and the peak memory with which a device loads sound or recordings.

    python -m benchmarks.resources.recordings sound 1 10    # hours, in clips of 10 s at 16 kHz
    python -m benchmarks.resources.recordings rows 5e5 5e6  # 3 readings, windows of 100 every 10

Loading includes the statistics and the choice of the held-out samples.
"""

from __future__ import annotations

import argparse
import os
import resource
import tempfile
import time
import wave
from pathlib import Path
from typing import Any

import numpy as np

from hierfl.config import make_config
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.learning.training.node_data import load_node_data

CLIP_SECONDS = 10
RATE = 16000
FILE_ROWS = 10_000
CLASSES = 4


def write_clips(root: Path, hours: float) -> dict[str, Any]:
    """Write different clips of noise, and return the keys of `data` that read them."""
    count = round(hours * 3600 / CLIP_SECONDS)
    noise = np.random.default_rng(0).integers(-3000, 3000, CLIP_SECONDS * RATE + count, np.int16)
    for number in range(count):
        with wave.open(str(root / str(number % CLASSES) / f"{number}.wav"), "wb") as clip:
            clip.setparams((1, 2, RATE, 0, "NONE", ""))
            clip.writeframes(noise[number : number + CLIP_SECONDS * RATE].tobytes())
    return {"dataset": {"sound": {}}}


def write_recordings(root: Path, rows: float) -> dict[str, Any]:
    """Write different CSV files of noise, and return the keys of `data` that read them."""
    count = round(rows / FILE_ROWS)
    readings = np.random.default_rng(0).normal(size=(FILE_ROWS + count, 3)).round(3)
    lines = [f"{x},{y},{z}\n" for x, y, z in readings.tolist()]
    for number in range(count):
        text = "".join(["x,y,z\n", *lines[number : number + FILE_ROWS]])
        (root / str(number % CLASSES) / f"{number}.csv").write_text(text)
    dataset = {"csv": {"files": "*/*.csv", "class_from": "folder"}}
    return {"dataset": dataset, "window": 100, "stride": 10}


def read_peak_megabytes() -> float:
    """Return the most memory that this process has had, on Linux."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6


def main() -> None:
    """Print the figures for one amount of data; for sound also with cached features."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=["sound", "rows"])
    parser.add_argument("amounts", type=float, nargs="+", help="ascending; hours or rows")
    arguments = parser.parse_args()
    configure_torch()
    idle_megabytes = read_peak_megabytes()
    for amount in arguments.amounts:
        with tempfile.TemporaryDirectory() as folder:
            os.environ["XDG_CACHE_HOME"] = folder
            root = Path(folder, "data")
            for number in range(CLASSES):
                (root / str(number)).mkdir(parents=True)
            write = write_clips if arguments.kind == "sound" else write_recordings
            data = {"root": str(root), "partition": {"kind": "own"}, "validation": 0.1}
            edges = [{"name": "edge", "devices": ["pi"]}]
            config = make_config({"data": data | write(root, amount), "edges": edges})
            for name in ("first", "cached") if arguments.kind == "sound" else ("first",):
                start = time.process_time()
                samples = len(load_node_data(config, "pi").require_train_samples())
                print(
                    f"{amount:g} {name}: {samples} training samples, "
                    f"{time.process_time() - start:.1f} s of CPU, "
                    f"peak {read_peak_megabytes() - idle_megabytes:.0f} MB above the imports",
                    flush=True,
                )


if __name__ == "__main__":
    main()
