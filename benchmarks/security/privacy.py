"""Measures the test accuracy under differential privacy, beside Opacus on the pooled data.

    python -m benchmarks.security.privacy fashion-mnist FOLDER/heart FOLDER/occupancy

A folder is a table with classes, as for `benchmarks.real_data.scores`. If it has fewer than three
devices, its training rows are cut into four consecutive parts. hierfl runs what `hierfl init
--privacy secure-sum --epsilon E` writes, with one edge. Opacus trains the same model for as many
steps with the same sample rate and clipping, on all training rows with their exact mean and
deviation, and spends the whole budget on that. Needs pandas, scikit-learn and opacus.
"""

from __future__ import annotations

import argparse
import io
import logging
import sys
import tempfile
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
from opacus import PrivacyEngine  # type: ignore[import-not-found,unused-ignore]
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hierfl
from benchmarks.real_data.data_sets import RealDataSet
from benchmarks.real_data.scores import (
    call_command,
    predict_test_files,
    print_row,
    read_cpu_seconds,
)
from hierfl.config import Config, load_config
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.training.node_data import load_all_node_data, load_node_data, prepare_samples
from hierfl.learning.training.setup import build_flat_model

PARTS = 4
IMAGE_SETTINGS = ("model=linear", "privacy.sample_rate=0.02", "algorithm.lr=0.003")
"""For built-in pictures: a model whose gradients of single samples are affordable."""

Pair = tuple[torch.Tensor, torch.Tensor]


def copy_device_files(data: RealDataSet, folder: Path) -> Path:
    """Return a folder with the training files of at least three devices."""
    if len([*(data.folder / "train").iterdir()]) >= 3:
        return data.folder / "train"
    (file,) = (data.folder / "train").glob("*/*")
    header, *rows = file.read_text().splitlines(keepends=True)
    for number, part in enumerate(np.array_split(np.array(rows), PARTS)):
        (folder / f"part-{number}").mkdir(parents=True)
        (folder / f"part-{number}" / file.name).write_text(header + "".join(part))
    return folder


def stack_samples(parts: Sequence[SampleSet]) -> Pair:
    """Return the inputs and the targets of all samples."""
    inputs, targets = zip(*(batch for part in parts for batch in part.iter_batches()), strict=True)
    return torch.cat(inputs), torch.cat(targets)


def load_pooled_data(
    config: Config, test_root: Path | None
) -> tuple[Callable[[], nn.Module], Pair, Pair]:
    """Return a builder of the run's model, and all training and test samples, standardized."""
    plain = config.model_copy(
        update={"privacy": None, "data": config.data.model_copy(update={"validation": 0.0})}
    )
    by_node, facts = load_all_node_data(plain)
    holders = [by_node[name] for name in plain.tree.devices] if test_root else [by_node["cloud"]]
    train = stack_samples(
        [
            prepare_samples(plain, holder, holder.require_train_samples(), facts)
            for holder in holders
        ]
    )
    tests = [
        prepare_samples(plain, holder, holder.test, facts) for holder in holders if holder.test
    ]
    for folder in sorted(test_root.iterdir()) if test_root else ():
        reading = plain.model_copy(update={"data": plain.data.model_copy(update={"root": folder})})
        loaded = load_node_data(reading, plain.tree.devices[0])
        tests.append(prepare_samples(plain, loaded, loaded.require_train_samples(), facts))
    task = holders[0].task
    return lambda: build_flat_model(plain, task, facts).module, train, stack_samples(tests)


def train_with_opacus(
    config: Config, model: nn.Module, train: Pair, test: Pair, lr: float
) -> float:
    """Train with DP-SGD and Adam, at a rate that falls like hierfl's; return the test accuracy."""
    privacy = config.privacy
    assert privacy is not None
    steps = config.steps_after(config.algorithm.rounds)
    batches = round(1 / privacy.sample_rate)
    optimizer = torch.optim.Adam(model.parameters(), lr)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    numbers = TensorDataset(torch.arange(len(train[0])))
    wrapped, optimizer, loader = PrivacyEngine(accountant="rdp").make_private_with_epsilon(
        module=model,
        optimizer=optimizer,
        data_loader=DataLoader(numbers, -(-len(numbers) // batches)),
        target_epsilon=privacy.epsilon,
        target_delta=privacy.delta,
        epochs=steps // batches,
        max_grad_norm=privacy.clip,
    )
    for _ in range(steps // batches):
        for chosen in loader.batch_sampler:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(wrapped(train[0][chosen]), train[1][chosen])
            torch.autograd.backward(loss)
            optimizer.step()
            schedule.step()
    with torch.no_grad():
        return float((model.eval()(test[0]).argmax(1) == test[1]).double().mean())


def measure_budget(name: str, epsilon: float, arguments: argparse.Namespace) -> list[str]:
    """Return the cells of one data set and budget, as means over the seeds."""
    data = RealDataSet.from_folder(Path(name).resolve()) if Path(name).is_dir() else None
    with tempfile.TemporaryDirectory() as temporary:
        project = Path(temporary, "project")
        options = ["--privacy", "secure-sum", "--epsilon", epsilon, "--edges", 1]
        source = [name, "--devices", PARTS]
        if data is not None:
            source = [copy_device_files(data, Path(temporary, "data")), *data.init]
        call_command("init", project, *options, "--data", *source)
        overrides = [*(() if data else IMAGE_SETTINGS), "adapt=null", *arguments.set]
        ours, theirs, seconds = [], [], []
        for seed in arguments.seeds:
            config = load_config(project / "topology.yaml", [*overrides, f"seed={seed}"])
            start = read_cpu_seconds()
            run = hierfl.run(config, runtime="memory", out=project / f"{seed}", progress=False)
            seconds.append(read_cpu_seconds() - start)
            if data is None:
                ours.append((run.summary or {})["accuracy"])
            else:
                ours.append(data.score_outputs(predict_test_files(data, run.folder))[0])
            build, train, test = load_pooled_data(config, data.folder / "test" if data else None)
            torch.manual_seed(seed)
            lr = float(arguments.opacus_lr or config.algorithm.lr or 0)
            theirs.append(train_with_opacus(config, build(), train, test, lr))
    assert config.privacy is not None
    if config.privacy.ranges:
        scaling = "ranges"
    elif data:
        scaling = "estimated"
    else:  # a built-in data set has a fixed mean and deviation
        scaling = "constants"
    return [f"{fmean(ours):.1%}", f"{fmean(theirs):.1%}", scaling, f"{fmean(seconds):.0f}"]


def main() -> None:
    """Print a row for each set and budget."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="+", metavar="NAME|FOLDER")
    parser.add_argument("--epsilons", type=float, nargs="+", default=[1, 4, 8])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--opacus-lr", type=float, help="by default, the learning rate of hierfl")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    sys.stdin = io.StringIO()  # `init` asks questions at a terminal
    headers = ["set", "epsilon", "hierfl", "Opacus", "scaling", "CPU seconds"]
    print_row(headers)
    print_row("---" for _ in headers)
    for name in arguments.names:
        for epsilon in arguments.epsilons:
            print_row([Path(name).name, f"{epsilon:g}", *measure_budget(name, epsilon, arguments)])


if __name__ == "__main__":
    main()
