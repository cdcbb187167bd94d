"""0.7.0 sorted a loader's classes. Its runs keep that order, and its nodes agree or are refused."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
import yaml

import hierfl
from tests.released.history import unpack_release
from tests.support.machines.ports import reserve_address
from tests.support.samples import class_loaders
from tests.support.samples.class_loaders import NAMES, make_topology, read_answers
from tests.support.waiting.events import LIMIT_S, wait_until

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.cold_start,
    pytest.mark.timeout(4 * LIMIT_S),
]

KEPT = [0, 1, 2, 3]
SORTED = [3, 1, 2, 0]


@pytest.fixture
def start(tmp_path, tmp_path_factory, monkeypatch):
    """Return a function that starts a command of either release, with its output in `log`."""
    former = unpack_release("d4f9bb24", tmp_path_factory).python
    monkeypatch.chdir(tmp_path)
    shutil.copy(class_loaders.__file__, "moves.py")
    with ExitStack() as stack, Path("log").open("a") as log:

        def start_command(command, is_old=False, order=()):
            arguments = [former if is_old else sys.executable, "-m", "hierfl", *command.split()]
            env = os.environ | {"PYTHONPATH": "", "CLASS_ORDER": " ".join(order)}
            process = subprocess.Popen(arguments, stdout=log, stderr=log, env=env)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start_command


def write_topology(partition, settings=None, **options):
    topology = make_topology(partition, "moves", **options) | {"runtime": "process"}
    topology["cloud"] = {"address": reserve_address()}
    topology["edges"] = [{"name": "east", "address": reserve_address(), "devices": ["a", "b"]}]
    Path("tree.yaml").write_text(yaml.safe_dump(topology | (settings or {})))


def read_log():
    return " ".join(Path("log").read_text().split())


def finish(*processes):
    for process in processes:
        assert process.wait(LIMIT_S) == 0, read_log()


def start_nodes(start, old, options=""):
    commands = {
        "a": "device tree.yaml --name a --state state",
        "b": "device tree.yaml --name b --state state",
        "east": "edge tree.yaml --name east --state state",
        "cloud": "cloud tree.yaml --out run",
    }
    return [
        start(command if name == old else f"{command} {options}", name == old, order)
        for name, command in commands.items()
        for order in [NAMES if name == "cloud" else NAMES[::-1]]  # only for the form `ordered`
    ]


@pytest.mark.parametrize(
    ("old", "form", "answers", "warning"),
    [
        ("", "classes", KEPT, ""),
        ("a", "classes", KEPT, "some nodes do not name their classes"),
        ("east", "classes", KEPT, "matches the classes by number"),
        ("cloud", "labels", SORTED, "renumbered, in the order 0 'lie'"),
        ("a", "labels", SORTED, "renumbered by name, in the order 0 'lie'"),
    ],
)
def test_nodes_with_own_data_agree(start, old, form, answers, warning):
    write_topology("own", form=form)
    finish(*start_nodes(start, old))
    assert read_answers(Path("run")) == answers
    assert json.loads(Path("run/model.json").read_text())["metrics"]["accuracy"] == 1
    assert warning in read_log()


def test_a_node_that_shares_the_data_is_refused_with_a_remedy(start):
    write_topology("iid")
    processes = start_nodes(start, "a")
    assert processes[0].wait(LIMIT_S) != 0
    assert "data.class_order: sorted" in read_log()
    for process in processes:
        process.kill()
        process.wait()
    for folder in ("run", "state"):
        shutil.rmtree(folder, ignore_errors=True)
    finish(*start_nodes(start, "a", "--set data.class_order=sorted"))
    assert read_answers(Path("run")) == SORTED


@pytest.mark.parametrize("partition", ["own", "iid"])
def test_stored_runs_keep_their_order(start, partition):
    write_topology(partition)
    process = start("run tree.yaml --out old --set algorithm.rounds=30", is_old=True)
    metrics = Path("old/metrics.jsonl")
    wait_until(lambda: metrics.exists() and metrics.read_text().count("\n") > 1)
    process.terminate()
    assert process.wait(LIMIT_S) != 0
    finish(start("run --resume --out old"))
    run = "run tree.yaml --set runtime=memory --out"
    finish(start(f"{run} next --set start_from=old"), start(f"{run} new"))
    assert [read_answers(Path(name)) for name in ("old", "next", "new")] == [SORTED, SORTED, KEPT]
    assert start("evaluate new", is_old=True).wait(LIMIT_S) != 0
    assert "has format 7" in read_log()


@pytest.mark.parametrize(("old", "answers"), [("", KEPT), ("cloud", SORTED)])
def test_nodes_that_share_data_take_the_clouds_order(start, old, answers):
    write_topology("iid", form="ordered")
    finish(*start_nodes(start, old))
    for folder in map(Path, ("run", "state/a.model", "state/east.model")):
        assert read_answers(folder) == answers
        assert list(hierfl.load_model(folder).predict(3 * torch.eye(4))) == NAMES
    assert "a: its classes are renumbered" in read_log()


def test_a_resumed_run_keeps_its_order_if_the_loaders_has_changed(start):
    write_topology("iid", form="ordered")
    process = start("run tree.yaml --out run --set algorithm.rounds=30")
    metrics = Path("run/metrics.jsonl")
    wait_until(lambda: metrics.exists() and metrics.read_text().count("\n") > 1)
    process.terminate()
    assert process.wait(LIMIT_S) != 0
    finish(start("run --resume --out run", order=NAMES[::-1]))
    assert list(hierfl.load_model("run").facts.labels) == NAMES
    assert read_answers(Path("run")) == KEPT


@pytest.mark.parametrize(("partition", "answers"), [("iid", KEPT), ("own", SORTED)])
@pytest.mark.parametrize("feature", ["failover", "secure-sum"])
def test_orders_differ_with_other_features(start, partition, answers, feature):
    if feature == "failover":  # west never starts
        clusters = {"east": ["a", "b"], "west": ["c"]}
        settings = {"failover": {"after": 3}}
    else:
        clusters = {"east": ["a", "b", "c"]}
        settings = {"privacy": {"kind": feature}}
    settings["edges"] = [
        {"name": name, "address": reserve_address(), "devices": devices}
        for name, devices in clusters.items()
    ]
    write_topology(partition, settings, form="ordered")
    finish(start("device tree.yaml --name c --state state"), *start_nodes(start, ""))
    assert read_answers(Path("run")) == read_answers(Path("state/c.model")) == answers


@pytest.mark.parametrize(("partition", "is_old"), [("own", True), ("iid", True), ("iid", False)])
def test_repeated_runs_keep_their_order(start, partition, is_old):
    write_topology(partition, {"repeat": {"every": "1s", "accept_worse": True}}, form="ordered")

    def list_runs():
        return {file.parent.resolve() for file in Path("runs").glob("*/model.json")}

    for options in ({"is_old": is_old}, {"order": NAMES[::-1]}):
        needed = len(list_runs()) + (2 if list_runs() else 1)
        process = start("run tree.yaml --out runs", **options)
        wait_until(lambda needed=needed: len(list_runs()) >= needed)
        process.terminate()
        process.wait(LIMIT_S)
    for folder in list_runs():
        assert read_answers(folder) == (SORTED if is_old else KEPT)
