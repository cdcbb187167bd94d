"""examples/cifar10 and its benchmark, on a few pictures whose colour is their class."""

from __future__ import annotations

import itertools
import json
import pickle
import sys

import numpy as np
import pytest
import torch
from PIL import Image
from sklearn.metrics import accuracy_score

from benchmarks.accuracy import cifar10, cifar_runs
from benchmarks.accuracy.cifar_runs import STEPS, TrainingJob, make_data, model, task
from hierfl.learning.runtime.torch_settings import import_torchvision
from tests.support.nodes.harness import summary

pytestmark = pytest.mark.medium

WIDTH = 4


def draw_samples(count):
    generator = np.random.default_rng(count)
    classes = np.arange(count) % 10
    colours = np.array([*itertools.product([20, 120, 220], repeat=3)])[::2][classes]
    pictures = colours[:, :, None, None] + generator.integers(-20, 20, (count, 3, 32, 32))
    return pictures.astype(np.uint8), classes


def save_pictures(folder):
    for part, count in (("train", 200), ("test", 50)):
        for number, (picture, label) in enumerate(zip(*draw_samples(count), strict=True)):
            file = folder / part / str(label) / f"{number}.png"
            file.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(picture.transpose(1, 2, 0)).save(file)


def list_rows(pictures, classes):
    return sorted(zip(map(np.ndarray.tobytes, pictures), classes, strict=True))


def read_rows(files):
    return sorted(row for file in files for row in list_rows(*np.load(file).values()))


@pytest.fixture
def run_make_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*arguments):
        monkeypatch.setattr(sys, "argv", ["make_data.py", *arguments])
        make_data.main()

    return run


def test_the_augmentation_gives_all_of_torchvisions_crops_and_flips_and_no_others():
    transforms = import_torchvision().transforms.functional
    torch.manual_seed(0)
    pictures = torch.rand(2, 3, 8, 8)
    layer = model.RandomCropAndFlip()
    varied = layer(pictures.repeat(2000, 1, 1, 1))
    for number, padded in enumerate(transforms.pad(pictures, 4)):
        crops = [transforms.crop(padded, *at, 8, 8) for at in itertools.product(range(9), repeat=2)]
        expected = torch.stack([*crops, *map(transforms.hflip, crops)])
        assert torch.equal(varied[number::2].unique(dim=0), expected.unique(dim=0))
    assert torch.equal(layer.eval()(pictures), pictures)


@pytest.mark.parametrize("options", [[], ["--alpha=0.3"]])
def test_each_picture_goes_to_one_node(tmp_path, run_make_data, options):
    save_pictures(tmp_path / "pictures")
    run_make_data("--pictures=pictures", "--nodes=3", *options)
    with pytest.raises(SystemExit):  # the folder exists
        run_make_data("--pictures=pictures", "--nodes=4")
    assert read_rows(tmp_path.glob("data/train-*")) == list_rows(*draw_samples(200))
    assert read_rows([tmp_path / "data/test.npz"]) == list_rows(*draw_samples(50))
    with pytest.raises(FileNotFoundError, match="--nodes"):
        task.load_partition(tmp_path / "data", 0, 2)


def test_files_in_the_format_of_the_original_are_read(tmp_path, run_make_data, monkeypatch):
    folder = tmp_path / "cifar10/cifar-10-batches-py"
    folder.mkdir(parents=True)
    pictures, classes = draw_samples(60)
    names = [*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"]
    for name, rows in zip(names, pictures.reshape(6, 10, -1), strict=True):
        (folder / name).write_bytes(pickle.dumps({"data": rows, "labels": [*range(10)]}))
    (folder / "batches.meta").write_bytes(pickle.dumps({"label_names": [*"abcdefghij"]}))
    monkeypatch.setenv("HIERFL_DATA", str(tmp_path))
    with pytest.raises(SystemExit, match="hierfl data get cifar10"):  # by their checksums
        run_make_data()
    monkeypatch.setattr("torchvision.datasets.cifar.check_integrity", lambda *_: True)
    run_make_data()
    assert read_rows(tmp_path.glob("data/train-*")) == list_rows(pictures[:50], classes[:50])


@pytest.mark.system
@pytest.mark.slow(cases=None)
@pytest.mark.parametrize("name", ["hier-sgd", "app-vote"])
def test_a_method_learns_and_its_figures_are_true(tmp_path, name):
    method = cifar10.METHODS[name]
    job = TrainingJob(tmp_path / "data", rounds=3, lr=method.first_lr, seed=1, width=WIDTH)
    make_data.write_partitions(draw_samples(320), draw_samples(50), job.data, 8, None, job.seed)
    trained = method.train(job, tmp_path)

    net = model.build_resnet(WIDTH).eval()
    net.load_state_dict(trained.weights)
    test = task.load_samples(job.data / "test.npz")
    accuracy = accuracy_score(test.tensors[1], net(test.tensors[0]).argmax(1))
    assert task.measure_accuracy(net, test) == accuracy > 0.8
    gradients = 8 * job.rounds * STEPS
    if name == "hier-sgd":
        floats = gradients * sum(parameter.numel() for parameter in net.parameters())
        assert trained.payloads["device_up"] == pytest.approx(4 * floats, rel=0.01)
    else:
        assert summary(tmp_path / "run")["optimizer_votes"]["steps"] == gradients
        assert summary(tmp_path / "run")["metrics"]["server_accuracy"] == accuracy


def test_exact_means_of_equal_nodes_are_the_apps_own_steps(tmp_path, monkeypatch):
    # In float32, the order of a batch decides some ties of pooling and of ReLU.
    build_resnet = model.build_resnet
    monkeypatch.setattr(model, "build_resnet", lambda width: build_resnet(width).double())
    monkeypatch.setattr(model.RandomCropAndFlip, "forward", lambda _, pictures: pictures.double())
    monkeypatch.setattr(cifar_runs, "STEPS", 3)
    pictures, classes = draw_samples(10)  # fewer than a batch, so each step takes them all
    for node in range(8):
        np.savez(tmp_path / f"train-{node}-of-8.npz", x=pictures, y=classes)
    job = TrainingJob(tmp_path, rounds=2, lr=0.01, seed=1, width=WIDTH)
    weights = cifar_runs.train_with_exact_means(job, tmp_path).weights

    config = job.make_run_config()
    torch.manual_seed(job.seed)
    net = model.build_resnet(WIDTH)
    for round_ in (1, 2):
        optimizer = torch.optim.SGD(net.parameters(), task.compute_rate(config, round_), 0.9)
        task.train_round(net, optimizer, task.load_partition(tmp_path, 0, 8), config, 0, round_)
    for name, parameter in net.named_parameters():
        torch.testing.assert_close(weights[name], parameter, atol=1e-10, rtol=0)


@pytest.mark.slow
def test_the_search_never_sees_the_test_set(tmp_path, capsys):
    save_pictures(tmp_path / "pictures")
    out = tmp_path / "out"
    arguments = ["--methods=pooled-adamw", "--rounds=2", f"--width={WIDTH}", f"--out={out}"]
    cifar10.main([*arguments, f"--pictures={tmp_path / 'pictures'}"])
    assert read_rows([out / "train.npz", out / "held-out.npz"]) == list_rows(*draw_samples(200))
    runs = [json.loads(file.read_text()) for file in out.glob("*/*.json")]
    (final,) = (run for run in runs if "test" in run)
    scores = {run["lr"]: run["held-out"] for run in runs if run is not final}
    assert len(scores) >= 3 and scores[final["lr"]] == max(scores.values())
    assert f"| {final['lr']:g} | {100 * final['test']:.1f} |" in capsys.readouterr().out
    with pytest.raises(SystemExit, match="another --out"):
        cifar10.main(arguments)
