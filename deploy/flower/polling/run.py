"""`link = "flower"`: both tiers use only Flower's messages, for networks without open ports.

The cloud's ServerApp asks each edge for its name. The edge's ClientApp submits the app to the
edge's own SuperLink, whose ServerApp asks the devices. After that, each frame of a direct run is
sent as a Flower message, for which Flower starts a new process. A device's process restores the
state that the previous one has saved to disk; an edge's process forwards the frame to its
ServerApp.
"""

from __future__ import annotations

import json
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from typing import Any, NamedTuple

from flwr.app import Context, Message, RecordDict
from flwr.serverapp import Grid

from hierfl.clients.device import Device
from hierfl.clients.device import client_app as device_app
from hierfl.cloud.initial_state import InitialState
from hierfl.cloud.main import train
from hierfl.config import CLOUD, Config, read_config
from hierfl.config.digest import agreed
from hierfl.deploy.flower.cloud import begun, discovered
from hierfl.deploy.flower.invitation import Invitation, Node, state_folder
from hierfl.deploy.flower.node_dispatcher import gather, nodes
from hierfl.deploy.flower.polling.grid import Tunnel, ask_all, from_content, to_reply, to_request
from hierfl.deploy.flower.polling.relay import Relay, RunMonitor, ask, place
from hierfl.deploy.flower.settings import (
    DiscoverySettings,
    Subtree,
    Value,
    check,
    edges_of,
    subtree,
)
from hierfl.deploy.flower.submission import submit
from hierfl.edge.inner_node import client_app as edge_app
from hierfl.edge.inner_node import make_inner_node
from hierfl.errors import ConfigError, RunFailed
from hierfl.learning.loaded import Loaded, known, load_data
from hierfl.learning.setup import make_trainer
from hierfl.learning.torch_settings import configure_torch
from hierfl.link import link_pb2 as pb
from hierfl.link.base_grid import RUN_ID
from hierfl.link.client import Responder, Vote
from hierfl.link.flower_compat import assume_identity
from hierfl.link.frames import REVISION, WireFrame
from hierfl.planning.plan import make_plan
from hierfl.protocol.checkpoint_files import CheckpointStore
from hierfl.protocol.facts import Facts, merge
from hierfl.version import __version__

NOWHERE = "127.0.0.1:0"
"""The address of a node that has no link."""

LOOK_S = 1.0
"""Seconds between two checks whether the run is over."""


class Found(NamedTuple):
    """The nodes of a SuperLink, sorted by name.

    Attributes:
        node_ids: name -> Flower's node id.
        facts: name -> the node's reply.
        seconds: the duration of the exchange.
    """

    node_ids: dict[str, int]
    facts: dict[str, dict[str, Any]]
    seconds: float

    def subtrees(self) -> dict[str, Subtree | None]:
        """Return what is below each node; None for a device."""
        return {name: facts.get("subtree") for name, facts in self.facts.items()}


def call(
    grid: Grid, invitation: Invitation, number: int, what: str, look: Callable[[], object] = bool
) -> Found:
    """Wait until `number` nodes are connected, and ask all of them for their names.

    `look` is called about twice a second while waiting; its exceptions are propagated.

    Raises:
        RunFailed: if too few nodes connect in time, one does not reply or is of the first release,
            or two have the same name.
    """
    gather(grid, number, invitation.wait, what, look)
    messages = [
        replace(invitation, registered=name).to_message(node_id, "query.who")
        for node_id, name in nodes(grid).items()
    ]
    begin = time.monotonic()
    replies = ask_all(grid, messages, invitation.wait, look)
    seconds = time.monotonic() - begin
    found = Found({}, {}, seconds)
    told = {node_id: json.loads(reply) for node_id, reply in replies.items()}
    for node_id, facts in sorted(told.items(), key=lambda item: item[1]["name"]):
        if facts["name"] in found.facts:
            raise RunFailed(
                f"two nodes are called {facts['name']}", "Give each SuperNode a name of its own."
            )
        if not facts.get("revision"):
            raise RunFailed(
                f"{facts['name']} has hierfl 0.1.0, which cannot read the configuration of this "
                "run in Flower's messages",
                f'Install hierfl {__version__} there, or set link = "stream".',
            )
        found.node_ids[facts["name"]], found.facts[facts["name"]] = node_id, facts
    return found


def enrol(
    grid: Grid, children: Mapping[str, int], config: str, token: str, timeout: float
) -> dict[str, Facts]:
    """Return what each child's data, or that of an edge's devices together, is like.

    Args:
        grid: Flower's own.
        children: Flower's node id by name.
        config: the federation's configuration, YAML.
        token: the run's secret.
        timeout: seconds within which all must answer.

    Raises:
        RunFailed: a child has failed, or does not answer in time.
        PayloadError: a child's answer is not a summary.
    """
    messages = [
        to_request(pb.Tunnelled(config=config, token=token, name=name), node_id)
        for name, node_id in children.items()
    ]
    replies = ask_all(grid, messages, timeout)
    return {name: Facts.from_bytes(replies[node_id]) for name, node_id in children.items()}


def cloud(grid: Grid, own: DiscoverySettings, run_config: Mapping[str, Value]) -> None:
    """Run the federation whose edges are the nodes of this SuperLink.

    Raises:
        HierflError: for a failure that the user can correct.
    """
    check(run_config)  # wrong keys are reported before any node is contacted
    token = secrets.token_hex(16)
    found = call(grid, Invitation(CLOUD, "", token, own.wait), own.edges, "edges")
    config = discovered(run_config, own, {"edges": edges_of(found.subtrees())})
    if config.is_masked:
        raise ConfigError(
            "privacy.kind",
            "should not be secure-sum with link = flower: each message can be processed by another "
            "process, and keys do not leave a process",
            "Set link = stream.",
        )
    configure_torch()
    quorum, text = config.quorum.edges, config.to_yaml()
    with begun(config, own) as (folder, state):

        def enrolled(own: Loaded) -> Facts:
            edges = enrol(grid, found.node_ids, text, token, config.quorum.round_timeout)
            return merge(edges | ({CLOUD: own.facts} if own.facts else {}))

        initial = InitialState.of(config, folder, enrolled if config.data.is_own else None)
        facts = initial.task.facts.to_bytes() if config.data.is_own else b""
        print(_warning(config, max(facts["seconds"] for facts in found.facts.values())), flush=True)
        with Tunnel(grid, found.node_ids, quorum, text, initial.run, token, facts) as tunnel:
            try:
                train(config, folder, state, initial, tunnel)
            finally:
                tunnel.goodbye()


def _warning(config: Config, seconds: float) -> str:
    """Return a warning with the shortest duration of the run, given that of an empty message."""
    settings = config.algorithm
    messages = settings.rounds * (settings.edge_steps + 3) + 1
    total = timedelta(seconds=round(messages * seconds))
    return (
        f"link = flower: this run sends about {messages} messages in sequence, which take at least "
        f"{seconds:.1f} s each, {total} in total; with link = stream a message takes milliseconds"
    )


def edge(grid: Grid, own: DiscoverySettings) -> None:
    """Run an edge or region: handle its parent's messages, which ClientApps here forward.

    Raises:
        HierflError: for a failure that the user can correct.
    """
    with ExitStack() as stack:
        serving = _Serving(grid, own, stack)
        stack.enter_context(Relay(place(own.token, own.node), serving.answer))
        serving.serve()


class _Serving:
    """An edge or region. Its `Below` is created with the first request, which has the config.

    The ServerApp's main thread calls `serve`; requests are handled in another thread.
    """

    def __init__(self, grid: Grid, own: DiscoverySettings, stack: ExitStack) -> None:
        self._grid = grid
        self._own = own
        self._stack = stack
        self._above = RunMonitor(int(own.upstream), own.parent)
        self._token = secrets.token_hex(16)
        self._found: Future[Found] = Future()
        self._child: Responder | None = None
        self._over = threading.Event()

    def serve(self) -> None:
        """Find the children, and wait for the end of the run.

        Raises:
            RunFailed: if children are missing, which `answer` then raises too; or if the cloud's
                run has failed or was stopped.
        """
        own = self._own
        invitation = Invitation(own.node, "", self._token, own.wait)
        try:
            found = call(self._grid, invitation, own.devices, "children", self._above.over)
            self._found.set_result(found)
        except BaseException as error:
            self._found.set_exception(error)
            raise
        while not self._over.wait(LOOK_S) and not self._above.over():
            pass

    def answer(self, data: bytes) -> bytes:
        """Handle a frame; an empty request returns the subtree."""
        with self._above.heard_of():
            return self._answer(data)

    def _answer(self, data: bytes) -> bytes:
        if not data:
            found = self._found.result()
            # of a message to a device; below a region, edges first submit the app
            seconds = max(one.get("seconds", found.seconds) for one in found.facts.values())
            own = replace(self._own, reserve=0, later="")  # here, no node can join later
            below = subtree(own, NOWHERE, found.subtrees())
            return json.dumps({"subtree": below, "seconds": seconds}).encode()
        asked = pb.Tunnelled.FromString(data)
        if asked.over:
            self._over.set()
            return b""
        if not asked.frame:
            return self._enrol(asked.config).to_bytes()
        if self._child is None:
            self._child = self._open(asked)
        return _answer(self._child, asked)

    def _enrol(self, text: str) -> Facts:
        config, devices = read_config(text), self._found.result().node_ids
        return merge(enrol(self._grid, devices, text, self._token, config.quorum.round_timeout))

    def _open(self, asked: pb.Tunnelled) -> Responder:
        config = read_config(asked.config)
        name, children = self._own.node, self._found.result().node_ids
        order = {child: children[child] for child in config.tree.children[name]}
        quorum = config.quorum_of(name)
        tunnel = Tunnel(
            self._grid, order, quorum, asked.config, asked.run, self._token, asked.facts
        )
        self._stack.enter_context(tunnel)
        if name not in config.tree.clusters:
            self._stack.callback(tunnel.goodbye)  # edges wait for it, devices do not
        store = CheckpointStore(state_folder(config), name, agreed(config))
        node = make_inner_node(config, name, tunnel, lambda news: None, store)
        node.join(asked.run)
        return _child(edge_app(node), name)


def who(message: Message, context: Context) -> dict[str, Any]:
    """Return this node's name and, for an edge, its devices; start the edge's own run first."""
    invitation = Invitation.from_message(message)
    node = Node.of(context, invitation.registered)
    own = {"name": node.name, "revision": REVISION}
    if "superlink" not in node.config:
        return own
    # Without a link, the edge polls the status of its parent's run.
    submit(node, replace(invitation, address=str(message.metadata.run_id)), "flower")
    facts = ask(place(invitation.token, node.name), b"", invitation.wait)
    return {**own, **json.loads(facts)}


def frame(message: Message, context: Context) -> bytes:
    """Handle a frame; return the reply."""
    data = from_content(message.content)
    asked = pb.Tunnelled.FromString(data)
    node = Node.of(context, asked.name)
    if "superlink" in node.config:
        return ask(place(asked.token, node.name), data, 0.0)
    return device_frame(node, asked)


def device_frame(node: Node, asked: pb.Tunnelled) -> bytes:
    """Restore the state that the previous process has saved, handle one frame, save the state."""
    if asked.over:
        return b""
    configure_torch()
    config: Config = node.local(asked.config)
    data = load_data(config, node.name)
    if not asked.frame:
        return known(data).to_bytes()
    facts = Facts.from_bytes(asked.facts) if asked.facts else known(data)
    trainer = make_trainer(config, node.name, data, facts)
    folder = state_folder(config)
    model = trainer.model
    plan = make_plan(config, model.layout, model.buffer_layout.d)
    store = CheckpointStore(folder, node.name, agreed(config))
    device = Device(node.name, config, plan, trainer, store)
    device.join(asked.run)
    left = CheckpointStore(folder, f"{node.name}.paused", agreed(config)).join(asked.run)
    if (paused := left.last()) is not None:
        device.resume(paused)
    child = _child(device_app(device), node.name, device.vote)
    answer = _answer(child, asked)
    left.write(device.pause())
    return answer


def _answer(child: Responder, asked: pb.Tunnelled) -> bytes:
    return to_reply(child.answer(WireFrame(asked.frame, asked.payloads)))


def _child(app: Any, name: str, vote: Vote | None = None) -> Responder:
    assume_identity(RUN_ID)
    return Responder(app, Context(RUN_ID, 0, {"name": name}, RecordDict(), {}), vote)
