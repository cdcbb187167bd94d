"""Enrolment: merges the summaries of all nodes' data, and sends the result to all nodes.

Each parent merges the summaries of its children. A child whose data do not fit the others' is
refused, and may enrol again.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from hierfl.config.common import Common, hint
from hierfl.errors import PayloadError, RunFailed, SitsOut
from hierfl.link import link_pb2 as pb
from hierfl.link.enrolment import EnrolClient, Enrolment
from hierfl.protocol.attendance import Attendance
from hierfl.protocol.checkpoint import Checkpoint
from hierfl.protocol.checkpoint_files import Checkpoints
from hierfl.protocol.facts import OTHERS, Facts, FactsConflict, conflict, fitting, merge
from hierfl.protocol.summed_facts import figures, with_figures
from hierfl.secure import FEWEST
from hierfl.secure.keys import to_bits
from hierfl.secure.masks import MaskedSum
from hierfl.units import join_names

log = logging.getLogger(__name__)


@dataclass
class EnrolmentCollector:
    """Collects the summaries of a parent's children.

    Attributes:
        enrolment: the requests of the children.
        names: the names of all children.
        goes_on: whether the run begins without children whose data do not fit: runs follow each
            other, and they can take part in the next.
        before: the facts about all data of the run before; None: unknown. If as many children have
            data like these as have others, the latter are refused.
        common: what the cloud has in common with all nodes, `Common.to_text`; children with
            something else are refused. "": unknown.
        awaited: returns for whom the run waits, for the error when the time is over.
    """

    enrolment: Enrolment
    names: Sequence[str]
    goes_on: bool = False
    before: Facts | None = None
    common: str = ""
    awaited: Callable[[], Sequence[str]] = list
    _parsed: dict[bytes, Facts] = field(default_factory=dict, init=False)

    def facts(self, attendance: Attendance) -> dict[str, Facts]:
        """Wait for the children, and return their summaries by name.

        Raises:
            RunFailed: if fewer than `attendance.fewest` children enrol in time.
            SitsOut: if the data of no child fit.
        """
        limit = deadline = time.monotonic() + attendance.timeout
        compatible: dict[str, Facts] = {}
        while len(compatible) < self._expected():
            summaries, refused = self.enrolment.summaries(), self.enrolment.refused()
            compatible = self._compatible(summaries)
            now = time.monotonic()
            enough = len(compatible) >= min(attendance.least, self._expected())
            enough &= attendance.expected <= summaries.keys() | refused.keys()
            deadline = min(deadline, now + attendance.grace) if enough else limit
            if len(compatible) < self._expected() and not self._wait_for_change(
                summaries, refused, deadline - now
            ):
                break
        if not self._expected():
            reasons = (f"{name}: {why}" for name, (_, why) in self.enrolment.refused().items())
            raise SitsOut("no node below has data that fit", "\n".join(reasons))
        if len(compatible) < min(attendance.fewest, self._expected()):
            raise RunFailed(
                f"{join_names(self.missing())} did not enrol within {attendance.timeout:g} s",
                "\n".join(f"still waiting for {line}" for line in self.awaited())
                or "Are they running, and can they reach this node? Its log has the reasons if "
                "children were refused.",
            )
        if missing := self.missing():
            log.warning("continuing without %s", join_names(missing))
        return compatible

    def missing(self) -> list[str]:
        """Return the names of the children that have not enrolled."""
        summaries = self.enrolment.summaries()
        return [name for name in self.names if name not in summaries]

    def _wait_for_change(
        self, summaries: Mapping[str, bytes], refused: Mapping[str, object], seconds: float
    ) -> bool:
        return self.enrolment.wait(
            lambda now: now != summaries or self.enrolment.refused() != refused,
            max(0.0, seconds),
        )

    def _expected(self) -> int:
        """Return how many children can enrol; those whose data do not fit may sit out the run."""
        return len(self.names) - (len(self.enrolment.refused()) if self.goes_on else 0)

    def _compatible(self, summaries: Mapping[str, bytes]) -> dict[str, Facts]:
        """Return the largest group of children with compatible data, and refuse the others.

        No child is refused before more than half of the children are in one group, or all have
        enrolled.
        """
        requests, common = self.enrolment.requests(), Common.from_text(self.common)
        facts = {
            name: one
            for name in sorted(summaries)
            if (one := self._parse(name, summaries[name], common, requests.get(name)))
        }
        largest = fitting(facts, self.before)
        if 2 * len(largest) > len(self.names) or len(facts) == self._expected():
            for name in facts.keys() - largest.keys():
                reason = str(conflict(name, facts[name], largest))
                self.enrolment.refuse(name, summaries[name], reason)
        return largest

    def _parse(
        self, name: str, data: bytes, common: Common, request: pb.EnrolRequest | None
    ) -> Facts | None:
        if request is not None and not common.tolerant:
            theirs = Common.from_text(request.hello.common)
            if difference := common.difference(theirs, name):
                self.enrolment.refuse(name, data, f"{difference}: {hint(difference)}")
                return None
        try:
            if data not in self._parsed:
                self._parsed[data] = Facts.from_bytes(data)
            return self._parsed[data]
        except PayloadError as error:
            self.enrolment.refuse(name, data, f"it sent {error}")
            return None


def sum_figures(
    enrolment: Enrolment, cluster: Sequence[str], facts: Mapping[str, Facts], timeout: float
) -> Facts:
    """Ask devices for their figures, which are masked, and return the facts of all together.

    A device that starts again draws another key. Then all mask their figures once more.

    Args:
        enrolment: the requests of the devices.
        cluster: the names of all devices of the edge.
        facts: those that have enrolled, and their facts without figures.
        timeout: seconds to wait for the figures.

    Raises:
        RunFailed: if they are fewer than three, or one does not send its figures in time.
    """
    if len(facts) < FEWEST:
        raise RunFailed(
            f"only {join_names(sorted(facts))} enrolled: with secure-sum, the figures of at least "
            f"{FEWEST} devices are added"
        )
    common, deadline = merge(facts), time.monotonic() + timeout
    names = [name for name in cluster if name in facts]
    voters = to_bits([cluster.index(name) for name in names])
    asked = pb.Sum()
    while True:
        seconds = max(0.0, deadline - time.monotonic())
        if not enrolment.wait(lambda there: there.keys() >= facts.keys(), seconds):
            missing = sorted(facts.keys() - enrolment.summaries().keys())
            raise RunFailed(f"{join_names(missing)} did not send the figures of their data")
        requests = enrolment.requests()
        if not requests.keys() >= facts.keys():
            continue
        if asked.id and all(requests[name].sum == asked.id for name in names):
            break
        keys = [requests[name].key for name in names]
        asked = pb.Sum(id=os.urandom(16), voters=voters, keys=keys, facts=common.to_bytes())
        enrolment.ask(names, asked)
    total = MaskedSum(0, 0, len(figures(common, common)))
    for name in names:
        total.add(requests[name].figures)
    return with_figures(common, total.result()[1], len(names))


def publish(enrolment: Enrolment, merged: Facts) -> None:
    """Send the summary of all nodes' data to all children, also to those that enrol later."""
    enrolment.answer(merged.to_bytes(), lambda name, data: incompatibility(name, data, merged))


def enrol(
    client: EnrolClient, own: Facts, remarks: Sequence[str] = (), marks: Sequence[bytes] = ()
) -> Facts:
    """Send this node's summary, and return the summary of all nodes' data.

    Args:
        client: the connection to the parent.
        own: the summary.
        remarks: see `EnrolClient.enrol`.
        marks: see `EnrolClient.enrol`.

    Raises:
        HierflError: as `EnrolClient.enrol`.
        PayloadError: if the parent's reply is malformed.
    """
    merged = Facts.from_bytes(client.enrol(own.to_bytes(), remarks=remarks, marks=marks))
    log.info("enrolled with %d samples of %d in all", own.examples, merged.examples)
    return merged


def incompatibility(name: str, data: bytes, merged: Facts) -> str:
    """Return why a node that enrols late does not fit the others, or "".

    Args:
        name: the node's name.
        data: its summary.
        merged: the summary of the nodes that enrolled in time.
    """
    try:
        one = Facts.from_bytes(data)
    except PayloadError as error:
        return f"it sent {error}"
    if difference := merged.difference(one, OTHERS, name):
        return str(FactsConflict(name, OTHERS, difference))
    if unknown := merged.unknown_labels(one):
        return (
            f"{name} has samples of the class {unknown[0]!r}, which was unknown when the run "
            "began: the model has no output for it"
        )
    if one.highest is not None and one.highest > (merged.highest or 0):
        return f"{name} has the token {one.highest}; the highest of the others is {merged.highest}"
    return ""


def keep_facts(files: Checkpoints, run: str, facts: Facts) -> None:
    """Store the summary of all nodes' data at the cloud, so that a resumed run uses the same.

    Raises:
        CheckpointError: if this fails.
    """
    files.write(Checkpoint(run, 1, {}, {"data": facts.to_bytes().decode()}))


def kept_facts(files: Checkpoints) -> Facts | None:
    """Return what `keep_facts` has stored, or None."""
    return files.restore_last(lambda kept: Facts.from_bytes(kept.value("data", str).encode()))
