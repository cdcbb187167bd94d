"""The cloud's state before its edges connect, for which devices with their own data enrol."""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from hierfl.cloud.observers import Observers
from hierfl.config import CLOUD, Config
from hierfl.config.common import Common
from hierfl.config.digest import agreed
from hierfl.errors import RunFailed, SitsOut
from hierfl.learning.flat_model import FlatModel
from hierfl.learning.loaded import Loaded, known, load_data
from hierfl.learning.samples import Samples
from hierfl.learning.setup import common_of, evaluation_samples, first_model
from hierfl.learning.tasks import Task
from hierfl.link import link_pb2 as pb
from hierfl.link.bind import wait_for_address
from hierfl.link.door import Door
from hierfl.link.enrolment import Enrolment
from hierfl.link.loop import LinkLoop
from hierfl.link.parent_options import ParentOptions
from hierfl.link.traffic import NO_FAULTS, FaultCounts
from hierfl.planning.plan import Plan, make_plan
from hierfl.protocol.attendance import Attendance
from hierfl.protocol.checkpoint_files import Checkpoints, CheckpointStore
from hierfl.protocol.facts import Facts, merge
from hierfl.protocol.names import lookalikes, misspelled
from hierfl.protocol.remarks import KEY_BYTES, heard, mark
from hierfl.protocol.summaries import EnrolmentCollector, keep_facts, kept_facts, publish
from hierfl.runs.repeated import facts_before
from hierfl.runs.resume import LOST_METRICS

Enrol = Callable[[Loaded], Facts]
"""A function: the cloud's own data -> merged facts of all nodes."""


@dataclass(frozen=True)
class InitialState:
    """The cloud's state before its edges connect.

    Attributes:
        task: the task.
        model: the model with the first base.
        plan: the plan for the model.
        test: the samples for evaluation; None: there are none.
        checkpoints: the checkpoints in the run folder; None: the run has none.
        run: the run's identifier, from the checkpoints if there are any.
        faults: the faults during the enrolment.
        common: what the cloud has in common with the nodes.
    """

    task: Task
    model: FlatModel
    plan: Plan
    test: Samples | None
    checkpoints: Checkpoints | None = None
    run: str = ""
    faults: FaultCounts = NO_FAULTS
    common: Common = field(default_factory=Common)

    @classmethod
    def of(cls, config: Config, out: Path, enrol: Enrol | None = None) -> InitialState:
        """Create or restore the state for a run folder.

        Args:
            config: the configuration.
            out: the folder.
            enrol: enrols all nodes, if devices have their own data; not called for a resumed run.
        """
        data = load_data(config)
        store = CheckpointStore(out / "checkpoints", CLOUD, agreed(config))
        kept = store.beside("enrolment")
        begun = store.current()
        run = begun or kept.current() or uuid.uuid4().hex
        faults = FaultCounts(lost=int((out / LOST_METRICS).exists()))
        enrolled = None if enrol is None else kept_facts(kept.join(run))
        facts = enrolled or (known(data) if enrol is None else enrol(data))
        if begun:  # the base is in the checkpoints
            config = config.model_copy(update={"start_from": None})
        model = first_model(config, data, facts)
        plan = make_plan(config, model.layout, model.buffer_layout.d)
        test = evaluation_samples(config, data, facts)
        if enrol is not None and enrolled is None:  # a model could be made of them
            keep_facts(kept.run(run), run, facts)
        common = common_of(config, data).of_model(model.options)
        return cls(data.task, model, plan, test, store.join(run), run, faults, common)


def prepare(
    config: Config,
    out: Path,
    loop: LinkLoop,
    observers: Observers,
    *,
    options: ParentOptions,
    attendance: Attendance,
) -> tuple[InitialState, Enrolment | None, Attendance]:
    """Return the cloud's state before training; devices with their own data enrol first.

    Args:
        config: the configuration.
        out: the run folder.
        loop: the process's event loop for links.
        observers: they are told for which nodes it waits.
        options: the options of the cloud's link.
        attendance: for whom it waits.

    Returns:
        The state, the enrolment service for edges that connect later, and for whom the cloud waits
        on its link.

    Raises:
        HierflError: if edges are missing, or their facts cannot be merged.
    """
    if not config.data.is_own:
        return InitialState.of(config, out), None, attendance
    edges, before = options["children"], facts_before(config, out)
    common, key = common_of(config).to_text(), b"" if config.privacy else os.urandom(KEY_BYTES)
    told = pb.EnrolReply(common=common, key=key)
    enrolment = Enrolment(Door(**options, loop=loop), observers.progress, told)
    enrolment.is_new = config.repeat is not None
    with ExitStack() as stack:

        def enrol(own: Loaded) -> Facts:
            nonlocal attendance
            wait_for_address(options["address"], say=observers.say)
            stack.enter_context(enrolment)
            address = enrolment.door.address
            observers.say(f"listening at {address}, waiting for {', '.join(edges)} to enrol")
            stack.enter_context(observers.enrolling(enrolment))
            goes_on = config.repeat is not None
            gathering = EnrolmentCollector(
                enrolment, edges, goes_on, before, common, lambda: observers.state.awaited
            )
            try:
                found = gathering.facts(attendance)
            except SitsOut as error:  # all of them, so there is no run
                raise RunFailed(error.message, error.hint) from None
            attendance = attendance.of_enrolled(found)
            for remark in heard(enrolment, found, mark(key, own.digest))[0]:
                observers.say(f"warning: {remark}")
            return merge(found | ({CLOUD: own.facts} if own.facts else {}))

        initial = InitialState.of(config, out, enrol)
        for names in lookalikes(map(str, initial.task.facts.labels)):
            observers.say(f"warning: {misspelled(names)}")
        publish(enrolment, initial.task.facts)
    return initial, enrolment, attendance
