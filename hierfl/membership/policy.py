"""Turns `least`, minimums, quorums, `failover` and `repeat` into a parent's parameters."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

from hierfl.config import CLOUD, Config
from hierfl.config.min_ballots import compute_min_ballots
from hierfl.config.nodes import ANY_DEVICE_COUNT
from hierfl.config.reach import EdgeReach
from hierfl.config.tree import Tree
from hierfl.limits import MIN_MASKED_BALLOTS
from hierfl.membership.deadlines import DEVICE_STARTUP_S, ParentDeadlines

MAX_MISSED = 5
"""Consecutive steps or rounds that a child may miss before the parent stops waiting for it."""

ExpectedNodes = frozenset[str] | None
"""With `repeat`, the names of the nodes that have been waiting for a run; None in the first run."""


@dataclass
class MembershipPolicy:
    """How many children a parent needs during a run, and when it goes on without one.

    Attributes:
        quorum: the share of the children whose replies close a step or a round.
        max_missed: consecutive steps or rounds that a child may miss before it is not waited for.
        least: the minimum number of children, if they may join and leave; the quorum is then a
            share of those that are there. None: all are permanent members.
        patience: seconds after which a wait without a quorum fails.
        is_strict: whether `patience` also applies to children that are connected but do not answer.
        fails_over: whether lost children are dismissed from the round, and their devices move.
        has_minimum: whether the topology says how many children suffice.
        suspends_crashing: whether a child that keeps crashing is turned away for a while.
        waits_for_slow: whether waits cover disconnected children beyond the quorum.
        later: the nodes that may never join.
        needs: for each edge and region below the parent, its children and how many it needs.
        deadlines: the time limits.
        min_voters: at an edge whose resting devices count for `least`, the fewest answers with
            which a step goes on without lost voters; None: only the quorum applies.
        waits_for_slow_devices: at an edge, whether each deadline is `quorum.step_timeout`.
    """

    quorum: float = 0.0
    max_missed: int = MAX_MISSED
    least: int | None = None
    patience: float = math.inf
    is_strict: bool = False
    fails_over: bool = False
    has_minimum: bool = False
    suspends_crashing: bool = False
    waits_for_slow: bool = False
    later: frozenset[str] = frozenset()
    needs: Mapping[str, tuple[Sequence[str], int]] = field(default_factory=dict)
    deadlines: ParentDeadlines = field(default_factory=ParentDeadlines)
    min_voters: int | None = None
    waits_for_slow_devices: bool = False

    @classmethod
    def from_config(
        cls, config: Config, parent: str, is_launched: bool = False
    ) -> MembershipPolicy:
        """Return a parent's policy; `is_launched`: `hierfl run` has started all nodes."""
        tree = config.tree
        is_edge = parent in tree.clusters
        below = tree.children.keys() - {CLOUD} if parent == CLOUD else tree.names_below(parent)
        min_voters = None
        if is_edge and config.algorithm.samples_devices and parent in tree.min_children:
            min_voters = compute_min_ballots(config, parent) if config.is_masked else 0
        return cls(
            quorum=config.quorum_of(parent),
            max_missed=config.quorum.max_missed,
            least=get_min_children(config, parent),
            patience=math.inf if config.repeat is None else config.quorum.round_timeout,
            is_strict=is_edge and config.repeat is not None,
            fails_over=config.failover is not None,
            has_minimum=parent in tree.min_children,
            suspends_crashing=_can_spare_child(config, parent),
            waits_for_slow=bool(config.quorum.wait_for_slow_edges) and not is_edge,
            later=tree.later,
            needs={
                name: (tree.children[name], count_needed_children(config, name))
                for name in below
                if name in tree.children
            },
            deadlines=ParentDeadlines.from_config(config, parent, is_launched),
            min_voters=min_voters,
            waits_for_slow_devices=bool(config.quorum.wait_for_slow_devices) and is_edge,
        )

    @property
    def has_partial_quorum(self) -> bool:
        """Whether a share of the children suffices, so that slow children can be left behind."""
        return 0 < self.quorum < 1


@dataclass(frozen=True)
class StartPolicy:
    """Which children a parent waits for before a run begins, and for how long.

    Attributes:
        target_children: the number of children to wait for, up to `timeout`.
        expected: the children that are known to run; they get at least `DEVICE_STARTUP_S`.
        timeout: the longest wait, in seconds.
        grace: seconds to wait for the remaining children, once the target is met.
        min_children: the smallest number of children with which a run can begin.
        optional: the children for which there is no grace period, because they may never come.
    """

    target_children: int
    expected: frozenset[str]
    timeout: float
    grace: float
    min_children: int
    optional: frozenset[str] = frozenset()

    @classmethod
    def from_topology(
        cls, config: Config, parent: str, expected_nodes: ExpectedNodes, is_launched: bool
    ) -> Self:
        """Return the policy of `parent`, which is the cloud, a region or an edge."""
        tree = config.tree
        quorum = config.quorum
        children = tree.children[parent]
        deadlines = ParentDeadlines.from_config(config, parent, is_launched)
        minimum = tree.min_children.get(parent)
        needed = count_needed_children(config, parent)
        if config.repeat is not None:
            needed = minimum or _count_fewest_children(config, parent)
            if expected_nodes is not None:
                expected = [child for child in children if _has_device(tree, child, expected_nodes)]
                return cls(
                    needed, frozenset(expected), deadlines.start, quorum.step_timeout, needed
                )
        target = minimum or len(children)
        grace = 0.0
        can_spare_edge = parent not in tree.clusters and needed < len(children)
        if minimum:
            # With `least`, only enrolment waits: the data of the first nodes decide the classes.
            if parent in tree.minimums or config.data.is_own:
                grace = deadlines.grace
        elif config.failover is not None:
            target = needed
            grace = deadlines.arrival
        elif (config.repeat is not None or can_spare_edge) and _has_minimum_above(tree, parent):
            # This node counts as working with `needed`, so the tiers above would wait along.
            target = needed
            grace = DEVICE_STARTUP_S
        elif parent in tree.clusters:
            target = compute_quorum_size(quorum.devices, len(children))
            grace = quorum.step_timeout
        optional = _find_optional_children(tree, parent, is_launched)
        return cls(target, frozenset(), deadlines.start, grace, needed, optional)

    @classmethod
    def between_runs(cls, config: Config) -> Self:
        """Return how long the cloud waits for each edge to have a device, once a run is due."""
        return cls(1, frozenset(), config.quorum.round_timeout, config.quorum.step_timeout, 1)

    def restrict_to_enrolled(self, names: Collection[str]) -> Self:
        """Return a policy that waits only for the named children, which sent data summaries."""
        return replace(
            self, target_children=self.min_children, expected=frozenset(names), grace=0.0
        )

    def plan_connections(
        self, config: Config, parent: str, is_resumed: bool, is_launched: bool
    ) -> Self | None:
        """Return how long to wait for the children's streams; None: the first round does so."""
        tree = config.tree
        children = tree.children[parent]
        has_minimum = parent in tree.min_children
        if config.failover is not None:
            # Without an enrolment, the first edge with a device would begin alone.
            return self if parent == CLOUD and not (is_resumed or config.data.is_own) else None
        needs_all = parent in tree.clusters or self.min_children == len(children)
        if needs_all and not (parent == CLOUD or has_minimum or config.repeat):
            return None
        grace_s = ParentDeadlines.from_config(config, parent, is_launched).grace
        if self.expected and config.repeat is None:  # they connect next, unless they have died
            others = frozenset(children) - self.expected
            grace_s = max(grace_s, config.quorum.step_timeout)
            return replace(self, expected=frozenset(), grace=grace_s, optional=others)
        if is_resumed and not has_minimum:
            return replace(self, target_children=self.min_children, grace=max(grace_s, self.grace))
        return self

    def choose_awaited(self, config: Config, parent: str, connected: Sequence[str]) -> set[str]:
        """Return the connected children whose very first reply is waited for."""
        tree = config.tree
        if config.repeat is None:  # with `least` alone, only those that have enrolled
            awaits_all = parent in tree.minimums or parent not in tree.least
        else:  # not an edge that has no device
            awaits_all = parent in tree.clusters or not self.expected
        return {name for name in connected if awaits_all or name in self.expected}


def compute_quorum_size(share: float, members: int) -> int:
    """Return how many of `members` children make up the given share, rounded up.

    >>> compute_quorum_size(0.6, 5), compute_quorum_size(0.5, 5)
    (3, 3)
    """
    # The epsilon keeps a rounding error of the product from adding one more child.
    return math.ceil(share * members - 1e-9)


def get_min_children(config: Config, parent: str) -> int | None:
    """Return how many children a parent needs to run; None means all of them.

    With `repeat`, runs continue without nodes that are switched off, except with client sampling.
    """
    if config.moves_devices:  # the members of each round are chosen instead
        return None
    allows_absent = config.repeat is not None and not config.algorithm.samples_devices
    fewest = _count_fewest_children(config, parent)
    if minimum := config.tree.min_children.get(parent):
        return max(minimum, fewest)
    return fewest if allows_absent else None


def count_needed_children(config: Config, parent: str) -> int:
    """Return the smallest number of connected children with which a parent can finish a round."""
    if config.failover is not None:
        return config.tree.min_children.get(parent, 1)
    children = len(config.tree.children[parent])
    quorum = compute_quorum_size(config.quorum_of(parent), children)
    return get_min_children(config, parent) or quorum


def count_round_members(config: Config, parent: str) -> int:
    """Return the fewest children with which a parent takes part in a round, if devices can move."""
    is_summed = config.is_masked and parent in config.tree.clusters
    fewest = compute_min_ballots(config, parent) if is_summed else 1
    return max(config.tree.min_children.get(parent, 1), fewest)


def can_run_without(config: Config, absent: Collection[str]) -> bool:
    """Return whether `min_devices` and `min_edges` let a run go on without some nodes."""
    tree = config.tree

    def is_usable(name: str) -> bool:
        if name in absent or name in tree.later:
            return False
        children = [child for child in tree.children.get(name, ()) if child not in tree.later]
        return sum(map(is_usable, children)) >= tree.minimums.get(name, len(children))

    return is_usable(CLOUD)


def can_fail_over(config: Config, absent: Collection[str]) -> bool:
    """Return whether `failover` lets a run go on without some nodes."""
    tree = config.tree
    reach = EdgeReach(config)

    def is_usable(name: str) -> bool:
        if name in absent or name in tree.later:
            return False
        if name not in tree.children:
            return True
        children = (*tree.children[name], *reach.list_guests(name))
        return sum(map(is_usable, children)) >= count_round_members(config, name)

    return config.failover is not None and is_usable(CLOUD)


def can_train_without(config: Config, failed: Collection[str]) -> bool:
    """Return whether a run can go on without some nodes, also with devices at other edges."""
    tree = config.tree

    def is_usable(name: str) -> bool:
        if name in failed:
            return False
        children = tree.children.get(name, ())
        left = sum(map(is_usable, children))
        return left == len(children) or left >= count_needed_children(config, name)

    return is_usable(CLOUD) or can_fail_over(config, failed)


def _find_optional_children(tree: Tree, parent: str, is_launched: bool) -> frozenset[str]:
    """Return the children that `hierfl run` has not started, or the names of `devices: any`."""
    children = tree.children[parent]
    if is_launched:
        return tree.later.intersection(children)
    # Any of these names may be the first to come.
    is_open = len(children) == ANY_DEVICE_COUNT and not tree.spare_names.isdisjoint(children)
    return frozenset(children if is_open else ())


def _has_minimum_above(tree: Tree, name: str) -> bool:
    """Return whether the topology says for a tier above a node how many children suffice."""
    if name == CLOUD:
        return False
    parent = tree.parent_of(name)
    return parent in tree.min_children or _has_minimum_above(tree, parent)


def _has_device(tree: Tree, name: str, nodes: Collection[str]) -> bool:
    """Return whether `nodes` contains a device in the subtree of the node `name`."""
    if name not in tree.children:
        return name in nodes
    return any(_has_device(tree, child, nodes) for child in tree.children[name])


def _count_fewest_children(config: Config, parent: str) -> int:
    """Return the number of children below which no setting allows a round."""
    return MIN_MASKED_BALLOTS if config.is_masked and parent in config.tree.clusters else 1


def _can_spare_child(config: Config, parent: str) -> bool:
    """Return whether a parent, or one above it, can go on without some of its children."""
    if config.failover or get_min_children(config, parent) or config.quorum_of(parent) < 1:
        return True
    return parent != CLOUD and _can_spare_child(config, config.tree.parent_of(parent))
