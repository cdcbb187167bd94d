"""The gateway: for each board of an edge, a thread that is the edge's client on its behalf.

Each connection of a board is like the life of a device's process. When the board is lost, its
stream to the edge ends; when it returns, a new device continues from the checkpoints. So the edge
sees what it sees of any device, and recovery needs no code of its own. Nothing here imports torch.
"""

from __future__ import annotations

import json
import logging
import math
import os
import struct
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from zlib import crc32

import numpy as np
from safetensors.numpy import load_file

from hierfl.checkpoint.store import CheckpointStore
from hierfl.clients.device import make_device_app
from hierfl.clients.micro.board_data import BoardData, summarize_board_data
from hierfl.clients.micro.connection import BoardConnection, BoardFailed, BoardLost
from hierfl.clients.micro.device import BoardDevice, treat_bad_reply_as_loss
from hierfl.clients.micro.frames import CHECKSUM, MessageKind
from hierfl.clients.micro.listener import BoardHello, BoardListener
from hierfl.clients.micro.trainer import BoardTrainer
from hierfl.config import Config
from hierfl.config.digest import shared_config_values
from hierfl.datastats.class_shares import ClassShares
from hierfl.datastats.data_notes import make_findings
from hierfl.datastats.data_warnings import compute_data_marks
from hierfl.datastats.profile import DataProfile
from hierfl.errors import (
    ConfigError,
    DataError,
    HierflError,
    PeerRefused,
    RunAlreadyFinished,
    format_error,
)
from hierfl.file_names import RunFiles
from hierfl.link import link_pb2 as pb
from hierfl.link.client import PlainLinkClient
from hierfl.link.enrolment_client import EnrolmentClient
from hierfl.link.loop import LinkLoop
from hierfl.link.options import make_child_options
from hierfl.link.run_waiter import ask_for_next_run, wait_for_run
from hierfl.membership.ending import infer_best_round
from hierfl.planning.boards import list_layer_sizes, make_layout
from hierfl.protocol.vectors import hash_model, vector_to_bytes
from hierfl.rounds.enrolment import enrol_with_facts
from hierfl.rounds.missed_model import fetch_parent_model
from hierfl.rounds.outcome import Outcome
from hierfl.runs.model_folder import read_model_facts
from hierfl.tls.policy import load_identity

log = logging.getLogger(__name__)

RETRY_DELAY_S = 1.0
FAILURE_DELAY_S = 10.0
"""Seconds before a board is served again: after a lost connection, and after an error."""

FINISH_TIMEOUT_S = 8.0
"""Seconds for which a gateway that is stopped still lets boards store the run's model."""

MAX_PAUSE_S = 3600
"""The longest sleep of a board in seconds, since a changed topology can begin a run early."""

WAKING_S = 30.0
CLOCK_DRIFT = 0.05
"""A board wakes `WAKING_S` seconds before the next run, for Wi-Fi and TLS, and earlier still by the
share `CLOCK_DRIFT` of the time until that run."""

SCHEDULE_POLL_S = 5.0
"""Seconds between two requests for the next run's start time, while the edge does not know it."""


def compute_pause_s(seconds_left: float) -> int:
    """Return for how long a board may sleep, given the seconds until the next run is due."""
    return int(min(MAX_PAUSE_S, max(0, (1 - CLOCK_DRIFT) * seconds_left - WAKING_S)))


class _WaitEnded(BaseException):
    """Ends the wait for a run from within; the link would retry after an `Exception`."""


class BoardSession:
    """One connection of a board: its enrolment, its part in a run, and the trained model.

    Args:
        config: the federation's resolved configuration.
        hello: the board's greeting.
        connection: the connection to the board.
        state: the folder of the checkpoints.
        loop: the process's event loop for links.
        model_hashes: the hashes of models that boards have stored, by their checksums; extended.
    """

    def __init__(
        self,
        config: Config,
        hello: BoardHello,
        connection: BoardConnection,
        state: Path,
        loop: LinkLoop,
        model_hashes: dict[int | None, str],
    ) -> None:
        self._config = config
        self._name = hello.name
        self._stored_checksum = hello.model
        self._connection = connection
        self._has_alarm = config.task == "reconstruction"
        self._has_latest_model = False
        self._wakes_at = 0.0
        self._asks_at = 0.0
        self._state_folder = state
        self._loop = loop
        self._model_hashes = model_hashes
        # The board's key stays on the board: an edge admits its own certificate for its boards.
        identity = load_identity(config, config.tree.parent_of(hello.name))
        self._upstream = make_child_options(config, hello.name, identity)

    def wait_for_run(self, has_returned: Callable[[], bool]) -> bool:
        """With `repeat`, wait until a run begins; a board that has missed a model gets it.

        Args:
            has_returned: returns whether the board is connected, perhaps anew.

        Returns:
            False if the connection has ended. A sleeping board counts as connected until it is due.
        """

        def count_new_rows() -> int:
            if not self._connection.ended.is_set():
                self._announce_pause()
            elif has_returned() or time.monotonic() > self._wakes_at:
                raise _WaitEnded  # the edge must not expect this connection any more
            return 0

        def deliver_model() -> None:
            if not self._connection.ended.is_set():
                self._deliver_edge_model()
                self._has_latest_model = True

        with suppress(_WaitEnded):
            wait_for_run(self._upstream, count_new_rows, on_connect=deliver_model)
        return not self._connection.ended.is_set()

    def _announce_pause(self) -> None:
        # A board that sleeps could not be given the model that it has missed.
        if not self._has_latest_model or time.monotonic() < self._asks_at:
            return
        self._asks_at = time.monotonic() + SCHEDULE_POLL_S
        if (seconds_left := ask_for_next_run(self._upstream)) is not None:
            pause_s = compute_pause_s(seconds_left)
            self._asks_at = time.monotonic() + (pause_s or math.inf)
            if pause_s:
                self._wakes_at = time.monotonic() + (1 + CLOCK_DRIFT) * pause_s + WAKING_S
            self._request(MessageKind.PAUSE, struct.pack("<I", pause_s))

    def run(self, is_stopped: Callable[[], bool]) -> None:
        """Take part in the run on the board's behalf, and let the board store the trained model.

        Args:
            is_stopped: returns whether the gateway is ending; the board then votes no more.

        Raises:
            BoardLost: if the board is gone, or has broken the protocol.
            HierflError: if the board cannot take part, or the run has failed.
        """
        client = EnrolmentClient(**self._upstream)
        try:
            key = client.query_parent().key
            with ExitStack() as calls:
                if self._config.failover or self._config.repeat:  # the run must not begin meanwhile
                    calls.enter_context(client.report_progress(lambda: [b"loading"]))
                data = self._summarize_data(key)
            marks = compute_data_marks(key, data.digest)
            warnings = make_findings(data.warnings, self._name)
            # A board measures no ranges; with an empty profile, its moments are compared instead.
            own_facts = replace(data.facts, profile=DataProfile())
            shares = ClassShares.from_device_facts(self._config, own_facts).to_bytes()
            facts = enrol_with_facts(client, own_facts, warnings, marks, shares)
        except RunAlreadyFinished:
            if not self._deliver_edge_model():
                raise
            return
        trainer = BoardTrainer(self._config, self._request, facts, data, self._name)
        store = CheckpointStore(self._state_folder, self._name, shared_config_values(self._config))
        device = BoardDevice(self._name, self._config, trainer, store)

        def vote(request: pb.StepRequest) -> pb.Ballot | pb.OutOfSync:
            # A killed edge's gateway outlives it by seconds. If it served the restarted edge, it
            # could end just before the run, which would then not wait for the new gateway.
            if is_stopped():
                raise BoardLost("its gateway is ending")
            return device.vote(request)

        link = PlainLinkClient(
            **self._upstream,
            app=make_device_app(device),
            vote=vote,
            votes_in_thread=True,
            max_frame=device.plan.max_frame_bytes,
            loop=self._loop,
            on_welcome=lambda welcome: device.join_run(welcome.run),
            position=lambda: device.position,
        )
        link.serve()
        self._finish(device, trainer, link)
        device.finish_run()

    def _request(self, kind: MessageKind, body: bytes) -> bytes:
        return self._connection.request(kind, body, self._config.quorum.round_timeout)

    def _summarize_data(self, run_key: bytes) -> BoardData:
        """Return the summary of the board's rows; tell the edge if they cannot be used.

        Args:
            run_key: the random key of the run; a board that returns within it keeps its samples.
        """
        tag = crc32(run_key or os.urandom(4))
        try:
            with treat_bad_reply_as_loss():
                return summarize_board_data(self._config, self._request, tag)
        except (BoardFailed, DataError) as error:
            with suppress(HierflError):
                EnrolmentClient(**self._upstream).sit_out(f"its data cannot be used: {error}")
            raise DataError(str(error), getattr(error, "hint", None)) from None

    def _finish(self, device: BoardDevice, trainer: BoardTrainer, link: PlainLinkClient) -> None:
        """Let the board store the run's model: the best one, or else the last."""
        best = infer_best_round(self._config, self._name, link.best, link.missed_end, lambda: True)
        outcome = device.find_outcome(best)
        if outcome is Outcome.HELD:
            device.restore_best_base()
            self._store_model(trainer)
            return
        if outcome is Outcome.MISSED:
            if self._deliver_edge_model():
                return
            log.warning("%s has missed the end of the run, and keeps its model", self._name)
        self._request(MessageKind.FINISH, b"")

    def _deliver_edge_model(self) -> bool:
        """Give the board the model that the edge offers after a run; False: there is none."""
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary, "model")
            if self._config.repeat and (known := self._model_hashes.get(self._stored_checksum)):
                folder.mkdir()  # the edge does not send a model with this hash again
                (folder / RunFiles.DESCRIPTION).write_text(json.dumps({"model_sha256": known}))
            if not fetch_parent_model(self._config, self._upstream, folder):
                return False
            facts = read_model_facts(folder)
            tensors = load_file(folder / RunFiles.WEIGHTS)
        if facts is None:
            return False
        layout = make_layout(list_layer_sizes(self._config, facts))
        weights = np.zeros(layout.d, np.float32)
        views = layout.views(weights)
        if {name: view.shape for name, view in views.items()} != {
            name: tensor.shape for name, tensor in tensors.items()
        }:
            return False  # it is of an earlier topology
        for name, view in views.items():
            view[...] = tensors[name]
        # Between runs, a board that has the model must go on waiting for the next run.
        if crc32(vector_to_bytes(weights)) == self._stored_checksum and self._config.repeat:
            self._model_hashes[self._stored_checksum] = hash_model(weights)
            return True
        data = None
        if self._has_alarm:
            with suppress(BoardFailed, DataError), treat_bad_reply_as_loss():  # it has no rows yet
                tag = crc32(os.urandom(4))
                data = summarize_board_data(self._config, self._request, tag)
            if data is None and self._stored_checksum is not None:
                log.warning("%s keeps its model: it has no rows for a new threshold", self._name)
                return False
        trainer = BoardTrainer(self._config, self._request, facts, data, self._name)
        trainer.model.weights[:] = weights
        self._store_model(trainer)
        self._connection.end()
        return True

    def _store_model(self, trainer: BoardTrainer) -> None:
        with treat_bad_reply_as_loss():
            trainer.store_model(self._has_alarm)
        model_hash = hash_model(trainer.model.weights)
        self._model_hashes[CHECKSUM.unpack(trainer.model.checksum)[0]] = model_hash
        log.info("%s has stored the model %s", self._name, model_hash[:12])


class BoardGateway:
    """Serves the boards of one edge, in all its runs.

    Args:
        config: the federation's resolved configuration.
        edge: the name of the edge.
        state: the folder of the checkpoints.
        token: the secret of `hierfl run`, which starts a gateway for each run; "": there is none.
    """

    def __init__(self, config: Config, edge: str, state: Path, token: str = "") -> None:
        gateway = config.tree.find(edge).node.gateway
        if gateway is None:
            raise ConfigError(f"{config.tree.key_of(edge)}.gateway", "is missing")
        self._config = config
        self._state_folder = state
        self._waits_for_runs = config.repeat is not None and not token
        self._listener = BoardListener(config, edge, gateway, token)
        self._in_run = {name: threading.Lock() for name in gateway.devices}
        self._is_stopped = False

    def start(self, loop: LinkLoop) -> None:
        """Listen, and start a thread for each board.

        Args:
            loop: the event loop of the links to the edge, which `stop` leaves open.

        Raises:
            LinkError: if the gateway's address cannot be bound.
        """
        self._listener.open()
        for name in self._in_run:
            threading.Thread(target=self._serve_board, args=[name, loop], daemon=True).start()

    def stop(self) -> None:
        """Admit no more microcontrollers; wait briefly for those that are saving the model."""
        self._is_stopped = True
        self._listener.close()
        deadline = time.monotonic() + FINISH_TIMEOUT_S
        for lock in self._in_run.values():
            lock.acquire(timeout=max(0, deadline - time.monotonic()))

    def _serve_board(self, name: str, loop: LinkLoop) -> None:
        model_hashes: dict[int | None, str] = {}
        while not self._is_stopped:
            # After a broken pipe, Python leaves the error in OpenSSL's queue of that thread, whose
            # reads then fail on any later connection (CPython's issue 148594).
            thread = threading.Thread(
                target=self._serve_connection, args=[name, loop, model_hashes], daemon=True
            )
            thread.start()
            thread.join()

    def _serve_connection(
        self, name: str, loop: LinkLoop, model_hashes: dict[int | None, str]
    ) -> None:
        """Wait for a board's next connection, and serve the board until that connection ends."""
        slot = self._listener.slots[name]
        connection, hello = slot.wait_for_board()
        delay = RETRY_DELAY_S
        try:
            session = BoardSession(
                self._config, hello, connection, self._state_folder, loop, model_hashes
            )
            if self._waits_for_runs and not session.wait_for_run(slot.has_board):
                return
            with self._in_run[name]:
                session.run(lambda: self._is_stopped)
        except (BoardFailed, ConfigError, DataError, PeerRefused, RunAlreadyFinished) as error:
            text = format_error(error) if isinstance(error, HierflError) else str(error)
            log.error("%s takes no part: %s", name, text.removeprefix("error: "))
            connection.refuse(text.removeprefix("error: "))
            delay = FAILURE_DELAY_S
        except (BoardLost, HierflError) as error:
            log.warning("%s has left the run: %s", name, error)
        except Exception:  # one board must not end the others' run
            log.exception("the gateway has failed for %s", name)
            delay = FAILURE_DELAY_S
        connection.end()
        time.sleep(delay)
