"""Connects the devices of a process to their edges, and lets one device compute at a time."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from hierfl.clients.device import TrainingDevice, make_device_app
from hierfl.clients.edge_access import EdgeAccess
from hierfl.clients.edge_gate import EdgeGate
from hierfl.clients.masked import make_vote_handler
from hierfl.config import Config
from hierfl.learning.training.setup import compute_model_fingerprint
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.link import link_pb2 as pb
from hierfl.link.client import PlainLinkClient, serve_clients
from hierfl.link.connections import ConnectionPool
from hierfl.link.failover_client import FailoverClient, make_failover_client
from hierfl.link.options import ChildOptions
from hierfl.link.responder import VoteHandler
from hierfl.link.usage_reporter import UsageReporter
from hierfl.membership.ending import infer_best_round
from hierfl.planning.ballot_sums import get_ballot_sum_factory
from hierfl.planning.plan import RunPlan
from hierfl.rounds.missed_model import offers_other_model
from hierfl.rounds.model_holders import read_descent, report_held_models
from hierfl.telemetry.costs import CostReporter
from hierfl.telemetry.progress import NodeProgress, encode_progress_json


class DeviceConnections:
    """The streams on which the devices of a process answer their edges during a run.

    Args:
        config: the configuration.
        plan: the algorithm and the sizes of frames, which are the same for all devices.
        access: how the devices reach their edges.
        devices: the devices by name.
        trainers: each device's trainer.
        before_vote: called with a device's name before each of its votes.
        folders: each device's model folder, whose earlier models the device reports to the cloud.

    Attributes:
        cost_reporter: sends CPU, memory and power usage to the edges within its `with` block.
    """

    def __init__(
        self,
        config: Config,
        plan: RunPlan,
        access: EdgeAccess,
        devices: Mapping[str, TrainingDevice],
        trainers: Mapping[str, DeviceTrainer],
        before_vote: Callable[[str], None],
        folders: Mapping[str, Path] = {},
    ) -> None:
        self._config = config
        self._access = access
        self._devices = devices
        self._trainers = trainers
        self._before_vote = before_vote
        self._folders = folders
        self._compute_lock = threading.Lock()
        pool = ConnectionPool(len(devices) > 1, get_ballot_sum_factory(config, plan.algorithm))
        self.cost_reporter = CostReporter(config, [*devices], self._send_progress)
        self._clients = {
            name: self._make_client(name, pool, plan.max_frame_bytes) for name in devices
        }

    def serve(self, on_end: Callable[[str, int], None]) -> None:
        """Answer the edges until each device's run is over; if one device fails, all are stopped.

        Args:
            on_end: called as soon as a device's run is over, with its name and the result of
                `infer_best_round`. The other devices wait meanwhile.
        """
        for client in serve_clients(self._clients.values()):
            name = client.name
            if isinstance(client, FailoverClient):  # a missed model is fetched from that edge
                self._access.prefer_edge(name, client.last_parent)
            differs = partial(self._has_edge_other_model, name)
            best = infer_best_round(self._config, name, client.best, client.missed_end, differs)
            on_end(name, best)

    def _has_edge_other_model(self, name: str) -> bool:
        """Return whether a device's edge offers another model than the device has.

        Only the edge that has sent the final base is asked: another edge may be in an earlier run.
        """
        client = self._clients[name]
        device = self._devices[name]
        if isinstance(client, FailoverClient) and client.last_parent != device.edge:
            return False
        return offers_other_model(self._access.upstream[name], device)

    def _make_client(
        self, name: str, connections: ConnectionPool, max_frame: int
    ) -> PlainLinkClient | FailoverClient:
        """Return a device's link to its edge, or its links to all edges that it may move to.

        The frames of these links have at most `max_frame` bytes.
        """
        config = self._config
        device = self._devices[name]
        trainer = self._trainers[name]
        upstream = self._access.upstream[name]
        identity = self._access.identities[name]
        vote = make_vote_handler(device, identity)
        make_link = partial(
            PlainLinkClient,
            on_idle=partial(self._prefetch_minibatch, device),
            model=compute_model_fingerprint(config, trainer.model, trainer.task.facts),
            max_frame=max_frame,
            connect=connections,
            position=lambda: device.position,
            usage=self._make_usage_reporter(name),
            is_private=config.privacy is not None,
        )
        if not config.moves_devices:
            return make_link(
                **upstream,
                app=make_device_app(device, self._compute_lock),
                vote=partial(self._vote, name, vote),
                on_welcome=partial(self._handle_welcome, name, partial(_join_run, device)),
            )
        gates = []

        def make_gated_link(edge: str, options: ChildOptions) -> PlainLinkClient:
            gate = EdgeGate(device, edge, vote, self._compute_lock)
            gates.append(gate)
            return make_link(
                **options,
                app=gate.app,
                vote=partial(self._vote, name, gate.vote),
                on_welcome=partial(self._handle_welcome, name, gate.handle_welcome),
            )

        client = make_failover_client(config, upstream, identity, make_gated_link)
        for gate in gates:
            gate.on_placed = client.follow
        return client

    def _handle_welcome(
        self, name: str, join_run: Callable[[pb.Welcome], None], welcome: pb.Welcome
    ) -> None:
        """Let a device join an edge's run, and note which models that run builds on."""
        join_run(welcome)
        if self._devices[name].run_id != welcome.run:  # this edge is in another run
            return
        descent = self._trainers[name].descent = read_descent(welcome.common)
        if name in self._folders:
            report_held_models(self._folders[name], descent, partial(self._send_progress, name))

    def _make_usage_reporter(self, name: str) -> UsageReporter | None:
        """Return the reporter of a device's resource usage; None with `privacy`.

        With `privacy` a device reports nothing, whatever an edge asks for, because the device's
        times depend on its samples.
        """
        is_private = self._config.privacy is not None
        return None if is_private else self.cost_reporter.make_usage_reporter(name)

    def _vote(
        self, name: str, handler: VoteHandler, request: pb.StepRequest
    ) -> pb.Ballot | pb.OutOfSync:
        """Answer a step request for a device, and count the compute time."""
        self._before_vote(name)
        with self._compute_lock:
            started_at = time.monotonic()
            reply = handler(request)
            self.cost_reporter.add_compute_time(time.monotonic() - started_at, name)
            return reply

    def _prefetch_minibatch(self, device: TrainingDevice) -> None:
        """Prepare a device's next minibatch, and count the compute time."""
        with self._compute_lock:
            started_at = time.monotonic()
            device.prefetch_minibatch()
            self.cost_reporter.add_compute_time(time.monotonic() - started_at)

    def _send_progress(self, name: str, progress: NodeProgress) -> None:
        self._clients[name].progress(encode_progress_json(progress))


def _join_run(device: TrainingDevice, welcome: pb.Welcome) -> None:
    device.join_run(welcome.run)
