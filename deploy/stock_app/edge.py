"""An edge or a region in the run of a Flower app: runs a strategy on its children."""

from __future__ import annotations

import logging
import time
from pathlib import Path

from hierfl.config import Config
from hierfl.deploy.stock_app.app import app_of, log_as_node, run_id_of
from hierfl.deploy.stock_app.edge_app import EdgeApp
from hierfl.deploy.stock_app.shared_grid import SharedGrid
from hierfl.deploy.stock_app.strategies import cluster_strategy
from hierfl.edge.enrolment import joining_of
from hierfl.edge.forwarding import Forwarding
from hierfl.errors import ConfigError
from hierfl.link import link_pb2 as pb
from hierfl.link.bind import wait_for_address
from hierfl.link.client import LinkClient
from hierfl.link.flower_compat import assume_identity
from hierfl.link.loop import LinkLoop
from hierfl.link.parent_options import child_options, parent_options
from hierfl.loader import add_folder
from hierfl.protocol.presence import PresenceReporter
from hierfl.protocol.progress import LinkTraffic, Progress, StepDone, to_json
from hierfl.protocol.tier_traffic import TierTraffic

log = logging.getLogger(__name__)


def run_edge(config: Config, name: str, state: Path) -> None:
    """Run one edge or region of a topology with an app until the run is over.

    Args:
        config: the topology.
        name: its name.
        state: the folder in which the names of new devices are stored.

    Raises:
        HierflError: for any expected error.
    """
    if config.app is None:
        raise ConfigError("app", "this topology has no Flower app")
    log_as_node()
    add_folder(config.app.path)  # for codecs of the app's own
    options = parent_options(config, name)
    upstream = child_options(config, name, options["credentials"])
    chosen = config.app.edge_strategy
    least = options["least"] or len(options["children"])
    strategy = cluster_strategy(chosen, app_of(config).folder if chosen else None, least)
    wait_for_address(options["address"])

    own, begun = config.tree.find(name).node, time.monotonic()
    rounds, timeout = config.app.edge_rounds, config.quorum.step_timeout
    if own.edges:
        rounds, timeout = own.rounds, config.round_timeout(name)

    def send(progress: Progress) -> None:
        client.progress(to_json(progress))

    def tell(line: str) -> None:
        log.warning("%s", line)
        presence.check()

    def on_round(number: int, step: int, replies: int) -> None:
        sent, seconds = grid.ledger.traffic(), time.monotonic() - begun
        total = sent.up.payload + sent.down.payload
        steps = (number - 1) * rounds + step
        send(StepDone(number, step, steps / seconds, replies, total))

    def on_exchange() -> None:
        """Tell the parent what was sent, before it gets the reply."""
        ledgers = (TierTraffic.of(one, config.tree) for one in (grid.ledger, grid.full))
        sent, full = (tuple(one.to_list()) for one in ledgers)
        send(LinkTraffic(sent, full, tuple(grid.faults().to_list())))

    def welcome(welcome: pb.Welcome) -> None:
        assume_identity(run_id_of(welcome.run))  # of the messages to its devices
        if grid.is_open:
            forwarding.again()
        else:
            wait_for_address(options["address"])  # another process may have taken it since
            grid.open(model=welcome.model, run=welcome.run)
        presence.repeat()

    forwarding, joining = Forwarding(config.tree, send), joining_of(config, name, state)
    with LinkLoop() as loop:
        grid = SharedGrid(**options, loop=loop, joining=joining, on_progress=forwarding.receive)
        app = EdgeApp(
            name, grid, strategy, rounds, timeout, not chosen, tell, on_round, on_exchange
        )
        presence = PresenceReporter(grid, send, lambda: app.faults)
        client = LinkClient(**upstream, app=app, loop=loop, on_welcome=welcome)
        with grid, presence:
            client.serve()
