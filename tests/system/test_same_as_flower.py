"""An app sees the same in Flower's simulation and in every way that hierfl runs it."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps.stock_apps import APPS, assert_equal, with_an_edge_tier
from tests.support.flower.engine import LIMIT_S, Engine, hurried_engine
from tests.support.flower.superlink import flower, tool
from tests.support.nodes.harness import hierfl
from tests.support.waiting.events import line_with

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1200)]

NODES = 4
FLOWER_S = 500
"""Seconds that the app may take on Flower's own runtime."""

ASKED = {"nodes", "replies", "rows", "same ids", "errors", "returned"}
"""What an app gets to see in queries, of whose replies edges return only the mean."""


def config(folder: Path, *, asks: bool = True) -> dict[str, Any]:
    """Return the run config of the app, whose nodes write into a folder."""
    folder.mkdir()
    return {"results": str(folder / "results.json"), "folder": str(folder), "asks": asks}


def found(folder: Path) -> dict[str, Any]:
    """Return what the ServerApp has seen, and each node; all ids belong to one node."""
    nodes = [json.loads((folder / f"{number}.json").read_text()) for number in range(NODES)]
    ids = [node.pop("ids") for node in nodes]
    assert all(addressed == own for addressed, own in ids)
    assert len({own for _, own in ids}) == NODES
    draws = [draw for node in nodes for draw in node.pop("draws")]
    assert len({*draws}) == len(draws)  # no node repeats the random numbers of another, or its own
    return {**json.loads((folder / "results.json").read_text()), "at nodes": nodes}


@pytest.fixture(scope="module")
def theirs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """What Flower's simulation lets the app see."""
    pytest.importorskip("ray")
    place = tmp_path_factory.mktemp("theirs")
    texts = [f"{key}={json.dumps(value)}" for key, value in config(place / "seen").items()]
    with flower(place, nodes=0) as environment:
        command = [
            tool("flwr"),
            "run",
            str(APPS / "witness"),
            "here",
            "--stream",
            "--federation-config",
            f"num-supernodes={NODES}",
            "--run-config",
            " ".join(texts),
        ]
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=FLOWER_S
        )
    assert (place / "seen" / "results.json").exists(), done.stdout + done.stderr
    return found(place / "seen")


def accelerated(place: Path, *arguments: str, asks: bool = True) -> dict[str, Any]:
    """Run the app with `hierfl flower run`."""
    given = config(place / "seen", asks=asks)
    texts = [f"{key}={json.dumps(value)}" for key, value in given.items()]
    done = hierfl(
        "flower",
        "run",
        str(APPS / "witness"),
        "--nodes",
        str(NODES),
        *arguments,
        "--run-config",
        " ".join(texts),
        cwd=place,
    )
    assert done.returncode == 0, done.stderr
    return found(place / "seen")


def on_the_engine(here: Engine, place: Path) -> dict[str, Any]:
    """Run the app with the two lines of hierfl's edge tier on `hierfl flower up`."""
    app = shutil.copytree(APPS / "witness", place / "app")
    with_an_edge_tier(app, "edge-rounds = 1")  # the app has code that reads replies
    here.app = app
    with here.run(**config(place / "seen", asks=False)) as run:
        line_with(run, "Strategy execution finished")
        run.wait(LIMIT_S)
    return found(place / "seen")


def without_queries(seen: dict[str, Any]) -> dict[str, Any]:
    """Return what an app sees that sends no query."""
    nodes = [{**node, "calls": 4} for node in seen["at nodes"]]  # two rounds
    return {**{key: value for key, value in seen.items() if key not in ASKED}, "at nodes": nodes}


def test_without_edges_it_is_all_the_same(theirs: dict[str, Any], tmp_path: Path) -> None:
    assert theirs["replies"] == theirs["nodes"] == NODES and theirs["same ids"]
    assert theirs["returned"] == [[0, 1, 2]] * 3
    assert theirs["errors"] and theirs["rows"] == [10, 30, 40]
    assert_equal(accelerated(tmp_path), theirs, rel=1e-5)


@pytest.fixture(scope="module")
def here(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    """One engine for the tests below. It polls until the file ends, so other tests go above."""
    with hurried_engine(tmp_path_factory.mktemp("home"), "--set=edges.1.devices=2") as here:
        yield here


@pytest.mark.parametrize("way", ["run", "up"])
def test_with_edges_models_and_metrics_are_the_same(
    way: str, theirs: dict[str, Any], tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if way == "run":
        ours = accelerated(tmp_path, "--edges", "2", asks=False)
    else:
        ours = on_the_engine(request.getfixturevalue("here"), tmp_path)
    assert_equal(ours, without_queries(theirs), rel=1e-5)


def test_on_flowers_engine_noise_that_is_too_small_with_edges_is_refused(
    here: Engine, tmp_path: Path
) -> None:
    app = shutil.copytree(APPS / "witness", tmp_path / "app")
    with_an_edge_tier(app)
    with (app / "witness" / "server_app.py").open("a") as file:
        file.write("from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping")
        file.write("\nWRAPPER = DifferentialPrivacyServerSideFixedClipping\n")
    here.app = app
    with here.run(**config(tmp_path / "seen", asks=False)) as run:
        line_with(run, "its noise would be too small")
        run.wait(LIMIT_S)
    assert not [*(tmp_path / "seen").glob("[0-9].json")]
