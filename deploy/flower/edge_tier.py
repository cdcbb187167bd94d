"""An edge tier under any Flower app on Flower's engine: two lines of the app's pyproject.toml.

    [tool.flwr.app.components]
    clientapp = "hierfl.deploy.flower.edge_tier:client"

    [tool.hierfl]
    clientapp = "my_app.client_app:app"

The nodes of the SuperLink that `flwr run` uses are edges. At the first message, an edge's ClientApp
submits the app to the edge's own SuperLink. That run has the app's own ClientApp, and the ServerApp
`server` of this module, which runs until the end of the cloud's run. It holds the edge's strategy
and answers the cloud's messages on behalf of the devices. Flower starts a new process at the edge
for each of these messages, which forwards it to the ServerApp. A node without its own SuperLink is
a device.
"""

from __future__ import annotations

import secrets
import shutil
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from flwr.app import ConfigRecord, Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from hierfl.config import CLOUD
from hierfl.deploy.flower.app import FAILED, errors_printed
from hierfl.deploy.flower.invitation import Node
from hierfl.deploy.flower.node_dispatcher import gather
from hierfl.deploy.flower.polling.relay import Relay, ask, is_open, place
from hierfl.deploy.flower.polling.run_monitor import RunMonitor
from hierfl.deploy.flower.submission import own_superlink, project, start_run
from hierfl.deploy.flower.tier_settings import Cluster, Tier
from hierfl.deploy.stock_app.app import load_part, modules
from hierfl.deploy.stock_app.cluster_strategy import cluster_strategy
from hierfl.deploy.stock_app.edge_app import EdgeApp
from hierfl.deploy.stock_app.privacy import refuse_named
from hierfl.errors import HierflError, RunFailed, shortened
from hierfl.link.base_grid import RUN_ID
from hierfl.link.client import Responder
from hierfl.link.flower_compat import message_from_bytes, message_to_bytes, run_status, to_message

STATE = "hierfl.edge_tier"
"""The record of an edge's `context.state` with the token of its own run's socket."""

WAIT_S = 180.0
"""Seconds within which an edge's own run must start, and its devices must be connected."""

LOOK_S = 0.2
ASK_S = 3.0
"""Seconds between two status requests while an edge's own run starts."""


class _Client(ClientApp):
    """At a device, the app's own ClientApp; at an edge, it forwards messages to the edge's run."""

    def __call__(self, message: Message, context: Context) -> Message:
        """Answer a message.

        Raises:
            ConfigError: if [tool.hierfl] is wrong, or the app's ClientApp cannot be loaded.
        """
        with errors_printed():
            folder = project()
            tier = Tier.read(folder)
            is_edge = "superlink" in context.node_config
            own = None if is_edge else load_part(tier.clientapp, "clientapp", ClientApp, folder)
        if own is not None:
            return own(message, context)
        try:
            with errors_printed():
                return _pass_on(message, context, folder, tier)
        except HierflError as error:
            return Message(Error(FAILED, str(error)), reply_to=message)


client = _Client()
server = ServerApp()


def _pass_on(message: Message, context: Context, folder: Path, tier: Tier) -> Message:
    """Return the reply of the edge's own run to a message; start the run if necessary."""
    node = Node.of(context, f"edge-{context.node_id}")
    token = context.state.config_records.get(STATE, ConfigRecord()).get("token")
    if not isinstance(token, str) or not is_open(place(token, node.name)):
        token = secrets.token_hex(16)
        run = _start(node, context, folder, tier, token)
        context.state[STATE] = ConfigRecord({"token": token})
        _await(place(token, node.name), own_superlink(node), run)
    reply = message_from_bytes(ask(place(token, node.name), message_to_bytes(message), 0.0))
    if reply.has_error():
        return Message(Error(reply.error.code, reply.error.reason), reply_to=message)
    return Message(reply.content, reply_to=message)


def _start(node: Node, context: Context, folder: Path, tier: Tier, token: str) -> int:
    """Submit the app to the edge's own SuperLink; return the run id."""
    own = folder.joinpath(*(tier.edge_strategy or "").partition(":")[0].split("."))
    refuse_named(file for file in modules(folder) if file.with_suffix("") != own)
    edges, parent = node.number("edges"), str(node.config.get("parent", CLOUD))
    cluster = Cluster(
        node=node.name,
        token=token,
        upstream=str(context.run_id),
        parent=parent,
        children=edges or node.number("devices"),
        rounds=node.number("rounds") if edges else tier.edge_rounds,
        is_region=bool(edges),
    )
    with tempfile.TemporaryDirectory(prefix="hierfl-") as place_:
        copy = Path(place_) / folder.name
        shutil.copytree(folder, copy, ignore=shutil.ignore_patterns("__pycache__"))
        tier.write(copy, cluster)
        return start_run(copy, node, context.run_config, until_its_end=False)


def _await(socket: Path, superlink: str, run: int) -> None:
    """Wait until an edge's own run accepts messages.

    Raises:
        RunFailed: if it has ended, or does not answer in time.
    """
    status, deadline = run_status(superlink, run), time.monotonic() + WAIT_S
    asks = time.monotonic() + ASK_S
    while not is_open(socket):
        now = time.monotonic()
        if now > asks:
            asks, found = now + ASK_S, status()
            if found is not None and found.status == "finished":
                raise RunFailed(
                    f"run {run} at the SuperLink {superlink} has {found.sub_status}: "
                    f"{shortened(found.details)}",
                    f"On the edge's machine, `flwr log {run} {superlink}` shows its log.",
                )
        if now > deadline:
            raise RunFailed(f"run {run} at the SuperLink {superlink} does not answer after "
                            f"{WAIT_S:.0f} s")  # fmt: skip
        time.sleep(LOOK_S)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Run an edge's strategy on its devices for each message of the cloud."""
    with errors_printed(), ExitStack() as stack:
        folder = project()
        tier, cluster = Tier.read(folder), Cluster.read(folder)
        above = RunMonitor(int(cluster.upstream), cluster.parent)
        gather(grid, cluster.children, WAIT_S, "children", above.over)
        app = EdgeApp(
            cluster.node,
            grid,
            cluster_strategy(tier.edge_strategy, folder, cluster.children),
            rounds=cluster.rounds,
            timeout=tier.edge_timeout,
            screen=not tier.edge_strategy,
            tell=lambda line: print(line, flush=True),
        )
        responder = Responder(app, Context(RUN_ID, 0, {}, RecordDict(), {}))

        def answer(data: bytes) -> bytes:
            with above.heard_of():
                reply = responder.answer_message(message_from_bytes(data))
                return message_to_bytes(to_message(reply))

        stack.enter_context(Relay(place(cluster.token, cluster.node), answer))
        while not above.over():
            time.sleep(LOOK_S)
