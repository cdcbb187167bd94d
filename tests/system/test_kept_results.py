"""No command loses results: fill a folder, change one input, run the command, and find them."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections import Counter
from contextlib import ExitStack, chdir
from functools import partial
from pathlib import Path

import pytest
import yaml

from tests.released.history import unpack_release
from tests.support.machines.ports import reserve_address
from tests.support.nodes.harness import ENVIRONMENT, hierfl, metrics, nodes, started, summary
from tests.support.nodes.warm_runs import make_node_command
from tests.support.samples.edited_project import MISMATCH, read_files, write_network, write_table
from tests.support.waiting.events import LIMIT_S, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow(cases=None), pytest.mark.timeout(400)]

HERE = Path()
OUT = Path("out")
RUN = "run tree.yaml --out out"
RESUME = "run --resume --out out"
EXTEND = f"{RESUME} --set algorithm.rounds=4"
CLOUD = "cloud tree.yaml --out out"
OWN_DATA = "--set data.partition.kind=own --set data.root=own/{name}"
NODES = [
    f"{role} tree.yaml --name {name} --state state"
    for role, name in (("edge", "east"), ("device", "a"), ("device", "b"))
]

APP = """
import os
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client, server = ClientApp(), ServerApp()

@client.train()
def train(message, context):
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    metrics = MetricRecord({"num-examples": 1, "loss": float(weights.sum())})
    content = RecordDict({"arrays": ArrayRecord([weights + 1]), "metrics": metrics})
    return Message(content, reply_to=message)

@server.main()
def main(grid, context):
    FedAvg(fraction_evaluate=0).start(grid, ArrayRecord([np.zeros(16)]), num_rounds=3)
    assert os.path.exists("may-finish")
"""

APP_PROJECT = """
project = {name = "kept", version = "1.0.0"}
[tool.flwr.app]
publisher = "me"
components = {serverapp = "kept:server", clientapp = "kept:client"}
"""


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    """A folder with a project, `fresh`, and the `out` that `RUN` has made of it in `project`."""
    folder = tmp_path_factory.mktemp("originals")
    project = folder / "project"
    project.mkdir()
    with chdir(project):
        write_project()
        shutil.copytree(HERE, folder / "fresh")
        type_in(RUN)
    (project / OUT).rename(folder / OUT)
    shutil.rmtree(project)
    return folder


@pytest.fixture(autouse=True)
def project(originals, tmp_path):
    """Work in a fresh project. It always has the same path, since a run folder names that path."""
    folder = shutil.copytree(originals / "fresh", originals / "project")
    with chdir(folder):
        yield
    folder.rename(tmp_path / "project")


def add_run() -> None:
    """Add what `RUN` writes in a fresh project."""
    shutil.copytree(".." / OUT, OUT)


def write_project() -> None:
    write_network(HERE)
    for folder in ("data", "own/a", "own/b"):
        write_table(Path(folder))
    tree = {
        "model": "nets:Net",
        "data": {"root": "data", "dataset": {"csv": {"target": "state"}}, "validation": 0.3},
        "algorithm": {"rounds": 3, "edge_steps": 4, "batch_size": 4, "schedule": "constant"},
        "evaluate": {"keep_best": True},
        "cloud": {"address": reserve_address()},
        "edges": [{"name": "east", "address": reserve_address(), "devices": ["a", "b"]}],
    }
    Path("tree.yaml").write_text(yaml.safe_dump(tree))


def type_in(line: str, code: int = 0) -> str:
    done = hierfl(*line.split())
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def run_by_hand(cloud: str) -> str:
    with ExitStack() as stack:
        nodes = [stack.enter_context(started(*line.split())) for line in NODES]
        output = type_in(cloud) + "".join(node.communicate(timeout=LIMIT_S)[1] for node in nodes)
        assert not any(node.returncode for node in nodes), output
    return output


def edit(file: str, old: str, new: str) -> None:
    text = Path(file).read_text()
    assert old in text
    Path(file).write_text(text.replace(old, new))


def swap_layers() -> None:
    first = "        self.first = nn.LazyLinear(16)\n"
    last = "        self.last = nn.LazyLinear(10)\n"
    edit("nets.py", first + last, last + first)


def interrupt() -> None:
    for file in OUT.rglob("summary.json"):
        file.unlink()


def damage() -> None:
    for file in OUT.glob("checkpoints/*/cloud.[0-9].state"):
        file.write_bytes(file.read_bytes()[:-1])


def fail_app() -> None:
    Path("app").mkdir()
    Path("app/kept.py").write_text(APP)
    Path("app/pyproject.toml").write_text(APP_PROJECT)
    type_in("flower run app --nodes 2 --out out", code=1)
    Path("may-finish").touch()


narrow = partial(write_network, HERE, 8)
edit_app = partial(edit, "app/kept.py", "(16)", "(8)")
other_rows = partial(write_table, Path("data"))

DIFFERENCES = {
    "the shape of first.weight is [8, 2], was [16, 2]": narrow,
    "the tensors have gained 'head.bias'": partial(edit, "nets.py", "last", "head"),
    "the trained parameters have another order": swap_layers,
    "the columns have gained 'z'": partial(other_rows, "xyz"),
    "the columns have gained 'z' and lost 'y'": partial(other_rows, "xz"),
    "the classes have gained 'up' and lost 'off'": partial(other_rows, classes=("on", "up")),
}


@pytest.mark.parametrize("release", ["ce81d056", None])
def test_a_run_of_another_model_is_refused_before_anything_is_written(tmp_path_factory, release):
    if release is None:
        add_run()
    else:  # its checkpoints do not describe the model
        command = [unpack_release(release, tmp_path_factory).python, "-m", "hierfl", *RUN.split()]
        subprocess.run(command, env=ENVIRONMENT | {"PYTHONPATH": ""}, check=True)
    shutil.copytree(OUT, "cut", ignore=shutil.ignore_patterns("summary.json"))
    before = read_files(OUT), read_files(Path("cut"))
    for difference, change in DIFFERENCES.items():
        change()
        for line in (EXTEND, "cloud tree.yaml --out cut --accept-loss"):
            output = type_in(line, code=2)
            assert f"{MISMATCH}: {difference}" in output and "--set start_from=" in output
        assert (read_files(OUT), read_files(Path("cut"))) == before
        write_network(HERE)
        other_rows()
    assert "code has changed" not in type_in(EXTEND)
    kept = "--set algorithm.name=hier-signsgd" if release else ""  # that release's default
    type_in(f"run tree.yaml --out whole --set algorithm.rounds=4 {kept}")
    assert summary(OUT)["model_sha256"] == summary(Path("whole"))["model_sha256"]


def test_a_devices_own_data_must_fit_and_start_from_takes_the_new_ones():
    type_in(f"{RUN} {OWN_DATA} --set model=mlp")
    before = read_files(OUT)
    write_table(Path("own/b"), "xyz")
    assert "the column 'z' is missing at the stored run" in type_in(EXTEND, code=2)
    write_table(Path("own/b"), classes=("off", "on", "up"))
    output = type_in(EXTEND, code=2)
    assert "b has samples of the class 'up'" in output and read_files(OUT) == before
    type_in(f"run tree.yaml --out next {OWN_DATA} --set model=mlp {output.splitlines()[-1]}")


SWEEP = "sweep tree.yaml --grid algorithm.lr=0.01 --out out"
COMPARE = "compare tree.yaml --algorithms hier-signsgd --seeds 1 --splits iid --out out"
TUNE = "tune tree.yaml --algorithm hier-signsgd --grid algorithm.lr=0.01,0.02 --out out"
ADAPT = "adapt out --data own/a --set adapt.steps=2 --out"
KEPT = "kept in"
OWN_FILE = "belongs to a run or a model"

# The steps that fill the folder and change an input; the command; its exit code; what it says.
COMMANDS = {
    "run": ([add_run, narrow], RUN, 2, "holds an earlier run"),
    "run into an export": ([add_run, "export out --out m"], "run tree.yaml --out m", 2, "holds"),
    "cloud into an export": (
        [add_run, "export out --out m"],
        "cloud tree.yaml --out m",
        2,
        "holds",
    ),
    "resume": ([add_run, interrupt, narrow], RESUME, 2, MISMATCH),
    "damage": ([add_run, damage], EXTEND, 2, "all checkpoints of the cloud are damaged"),
    "accepted damage": (
        [f"{RUN} {OWN_DATA} --set personal=[last.*]", damage, narrow],
        f"{EXTEND} --accept-loss",
        0,
        "damaged; the former results are kept in out/earlier-1",
    ),
    "a second loss": (
        [
            add_run,
            damage,
            f"{EXTEND} --accept-loss",
            partial(shutil.rmtree, OUT / "checkpoints"),
            narrow,
        ],
        f"{RESUME} --set algorithm.rounds=5 --accept-loss",
        0,
        "missing; the former results are kept in out/earlier-2",
    ),
    "cloud": (
        [add_run, interrupt, damage, narrow],
        partial(run_by_hand, f"{CLOUD} --accept-loss"),
        0,
        KEPT,
    ),
    "edge and device": (
        [partial(run_by_hand, CLOUD), narrow],
        partial(run_by_hand, "cloud tree.yaml --out next"),
        0,
        "kept in state/a.earlier-1",
    ),
    "sweep": ([SWEEP, narrow], SWEEP, 0, "nets.py"),
    "unfinished sweep": ([SWEEP, interrupt, narrow], SWEEP, 0, KEPT),
    "compare": ([COMPARE, interrupt, narrow], COMPARE, 0, KEPT),
    "tune": ([TUNE, interrupt, narrow], TUNE, 0, KEPT),
    "export": ([add_run, "export out --out m", EXTEND], "export out --out m", 2, "exists already"),
    "export to a file": (
        [add_run, "export out --out m.pt", EXTEND],
        "export out --out m.pt",
        2,
        "exists",
    ),
    "export beside a model": (
        [add_run, "export out --out m", partial(shutil.move, "m", "m.former")],
        "export out --out m",
        2,
        "would replace m.former",
    ),
    "adapt": ([add_run, f"{ADAPT} m", EXTEND], f"{ADAPT} m", 2, "exists already"),
    "adapt beside a model": ([add_run, f"{ADAPT} m.new"], f"{ADAPT} m", 2, "would replace m.new"),
    "report": (
        [add_run, "report out -o out/report.html"],
        "report out -o out/metrics.jsonl",
        2,
        OWN_FILE,
    ),
    "predict": ([add_run, "export out --out m"], "predict m data --out m/model.json", 2, OWN_FILE),
    "evaluate": (
        [add_run, *["evaluate out --out out/model.csv"] * 2],
        "evaluate out --out out/nodes.csv",
        2,
        OWN_FILE,
    ),
    "assign": ([add_run], "assign tree.yaml --out out/config.yaml", 2, OWN_FILE),
    "flower run": ([fail_app, edit_app], "flower run app --nodes 2 --out out", 2, "holds"),
    "resumed app": ([fail_app, edit_app], RESUME, 0, "kept in out/earlier-1"),
}


def count_results() -> Counter[tuple[str, bytes]]:
    endings = (".safetensors", ".pt", ".replies", "metrics.jsonl", "model.json", "nodes.csv")
    files = read_files(HERE).items()
    return Counter((Path(name).name, data) for name, data in files if name.endswith(endings))


@pytest.mark.parametrize(("steps", "command", "code", "words"), COMMANDS.values(), ids=COMMANDS)
def test_no_command_loses_results(steps, command, code, words):
    for step in steps:
        step() if callable(step) else type_in(step)
    before = count_results()
    output = command() if callable(command) else type_in(command, code)
    assert before and not [name for name, _ in before - count_results()]
    assert words in output and "Traceback" not in output


def test_the_kept_model_and_metrics_can_be_used():
    add_run()
    scores = type_in("evaluate out")
    damage()
    type_in(f"{EXTEND} --accept-loss")
    assert type_in("evaluate out/earlier-1").splitlines()[0] == scores.splitlines()[0]
    type_in("report out/earlier-1")
    assert "finished, round 3 of 3" in type_in("status out/earlier-1")


def test_a_node_keeps_a_former_model_only_if_it_differs():
    edit("tree.yaml", "root: data", "root: own/{name}\n  partition: {kind: own}")
    edit("tree.yaml", "model:", "adapt: {steps: 2}\nmodel:")
    run_by_hand(CLOUD)
    assert not [*HERE.rglob("*earlier*")]
    for name in "ab":  # the same weights, for classes with other names
        write_table(Path("own", name), classes=("down", "up"))
    run_by_hand("cloud tree.yaml --out next")
    assert '"off"' in Path("state/a.earlier-1/model.json").read_text()


def test_the_former_app_resumes_its_kept_run():
    fail_app()
    edit_app()
    type_in(RESUME)
    Path("app/kept.py").write_text(APP)
    output = type_in(f"{RESUME}/earlier-1")
    assert "the run continues at round" in output and "code has changed" not in output


def test_an_interrupted_command_for_more_rounds_can_be_typed_again():
    add_run()
    type_in(EXTEND)
    model = summary(OUT)["model_sha256"]
    interrupt()
    type_in(EXTEND)
    assert summary(OUT)["model_sha256"] == model


def wait_for_first_round(out: Path = OUT) -> None:
    wait_until(lambda: (out / "metrics.jsonl").exists() and metrics(out))


def test_a_restarted_cloud_keeps_the_runs_code_after_an_edit():
    write_network(HERE, max_gradients=7)
    with started("run", "tree.yaml", "--out", str(OUT.resolve()), "--set", "restart=always") as run:
        wait_for_first_round()
        before = metrics(OUT)
        narrow()
        (cloud,) = (pid for pid, text in nodes(OUT.resolve()).items() if "hierfl cloud" in text)
        os.kill(cloud, signal.SIGKILL)
        log = OUT / "logs" / "cloud.log"
        wait_until(lambda: log.read_text().count(f"d = {3 * 16 + 17 * 10},") == 2)
        assert run.poll() is None
    assert metrics(OUT)[: len(before)] == before


@pytest.mark.parametrize("options", ["", OWN_DATA])
def test_a_device_with_other_code_is_refused_and_its_cluster_goes_on(options):
    *others, device = (f"{line} {options} --set allow_differences=true" for line in (CLOUD, *NODES))
    type_in(f"run tree.yaml --out whole {options}")
    shutil.copytree(HERE, "b", ignore=shutil.ignore_patterns("whole", "b.*", "__pycache__"))
    device = device.replace("tree.yaml", "b/tree.yaml")
    write_network(Path("b"), max_gradients=7)
    with ExitStack() as stack:
        cloud, *_ = (stack.enter_context(started(*line.split())) for line in others)
        with started(*device.split()):
            wait_for_first_round()
        first_round = metrics(OUT)[0]
        write_network(Path("b"), 8)
        assert "first." in type_in(device, code=1)
        write_network(Path("b"))
        if options:
            write_table(Path("own/b"), "xyz")
            assert "start_from" in type_in(device, code=1)
            write_table(Path("own/b"))
        type_in(device)
        assert cloud.wait(LIMIT_S) == 0
    assert metrics(OUT)[0] == first_round
    assert summary(OUT)["model_sha256"] == summary(Path("whole"))["model_sha256"]


def test_another_model_may_follow_a_failed_first_round():
    write_network(HERE, max_gradients=2)
    with started(*RUN.split()) as run:
        wait_until(lambda: [*OUT.glob("checkpoints/*/b.1.state")])
        run.send_signal(signal.SIGINT)
        run.wait(LIMIT_S)
    narrow()
    type_in(RESUME)
    assert summary(OUT)["parameters"] == 3 * 8 + 9 * 10


def test_repeated_runs_go_on_with_the_next_one():
    def wait_for_run(number: int) -> None:
        with started(*RUN.split(), "--set=repeat.every=24h", make_command=make_node_command) as run:
            wait_for_line = (line for line in run.stderr if f"waits for run {number + 1}" in line)
            assert next(wait_for_line)
            run.terminate()
            run.wait(LIMIT_S)

    wait_for_run(1)
    interrupt()
    before = read_files(OUT / "1")
    narrow()
    wait_for_run(2)
    assert read_files(OUT / "1") == before and summary(OUT / "2")["rounds"] == 3
