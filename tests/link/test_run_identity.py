"""A parent admits the nodes of its own federation and run, at each of its doors."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from hierfl.config import Config, load_config
from hierfl.deploy.doctor.tls import probe_parent
from hierfl.errors import PeerRefused
from hierfl.link import frames
from hierfl.link.connector import ParentConnector
from hierfl.link.enrolment import EnrolmentServer
from hierfl.link.enrolment_client import EnrolmentClient
from hierfl.link.link_grid import LinkGrid
from hierfl.link.listener import ParentListener
from hierfl.link.options import ChildOptions, make_child_options, make_parent_options
from hierfl.link.run_waiter import wait_for_run
from hierfl.process.program import RUN_SECRET_VARIABLE
from hierfl.rounds.between_runs import hold_children_between_runs
from tests.link.raw import RawChild
from tests.link.trees import LIMIT_S
from tests.support.machines.ports import reserve_ports

PARENT = "garden"


def federation(name: str, port: int) -> Config:
    """Return a federation whose last two devices can join later."""
    edge = f"{{name: {PARENT}, address: '127.0.0.1:{port}', devices: 4, least: 2}}"
    return load_config(None, [f"name={name}", f"edges=[{edge}]"])


@pytest.fixture
def port() -> int:
    return reserve_ports(1)[0]


def hello(child: ChildOptions) -> bytes:
    return frames.encode_hello(**ParentConnector(**child).hello_fields)


def at_link(config: Config, child: ChildOptions) -> None:
    with (
        LinkGrid(**make_parent_options(config, PARENT)) as grid,
        RawChild(grid.open(), hello(child)) as raw,
    ):
        if (frame := raw.read()).WhichOneof("kind") == "goodbye":
            raise PeerRefused(frame.goodbye.reason)


def at_probe(config: Config, child: ChildOptions) -> None:
    with LinkGrid(**make_parent_options(config, PARENT)) as grid:
        if reason := probe_parent(grid.open(), hello(child), LIMIT_S).reason:
            raise PeerRefused(reason)


def at_enrolment(config: Config, child: ChildOptions) -> None:
    with EnrolmentServer(ParentListener(**make_parent_options(config, PARENT))):
        EnrolmentClient(**child).enrol(b"")


def at_pause(config: Config, child: ChildOptions) -> None:
    with ThreadPoolExecutor(1) as pool:
        with hold_children_between_runs(config, PARENT) as there:
            waiting = pool.submit(wait_for_run, child, lambda: 3)
            end = time.monotonic() + LIMIT_S
            while not there.count_new_rows() and not waiting.done() and time.monotonic() < end:
                time.sleep(0.01)
        waiting.result(LIMIT_S)


DOORS = [at_link, at_probe, at_enrolment, at_pause]

Call = Callable[[Config, ChildOptions], None]


@pytest.mark.some(2)
@pytest.mark.parametrize("door", DOORS)
def test_another_federation_with_the_same_names_and_ports(door: Call, port: int) -> None:
    here, there = federation("hospital", port), federation("school", port)
    door(here, make_child_options(here, "garden-0", None))
    with pytest.raises(PeerRefused, match="another federation: 'school', not 'hospital'"):
        door(here, make_child_options(there, "garden-0", None))
    other = make_child_options(here, "garden-0", None)
    other["plan"] = "another"
    with pytest.raises(PeerRefused, match="another configuration"):
        door(here, other)


@pytest.mark.some(2)
@pytest.mark.parametrize("door", DOORS)
def test_names_that_hierfl_run_has_started_need_its_secret(
    door: Call, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = federation("hospital", port)
    by_hand = {name: make_child_options(config, name, None) for name in ("garden-0", "garden-3")}
    monkeypatch.setenv(RUN_SECRET_VARIABLE, "that of another run")
    of_another_run = make_child_options(config, "garden-3", None)
    monkeypatch.setenv(RUN_SECRET_VARIABLE, "that of this run")
    door(config, make_child_options(config, "garden-0", None))
    door(config, by_hand["garden-3"])  # it can join later
    with pytest.raises(PeerRefused, match="`hierfl run` has started another process"):
        door(config, by_hand["garden-0"])
    with pytest.raises(PeerRefused, match="does not have the token of this run"):
        door(config, of_another_run)


@pytest.mark.some(2)
@pytest.mark.parametrize("door", DOORS)
def test_a_parent_that_is_started_by_hand_has_no_children_of_a_run(
    door: Call, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = federation("hospital", port)
    monkeypatch.setenv(RUN_SECRET_VARIABLE, "that of a run")
    launched = make_child_options(config, "garden-0", None)
    monkeypatch.delenv(RUN_SECRET_VARIABLE)
    with pytest.raises(PeerRefused, match="does not have the token of this run"):
        door(config, launched)


@pytest.mark.parametrize("door", DOORS)
def test_a_child_that_does_not_know_its_federation_is_admitted(door: Call, port: int) -> None:
    config = federation("hospital", port)
    child = make_child_options(config, "garden-0", None)
    child["federation"] = child["instance"] = ""
    door(config, child)  # raises PeerRefused otherwise
