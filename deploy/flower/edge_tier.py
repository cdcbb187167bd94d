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
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any, Self

import tomli_w
from flwr.app import ConfigRecord, Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from hierfl.config import CLOUD
from hierfl.deploy.flower.app import FAILED, errors_printed
from hierfl.deploy.flower.invitation import Node
from hierfl.deploy.flower.node_dispatcher import gather
from hierfl.deploy.flower.polling.relay import RunMonitor, ask, is_open, listening, place
from hierfl.deploy.flower.submission import own_superlink, project, read_project, start_run
from hierfl.deploy.stock_app.app import load_part, modules
from hierfl.deploy.stock_app.edge_app import EdgeApp
from hierfl.deploy.stock_app.strategies import cluster_strategy, refuse_named
from hierfl.errors import ConfigError, HierflError, RunFailed, shortened
from hierfl.link.base_grid import RUN_ID
from hierfl.link.client import Responder
from hierfl.link.flower_compat import message_from_bytes, message_to_bytes, run_status, to_message

SERVER, CLIENT = "hierfl.deploy.flower.edge_tier:server", "hierfl.deploy.flower.edge_tier:client"


@dataclass(frozen=True)
class Tier:
    """The settings of the edge tier, [tool.hierfl].

    Attributes:
        clientapp: `module:attribute` of the app's own ClientApp, for the devices.
        edge_rounds: rounds of the edges' strategy per message of the cloud, at least 1.
        edge_strategy: `module:attribute` of the edges' strategy; None: FedAvg.
        edge_timeout: seconds after which an edge ends a round without the missing devices. The
            timeout of the ServerApp's strategy, 3600 s by default in Flower, should be longer.
    """

    clientapp: str
    edge_rounds: int = 1
    edge_strategy: str | None = None
    edge_timeout: float = 1800.0

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Read the table from an app's pyproject.toml.

        Raises:
            ConfigError: if it is missing, or a key is wrong.
        """
        table = {key: value for key, value in _table(folder).items() if key != "edge"}
        own = {field.name.replace("_", "-"): field.name for field in fields(cls)}
        for key in table:
            if key not in own:
                raise _wrong(folder, key, f"is unknown; it has {', '.join(own)}")
        tier = cls(**{own[key]: value for key, value in {"clientapp": "", **table}.items()})
        if not isinstance(tier.clientapp, str) or ":" not in tier.clientapp:
            raise _wrong(folder, "clientapp", "should be module:attribute of the app's ClientApp")
        if type(tier.edge_rounds) is not int or tier.edge_rounds < 1:
            raise _wrong(folder, "edge-rounds", f"should be 1 or more, got {tier.edge_rounds!r}")
        if not isinstance(tier.edge_strategy, str | None):
            raise _wrong(folder, "edge-strategy", "should be module:attribute of a strategy")
        if type(tier.edge_timeout) not in (int, float) or not tier.edge_timeout > 0:
            raise _wrong(folder, "edge-timeout", "should be a number of seconds")
        return tier

    def write(self, folder: Path, cluster: Cluster) -> None:
        """Change a copy of the app into the app that an edge submits to its own SuperLink."""
        project = read_project(folder)
        clientapp = CLIENT if cluster.is_region else self.clientapp
        components = {"serverapp": SERVER, "clientapp": clientapp}
        project["tool"]["flwr"]["app"]["components"] = components
        project["tool"]["hierfl"]["edge"] = asdict(cluster)
        (folder / "pyproject.toml").write_text(tomli_w.dumps(project), encoding="utf-8")


@dataclass(frozen=True)
class Cluster:
    """The settings of an edge's own run, [tool.hierfl.edge] in the app that the edge submits.

    Attributes:
        node: the edge's name.
        token: a secret in the path of the run's socket.
        upstream: the id of its parent's run.
        parent: its parent's name.
        children: the number of devices, or of a region's edges, to wait for.
        rounds: rounds of the strategy per message of the parent.
        is_region: whether its children are edges.
    """

    node: str
    token: str
    upstream: str
    parent: str
    children: int
    rounds: int
    is_region: bool

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Undo `Tier.write`."""
        return cls(**_table(folder)["edge"])


def _table(folder: Path) -> Mapping[str, Any]:
    table = read_project(folder).get("tool", {}).get("hierfl")
    if not isinstance(table, dict):
        raise ConfigError(
            str(folder / "pyproject.toml"),
            "[tool.hierfl] is missing",
            f'With clientapp = "{CLIENT}" it must name the app\'s own:\n'
            '[tool.hierfl]\nclientapp = "my_app.client_app:app"',
        )
    return table


def _wrong(folder: Path, key: str, what: str) -> ConfigError:
    return ConfigError(str(folder / "pyproject.toml"), f"[tool.hierfl]: {key} {what}")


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
    reply = message_from_bytes(ask(place(token, node.name), message_to_bytes(message)))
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
    which = f"run {run} at the SuperLink {superlink}"
    while not is_open(socket, ASK_S):
        if (found := status()) is not None and found.status == "finished":
            raise RunFailed(
                f"{which} has {found.sub_status}: {shortened(found.details)}",
                f"On the edge's machine, `flwr log {run} {superlink}` shows its log.",
            )
        if time.monotonic() > deadline:
            raise RunFailed(f"{which} does not answer after {WAIT_S:.0f} s")


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Run an edge's strategy on its devices for each message of the cloud."""
    with errors_printed():
        folder = project()
        tier, cluster = Tier.read(folder), Cluster.read(folder)
        above = RunMonitor(int(cluster.upstream), cluster.parent)
        gather(grid, cluster.node, cluster.children, WAIT_S, above.over)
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

        @above.heard_of()
        def answer(data: bytes) -> bytes:
            return message_to_bytes(to_message(responder.answer_message(message_from_bytes(data))))

        with listening(place(cluster.token, cluster.node), answer):
            while not above.over():
                time.sleep(LOOK_S)
