"""Finds out, before a replay, whether a run's records can determine all of its steps.

The records say whose ballots counted. A device's momentum and residuals also depend on the ballots
that it computed but that did not count. Where `are_steps_named`, a device's state holds exactly the
ballots of the record. Otherwise, and if devices move, a fault can add or remove such ballots: a
restarted device returns to its checkpoint and computes missed ballots afterwards, and a request can
be lost with its connection. This matters only once that device votes again.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping

from hierfl.checkpoint.sync_rule import are_steps_named, can_children_be_left_out
from hierfl.config import CLOUD, Config
from hierfl.config.features import AlgorithmTrait
from hierfl.deploy.replay.grid import collect_participants
from hierfl.membership.policy import count_needed_children
from hierfl.planning.plan import find_run_setup
from hierfl.runs.step_record import RoundRecord

StepRecords = Mapping[str, Mapping[int, RoundRecord]]
CountedReports = Mapping[str, Mapping[int, Collection[str]]]


def iter_record_gaps(
    config: Config,
    records: StepRecords,
    reported: CountedReports,
    absent: Mapping[int, Collection[str]],
    faults: Mapping[str, int],
) -> Iterator[str]:
    """Yield a phrase for each event whose effect on later steps was not recorded.

    Args:
        config: the run's configuration.
        records: the step records, by edge and round.
        reported: the children whose reports counted, by round, of each parent that has a record.
        absent: the nodes that were absent, for each round of the cloud.
        faults: the counts of the summary.
    """
    has_restarts = bool(faults.get("restarts"))
    for edge, rounds in records.items():
        yield from _iter_edge_gaps(config, edge, rounds, absent)
        yield from _iter_parent_gaps(config, edge, reported)
        if config.failover is None and can_children_be_left_out(config):
            yield from _iter_unfinished_rounds(config, edge, rounds, reported)
    if _can_lose_ballots(config):
        if has_restarts or faults.get("reconnects") or config.failover is not None:
            yield from _iter_returning_devices(config, records, absent, has_restarts)
        for rounds in records.values():
            yield from _iter_arrivals_between_rounds(rounds)
    has_opening = AlgorithmTrait.NEEDS_AVERAGE in find_run_setup(config).traits
    if has_restarts and has_opening and can_children_be_left_out(config):
        yield (
            "a node was started again; unless it was a device, it may have opened the round of "
            "that restart twice, with the gradients of different nodes"
        )
    if has_restarts and faults.get("lost"):
        yield "a node was started again, and a node has lost its state (`faults.lost`)"


def _can_lose_ballots(config: Config) -> bool:
    """Return whether a fault can leave a device with other ballots than the record has."""
    return config.moves_devices or not are_steps_named(config)


def _iter_edge_gaps(
    config: Config,
    edge: str,
    rounds: Mapping[int, RoundRecord],
    absent: Mapping[int, Collection[str]],
) -> Iterator[str]:
    tree = config.tree
    parent = tree.parent_of(edge)
    per_round = tree.find(edge).rounds
    for round_, names in absent.items():
        own_rounds = range((round_ - 1) * per_round + 1, round_ * per_round + 1)
        recorded = [number in rounds and bool(rounds[number].decisions) for number in own_rounds]
        if edge not in names and not all(recorded):
            yield f"the record of {edge} lacks steps of round {round_}"
        # With `failover`, an edge and its devices undo such a round; a region does not.
        is_undone = config.failover is not None and parent not in names
        has_worked = edge in names and max(rounds, default=0) >= own_rounds[0]
        if has_worked and not is_undone and _can_lose_ballots(config):
            yield f"{edge} may have worked on round {round_}, which ended without it"
    for record in rounds.values():
        # After a power cut, an edge may repeat a round that has counted; see `FinishedRound`.
        if record.has_other_attempt:
            yield f"{edge} has run its round {record.round} twice, with different votes"


def _iter_parent_gaps(config: Config, edge: str, reported: CountedReports) -> Iterator[str]:
    parent = config.tree.parent_of(edge)
    siblings = len(config.tree.children[parent])
    if config.failover is not None or count_needed_children(config, parent) == siblings:
        return
    if parent not in reported:
        yield f"{parent} can end a round without {edge}, and its record is missing"
    # The cloud names an edge as absent only if it has missed all of its region's rounds.
    elif parent != CLOUD and _can_lose_ballots(config):
        for round_, names in reported[parent].items():
            if edge not in names:
                yield f"{edge} may have worked on round {round_} of {parent}, which left it out"


def _iter_unfinished_rounds(
    config: Config, edge: str, rounds: Mapping[int, RoundRecord], reported: CountedReports
) -> Iterator[str]:
    """Yield a phrase for each round on which an edge has worked, but which its region gave up.

    The edge keeps the state of that work. A replay runs a region's round whole or not at all.
    """
    tree = config.tree
    per_round = tree.find(edge).rounds
    name = edge
    while (name := tree.parent_of(name)) != CLOUD:
        region = tree.find(name)
        for number, record in sorted(rounds.items()):
            last = math.ceil(number * region.rounds / per_round) * region.node.rounds
            if record.decisions and last not in reported.get(name, ()):
                round_ = math.ceil(number / per_round)
                yield f"{name} did not finish round {round_}, on which {edge} has worked"


def _iter_arrivals_between_rounds(rounds: Mapping[int, RoundRecord]) -> Iterator[str]:
    """Yield a phrase for each device that may have received a round's base as that round ended.

    A device that did receive the base has computed the round's ballots afterwards. The record
    cannot tell whether that has happened.
    """
    for round_, record in sorted(rounds.items()):
        if record.decisions and round_ + 1 in rounds:
            last = record.get_voters(len(record.decisions))
            present = collect_participants([rounds[round_ + 1]])
            for name in last.absent:
                if name in present and name not in last.examples:
                    yield f"{name} was away in round {round_}, and voted later"


def _iter_returning_devices(
    config: Config, records: StepRecords, absent: Mapping[int, Collection[str]], has_restarts: bool
) -> Iterator[str]:
    tree = config.tree
    first_missed: dict[str, int] = {}
    last_edges: dict[str, tuple[str, int]] = {}
    for round_, edge in sorted((number, name) for name in records for number in records[name]):
        record = records[edge][round_]
        if not record.decisions or edge in absent.get(-(-round_ // tree.find(edge).rounds), ()):
            continue
        for _, voters in sorted(record.voters_by_step.items()):
            missing = {*voters.absent, *voters.late}
            for name in missing if record.late_ballots is None else ():
                first_missed.setdefault(name, round_)
            for name in (name for name in voters.examples if name not in missing):
                last_edge, last_round = last_edges.get(name, (edge, round_))
                last_edges[name] = edge, round_
                if has_restarts and (last_edge != edge or last_round < round_ - 1):
                    first_missed.setdefault(name, last_round + 1)
                if name in first_missed:
                    yield f"{name} was away in round {first_missed.pop(name)}, and voted later"
