"""The process of an edge or a region.

It does not import torch: the layout of the model is part of the parent's messages.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from hierfl.config import Config
from hierfl.config.digest import agreed
from hierfl.config.folder import MODEL
from hierfl.edge.enrolment import enrol_cluster, joining_of
from hierfl.edge.forwarding import Forwarding
from hierfl.edge.inner_node import client_app, make_inner_node
from hierfl.edge.overlap import InThread
from hierfl.edge.trained import keep_model
from hierfl.errors import RunIsOver
from hierfl.link import link_pb2 as pb
from hierfl.link.bind import wait_for_address
from hierfl.link.client import LinkClient
from hierfl.link.link_grid import LinkGrid
from hierfl.link.loop import LinkLoop
from hierfl.link.parent_options import child_options, parent_options
from hierfl.link.pause import wait_for_run
from hierfl.process.resources import freeze_heap, keep_freed_memory
from hierfl.protocol.attendance import Attendance, Coming, begin, least_in_run
from hierfl.protocol.checkpoint_files import CheckpointStore
from hierfl.protocol.costs import CostReporter
from hierfl.protocol.farewell import pausing
from hierfl.protocol.presence import PresenceReporter
from hierfl.protocol.progress import Progress, to_json
from hierfl.rounds.missed_model import NOT_REPLACED, catch_up, get_model
from hierfl.runs.step_record import StepRecord
from hierfl.tls.policy import identity, wait_until_valid

log = logging.getLogger(__name__)


def run(
    config: Config,
    name: str,
    state: Path,
    *,
    token: str = "",
    devices_token: str = "",
    patience: float | None = None,
    keep: bool = False,
    coming: Coming = None,
    on_grid: Callable[[LinkGrid], None] = lambda grid: None,
) -> bool:
    """Run one edge or region of a resolved configuration until the run is over.

    Args:
        config: the configuration.
        name: its name.
        state: the folder of its checkpoints.
        token: the secret of its parent's link; "": the link has none.
        devices_token: the secret of its own link.
        patience: seconds without its parent after which the node exits; None: `round_timeout`.
        keep: whether the node keeps the trained model, in the folder STATE/NAME.model.
        coming: see `Coming`.
        on_grid: called with its link before it opens.

    Returns:
        Whether it has taken part, and so has told its children that the run is over.

    Raises:
        HierflError: for any expected error.
        SitsOut: if runs follow each other, and no child has data for this one.
    """
    options = parent_options(config, name, devices_token)
    options["joining"] = joining_of(config, name, state)
    options["least"] = least_in_run(config, name)
    upstream = child_options(config, name, options["credentials"], token, patience)
    wait_for_address(options["address"])
    former = state / f"{name}.model"

    def send(progress: Progress) -> None:
        client.progress(to_json(progress))

    forwarding = Forwarding(config.tree, send)

    with LinkLoop() as loop:
        try:
            enrolment, attendance = enrol_cluster(
                config, loop, upstream, options, former, Attendance.of(config, name, coming)
            )
        except RunIsOver:
            if keep:
                get_model(config, upstream, former)
            raise
        with (
            LinkGrid(
                **options,
                loop=loop,
                enrolment=enrolment,
                on_progress=forwarding.receive,
            ) as grid,
            ExitStack() as stack,
        ):
            on_grid(grid)
            node = make_inner_node(
                config,
                name,
                grid,
                send,
                CheckpointStore(state, name, agreed(config)),
                StepRecord(state, name).write,
                stack.enter_context(InThread(grid)),
            )

            def welcome(welcome: pb.Welcome) -> None:
                node.join(welcome.run)
                if grid.is_open:
                    forwarding.again()
                else:
                    wait_for_address(options["address"])  # another process may have taken it since
                    grid.open(
                        model=welcome.model,
                        run=welcome.run,
                        max_frame=welcome.max_frame,
                        common=welcome.common,
                    )
                    begin(config, name, grid, attendance)
                presence.repeat()

            client = LinkClient(
                **upstream,
                app=client_app(node),
                loop=loop,
                on_welcome=welcome,
                position=lambda: node.position,
            )
            presence = stack.enter_context(PresenceReporter(grid, send, lambda: node.abstaining))
            devices = [child for child in grid.roster if child.name not in config.tree.children]
            below = partial(forwarding.devices.of, devices)
            stack.enter_context(CostReporter(config, [name], lambda _, costs: send(costs), below))
            keep_freed_memory()
            freeze_heap()
            client.serve()
            best, took_part = client.best, grid.is_open
            grid.best = best if best == NOT_REPLACED else node.keep(best)
    if keep and not config.personal and best != NOT_REPLACED:
        trained = node.trained()
        is_final = trained is not None and best in (0, trained.rounds + 1) and not client.missed_end
        if trained is not None and trained.rounds and (is_final or config.repeat is None):
            keep_model(trained, config, b"" if enrolment is None else enrolment.merged, former)
        if client.missed_end:
            get_model(config, upstream, former)
        elif not is_final:
            catch_up(config, upstream, former)
    node.finish()
    return took_part


def wait(config: Config, name: str, state: Path) -> Coming:
    """Wait until the next run begins, and return who comes; return at once if one is going on.

    Args:
        config: the configuration, with `repeat`.
        name: the node's name.
        state: the folder of its checkpoints.

    Raises:
        HierflError: if its address cannot be bound, or its parent does not admit it.
    """
    wait_until_valid(config, name)
    former, parent = state / f"{name}.model", child_options(config, name, identity(config, name))
    is_first = not (former.exists() or CheckpointStore(state, name).runs())
    with pausing(config, name, former / MODEL) as waiting:

        def pass_on_model() -> None:
            if get_model(config, parent, former):
                waiting.pause.again()

        wait_for_run(parent, waiting.rows, waiting.nodes, pass_on_model)
        return None if is_first else waiting.nodes()
