"""Divide CIFAR-10 among the nodes: write a file for each, and test.npz for the server."""

import argparse
from pathlib import Path

import numpy as np
from PIL import Image

from hierfl.errors import DataError
from hierfl.learning.data.datasets import load_builtin_dataset

CLASSES = 10


def load_original():
    """Return the training and the test set of `hierfl data get cifar10`."""
    try:
        data = load_builtin_dataset("cifar10")
    except DataError as error:
        problem = str(error).partition("\n")[0]
        raise SystemExit(f"{problem}: run `hierfl data get cifar10`, or give --pictures") from None
    return [(pictures.numpy(), classes.numpy()) for pictures, classes in (data.train, data.test)]


def read_pictures(folder):
    """Return the training and the test set in FOLDER/train/CLASS and FOLDER/test/CLASS."""
    parts = [sorted(folder.glob(f"{part}/[!.]*/[!.]*")) for part in ("train", "test")]
    names, test_names = (sorted({file.parent.name for file in files}) for files in parts)
    if len(names) != CLASSES or names != test_names:
        raise SystemExit(f"{folder} needs train/CLASS and test/CLASS for the same ten classes")
    return [
        (
            np.stack([read_picture(file) for file in files]),
            np.array([names.index(file.parent.name) for file in files], np.int64),
        )
        for files in parts
    ]


def read_picture(file):
    """Return a picture as bytes [3, 32, 32]."""
    try:
        with Image.open(file) as picture:
            return np.asarray(picture.convert("RGB").resize((32, 32))).transpose(2, 0, 1)
    except OSError as error:
        raise SystemExit(f"{file}: {error}. Move it out of the folder.") from None


def draw_owners(classes, nodes, alpha, generator):
    """Return each sample's node. The nodes' shares of a class follow Dirichlet(alpha), if given."""
    owners = generator.permutation(len(classes)) % nodes
    if alpha is not None:
        for label in range(CLASSES):
            rows = np.flatnonzero(classes == label)
            owners[rows] = generator.choice(
                nodes, len(rows), p=generator.dirichlet([alpha] * nodes)
            )
    return owners


def write_partitions(train, test, out, nodes, alpha, seed):
    """Write the files; each set is a pair of bytes [n, 3, 32, 32] and classes [n]."""
    pictures, classes = train
    owners = draw_owners(classes, nodes, alpha, np.random.default_rng(seed))
    if len(set(owners)) < nodes:
        raise SystemExit("a node would get no picture: raise --alpha, or lower --nodes")
    out.mkdir(parents=True)
    for node in range(nodes):
        is_own = owners == node
        np.savez(out / f"train-{node}-of-{nodes}.npz", x=pictures[is_own], y=classes[is_own])
    np.savez(out / "test.npz", x=test[0], y=test[1])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=8, help="default: 8")
    parser.add_argument("--alpha", type=float, help="of a Dirichlet partition; default: IID")
    parser.add_argument("--seed", type=int, default=1, help="of the partition; default: 1")
    parser.add_argument("--pictures", type=Path, help="a folder with train/CLASS and test/CLASS")
    parser.add_argument("--out", type=Path, default=Path("data"), help="default: data")
    chosen = parser.parse_args()
    if chosen.nodes < 1 or chosen.seed < 0 or not (chosen.alpha is None or chosen.alpha > 0):
        parser.error("--nodes and --alpha must be above 0, and --seed at least 0")
    if chosen.out.exists():
        parser.error(f"{chosen.out} exists: delete it, or give another --out")
    train, test = read_pictures(chosen.pictures) if chosen.pictures else load_original()
    write_partitions(train, test, chosen.out, chosen.nodes, chosen.alpha, chosen.seed)
    print(f"{chosen.out}: {len(train[1])} pictures at {chosen.nodes} nodes, {len(test[1])} to test")


if __name__ == "__main__":
    main()
