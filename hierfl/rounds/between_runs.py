"""A parent outside a run: holds its children until the next run, or dismisses them."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event

from hierfl.config import CLOUD, Config
from hierfl.config.tree import Tree
from hierfl.link import link_pb2 as pb
from hierfl.link.bind import wait_for_address
from hierfl.link.enrolment import EnrolmentServer
from hierfl.link.frames import BETWEEN_RUNS, choose_goodbye
from hierfl.link.listener import ParentListener
from hierfl.link.options import make_parent_options
from hierfl.link.pause import PauseServer
from hierfl.link.run_waiter import WAIT_POLL_S
from hierfl.membership.deadlines import GOODBYE_DURATION_S
from hierfl.membership.idle import get_idle_heartbeat_s
from hierfl.units import join_names

log = logging.getLogger(__name__)

GOODBYE_POLL_S = 2.0
"""Seconds between checks whether all children were notified; they fetch the model meanwhile."""


def announce_run_over(
    config: Config,
    name: str = CLOUD,
    seconds: float | None = GOODBYE_DURATION_S,
    model: Path | None = None,
) -> None:
    """Listen at a parent's address, and notify each child that connects that the run is over.

    Args:
        config: the configuration.
        name: the parent's name.
        seconds: how long to listen, unless all children are notified earlier; None: until the
            process is stopped.
        model: see `hold_children_between_runs`.

    Raises:
        HierflError: if the address cannot be bound.
    """
    with _serve_between_runs(config, name, model) as (pause, enrolment):
        enrolment.dismiss_children(*choose_goodbye(None))
        log.info("%s: the run is over; nodes that connect later are told so", name)
        end = math.inf if seconds is None else time.monotonic() + seconds
        stop = Event()
        while not stop.wait(GOODBYE_POLL_S) and (time.monotonic() < end or pause.open_downloads):
            children = set(config.tree.children[name])
            if seconds is not None and enrolment.dismissed_children >= children:
                # Listen for one more interval, so that the last child can fetch the model.
                end = 0.0


def hand_out_model(config: Config, name: str, model: Path, children: Collection[str]) -> None:
    """After a single run, stay until some children have fetched the model, or would have asked.

    Args:
        config: the configuration.
        name: the parent's name.
        model: see `hold_children_between_runs`.
        children: those that lack the model; see `ParentMembership.list_children_without_model`.
    """
    if not children or config.repeat is not None:
        return
    log.info("offering the final model to %s", join_names([*children]))
    end = time.monotonic() + GOODBYE_DURATION_S
    with _serve_between_runs(config, name, model) as (pause, enrolment):
        enrolment.dismiss_children(*choose_goodbye(None))
        while pause.open_downloads or (
            time.monotonic() < end and not pause.supplied_children.issuperset(children)
        ):
            time.sleep(WAIT_POLL_S)


class WaitingNodes:
    """The nodes below a parent that wait for the next run. Thread-safe.

    Attributes:
        pause_server: the server at which the children wait.
    """

    def __init__(self, pause: PauseServer, tree: Tree) -> None:
        self.pause_server = pause
        self._tree = tree

    def count_new_rows(self) -> int:
        """Return the total number of new data rows that the waiting nodes have reported."""
        return sum(request.rows for request in self.pause_server.get_waiting_children().values())

    def get_names(self) -> frozenset[str]:
        """Return the names of the waiting nodes."""
        found = set[str]()
        for request in self.pause_server.get_waiting_children().values():
            found.update(request.nodes)
        return frozenset(found & self._tree.roles.keys())


@contextmanager
def hold_children_between_runs(
    config: Config, name: str = CLOUD, model: Path | None = None
) -> Iterator[WaitingNodes]:
    """Keep a parent's children waiting for the next run until the `with` block ends.

    Children that are still in the previous run, such as after a suspend, are dismissed from it.

    Args:
        config: the configuration.
        name: the parent's name.
        model: the weights file of the last model, with its description beside it (NAME.json), to
            offer to children that have missed the end of a run.

    Raises:
        HierflError: if the address cannot be bound.
    """
    with _serve_between_runs(config, name, model) as (pause, enrolment):
        enrolment.dismiss_children(pb.Goodbye.FAILED, BETWEEN_RUNS)
        yield WaitingNodes(pause, config.tree)
        enrolment.dismiss_children(pb.Goodbye.BUSY, "the next run begins")
        pause.release_children()


@contextmanager
def _serve_between_runs(
    config: Config, name: str, model: Path | None
) -> Iterator[tuple[PauseServer, EnrolmentServer]]:
    options = make_parent_options(config, name)
    options["idle_heartbeat"] = get_idle_heartbeat_s(config)
    wait_for_address(options["address"])
    listener = ParentListener(**options)
    # With personal parameters, only devices have complete models.
    pause = PauseServer(listener, None if config.personal else model)
    with EnrolmentServer(listener, extra_methods=pause.methods) as enrolment:
        yield pause, enrolment
