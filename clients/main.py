"""The process of one or several devices.

Each device has its own stream, data, state and identity. Gradients are computed one after the
other: computing several at a time on one core would not be faster.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from hierfl.clients.device import Device, client_app
from hierfl.clients.masked import enrol_masked, vote_of
from hierfl.config import Config
from hierfl.config.common import Common
from hierfl.config.digest import agreed
from hierfl.errors import HierflError, PeerRefused, RunIsOver, SitsOut, render
from hierfl.learning import kept_model
from hierfl.learning.loaded import Loaded, known, load_data, share_out
from hierfl.learning.model_file import start_from
from hierfl.learning.readers.files import TooManyDamaged
from hierfl.learning.setup import common_of, fingerprint, make_trainer
from hierfl.learning.trainer import Trainer
from hierfl.link import link_pb2 as pb
from hierfl.link.client import LinkClient, served
from hierfl.link.enrolment import EnrolClient
from hierfl.link.line import Line
from hierfl.link.parent_options import ChildOptions, child_options
from hierfl.planning.plan import make_plan
from hierfl.planning.sums import total_of
from hierfl.process.periodic import run_parallel
from hierfl.process.resources import freeze_heap
from hierfl.protocol.checkpoint_files import CheckpointStore
from hierfl.protocol.costs import CostReporter
from hierfl.protocol.facts import Facts
from hierfl.protocol.progress import to_json
from hierfl.protocol.remarks import mark
from hierfl.protocol.summaries import enrol
from hierfl.rounds.missed_model import NOT_REPLACED, catch_up, get_model
from hierfl.runs.repeated import remember
from hierfl.tls.identity import Identity
from hierfl.tls.policy import identity, warn_of_expiry

log = logging.getLogger(__name__)

TELL_S = 3.0
"""Seconds in which a device that fails tries to tell its edge, so that others see it."""


def run(
    config: Config,
    names: Sequence[str],
    state: Path,
    *,
    token: str = "",
    patience: float | None = None,
    own_name: str | None = None,
    keep: bool = False,
) -> None:
    """Run devices of a resolved configuration until the run is over.

    If one of them fails, all are stopped.

    Args:
        config: the configuration.
        names: the devices' names.
        state: the folder of their checkpoints.
        token: the secret of their edges' links, where there is one.
        patience: seconds without its edge after which a device exits; None: `round_timeout`.
        own_name: the name in the certificate of a device that has taken a free name.
        keep: whether each device keeps the trained model, in the folder STATE/NAME.model.

    Raises:
        HierflError: for any expected error.
        SitsOut: if runs follow each other, and the data of no device can be used in this one.
    """
    upstream, identities = {}, {}
    for name in names:
        identities[name] = credentials = identity(config, own_name or name)
        warn_of_expiry(credentials)
        upstream[name] = child_options(config, name, credentials, token, patience)
    try:
        trainers, common = _trainers(config, upstream, identities)
    except RunIsOver:
        for name in names if keep else ():
            get_model(config, upstream[name], state / f"{own_name or name}.model")
        raise
    if config.repeat is not None:
        for name, trainer in trainers.items():
            start_from_last(config, trainer, name, state)
            if config.repeat.when is not None:
                remember(state, name, trainer.examples)
    for name, trainer in trainers.items():
        upstream[name]["common"] = common.of_model(trainer.model.options).to_text()
    devices = {}
    for name, trainer in trainers.items():
        plan = make_plan(config, trainer.model.layout, trainer.model.buffer_layout.d)
        store = CheckpointStore(state, name, agreed(config))
        devices[name] = Device(name, config, plan, trainer, store)
    line, computing = Line(len(devices) > 1, total_of(config, plan.algorithm)), threading.Lock()

    costs = CostReporter(config, [*devices], lambda name, one: clients[name].progress(to_json(one)))

    def client_of(name: str, device: Device) -> LinkClient:
        trainer, answer = trainers[name], vote_of(device, identities[name])

        def vote(request: pb.StepRequest) -> pb.Ballot | pb.OutOfSync:
            with computing:
                began, reply = time.monotonic(), answer(request)
                costs.computed(time.monotonic() - began, name)
                return reply

        def prepare() -> None:
            with computing:
                began = time.monotonic()
                device.prepare()
                costs.computed(time.monotonic() - began)

        return LinkClient(
            **upstream[name],
            app=client_app(device, computing),
            vote=vote,
            on_idle=prepare,
            model=fingerprint(config, trainer.model, trainer.task.facts),
            max_frame=plan.frame_limit,
            connect=line,
            on_welcome=lambda welcome: device.join(welcome.run),
            position=lambda: device.position,
        )

    clients = {name: client_of(name, device) for name, device in devices.items()}
    behind: list[Callable[[], None]] = []
    freeze_heap()
    with costs:
        for client in served(clients.values()):
            name, device = client.name, devices[client.name]
            if keep:
                folder = state / f"{own_name or name}.model"
                if device.run_id and not keep_model(device, trainers[name], folder, client.best):
                    behind.append(partial(catch_up, config, upstream[name], folder))
                elif client.missed_end:  # then it does not know which model was the best
                    get_model(config, upstream[name], folder)
            device.finish()
    run_parallel(behind)  # each may wait for its edge


def start_from_last(config: Config, trainer: Trainer, name: str, state: Path) -> None:
    """Load the model that a device has kept, if it has one, and it fits the data of today.

    This is how it continues with its personal parameters. The others need not be sent to it then.
    """
    places = [state]
    if config.start_from is not None:  # `hierfl run` has a state folder in each run folder
        places.append(config.start_from.parent / state.name)
    for last in (place / f"{name}.model" for place in places):
        if last.exists():
            with suppress(HierflError):
                start_from(trainer.model, last)
            return


def keep_model(device: Device, trainer: Trainer, folder: Path, best: int) -> bool:
    """Write the model that a device keeps of a run; return False if it has missed it.

    It keeps the last one that it was given then, unless runs follow each other.

    Args:
        device: the device, after the run.
        trainer: its trainer.
        folder: the model folder.
        best: the round whose base is this model; 0: it is unknown.
    """
    config = device.config
    if best == NOT_REPLACED:
        log.warning("the model of this run is worse than the last one, which stays: %s", folder)
        return True
    has_last = not device.start.lr or config.evaluate.decides  # no round begins with the last base
    device.keep(best)
    rounds = device.return_to_best()
    has_it = rounds > 0 and (best == rounds + 1 if best else has_last)
    if rounds > 0 and (has_it or config.repeat is None):
        try:
            kept_model.of_device(folder, config, trainer, rounds)
        except HierflError as error:  # the run has its model nevertheless
            log.warning("%s", error.message)
        else:
            log.info("the model after round %d: %s", rounds, folder)
    return has_it


def _trainers(
    config: Config,
    upstream: Mapping[str, ChildOptions],
    identities: Mapping[str, Identity | None],
) -> tuple[dict[str, Trainer], Common]:
    """Return the trainer of each device, and what they have in common with the other nodes.

    Devices with their own data enrol first, in parallel.

    A data set that the devices share is loaded once, and freed after its partition.

    If runs follow each other, devices whose data cannot be used are left out.

    Raises:
        SitsOut: if these are all.
    """
    if not config.data.is_own:
        shared = load_data(config, next(iter(upstream)))
        common, shares = common_of(config, shared), share_out(config, shared)
        return {
            name: make_trainer(config, name, shared, known(shared), shares) for name in upstream
        }, common

    def load(name: str) -> Loaded | None:
        try:
            return load_data(config, name)
        except HierflError as error:
            # The reason can have cells of its files, which do not leave the device.
            reason = "its data cannot be used; its log says why"
            if isinstance(error.__cause__, TooManyDamaged) and config.privacy is None:
                reason = error.__cause__.message
            if config.repeat is None:
                options = upstream[name].copy()
                options["patience"] = TELL_S
                with suppress(HierflError):
                    EnrolClient(**options).sit_out(reason)
                raise
            EnrolClient(**upstream[name]).sit_out(reason)
            sits_out(name, error)
            return None

    def sits_out(name: str, error: HierflError) -> None:
        log.error("%s sits out this run: %s", name, render(error))

    def enrolment(name: str) -> Facts:
        client, data = EnrolClient(**upstream[name]), held[name]
        own = known(data)
        if not config.is_masked:
            marks = mark(client.ask().key, data.digest) if config.privacy is None else []
            return enrol(client, own, data.remarks, marks)
        edge = config.tree.parent_of(name)
        cluster = config.tree.clusters[edge]
        return enrol_masked(client, own, name, edge, cluster, identities[name], data.remarks)

    def enrolled(name: str) -> Facts | None:
        try:
            return enrolment(name)
        except PeerRefused as error:
            if config.repeat is None:
                raise
            sits_out(name, error)
            return None

    held = {name: data for name in upstream if (data := load(name)) is not None}
    facts = run_parallel([partial(enrolled, name) for name in held])
    trainers = {
        name: make_trainer(config, name, held[name], of_all)
        for name, of_all in zip(held, facts, strict=True)
        if of_all is not None
    }
    if not trainers:
        raise SitsOut("no device of this process takes part in this run")
    return trainers, common_of(config)
