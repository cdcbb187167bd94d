r"""The rounds that `--votes-per-round 8 --compress` saves the CIFAR-10 example.

    python -m benchmarks.flower_compression.vote_gain [--pictures FOLDER] [--samples 8000] \
        [--seeds 1]

Two edges of four nodes train for ten rounds of three epochs, under Dirichlet 0.3. Both ways get the
search of `benchmarks.accuracy.baselines` for their rate, in whole runs of the first seed, scored on
held-out training pictures. The table has the test accuracy after each round. Finished runs in --out
are not repeated, so delete that folder after a change of the code.
"""

from __future__ import annotations

import argparse
import tempfile
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.accuracy.baselines import search_rate
from benchmarks.accuracy.cifar10 import ALPHAS, prepare_worker, store_pictures
from benchmarks.accuracy.cifar_runs import DEVICES, TrainingJob, make_data, model, task, train_app
from benchmarks.common.stored_results import Result, load_or_measure
from hierfl.experiments.table_formats import format_markdown_table
from tests.support.nodes.harness import metrics

WAYS = {"plain": [], "votes": ["--votes-per-round=8", "--compress"]}
ROUNDS = 10
EPOCHS = 3
WIDTH = 16
FIRST_RATE = 0.05


def write_data(pictures: Path, data: Path, samples: int, seed: int) -> None:
    """Divide `samples` of the stored pictures among the nodes; every second one is for the test."""
    train = [array[:samples] for array in np.load(pictures / "train.npz").values()]
    test = [array[::2] for array in np.load(pictures / "test.npz").values()]
    make_data.write_partitions(train, test, data, DEVICES, ALPHAS["dirichlet"], seed)


def measure_run(chosen: argparse.Namespace, way: str, lr: float, seed: int) -> Result:
    """Return the accuracies `held-out`, at the end, and `test`, after each round; 0 to 1."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        job = TrainingJob(folder / "data", ROUNDS, lr, seed, WIDTH)
        write_data(chosen.out, job.data, chosen.samples, seed)
        trained = train_app(WAYS[way], job, folder, {"local-epochs": EPOCHS, "evaluate-every": 1})
        scores = [line["metrics"]["server_accuracy"] for line in metrics(folder / "run")]
    net = model.build_resnet(WIDTH)
    net.load_state_dict(trained.weights)
    held_out = task.load_samples(chosen.out / "held-out.npz")
    return {"held-out": task.measure_accuracy(net, held_out), "test": scores}


def measure_row(chosen: argparse.Namespace, way: str) -> list[str]:
    """Return a way's name, its best rate, and the seeds' mean accuracy in each round."""

    def load_run(lr: float, seed: int) -> Result:
        file = chosen.out / f"samples-{chosen.samples}" / f"{way}-{lr:g}-{seed}.json"
        return load_or_measure(file, partial(measure_run, chosen, way, lr, seed))

    rate = search_rate(FIRST_RATE, lambda lr: float(load_run(lr, chosen.seeds[0])["held-out"]))
    scores = np.mean([load_run(rate, seed)["test"] for seed in chosen.seeds], axis=0)
    return [way, f"{rate:g}", *(f"{100 * score:.1f}" for score in scores)]


def main() -> None:
    """Run what is missing, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--pictures", type=Path, help="a folder with train/CLASS and test/CLASS")
    parser.add_argument("--samples", type=int, default=8000, help="of all nodes, up to 45000")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=[*WAYS])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1])
    parser.add_argument("--out", type=Path, default=Path("runs/cifar10"))
    chosen = parser.parse_args()
    prepare_worker()
    store_pictures(chosen.pictures, chosen.out)
    header = ["way", "lr", *map(str, range(1, ROUNDS + 1))]
    print(format_markdown_table(header, [measure_row(chosen, way) for way in chosen.ways]))


if __name__ == "__main__":
    main()
