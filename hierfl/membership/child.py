"""The state machine of a child: which parents it calls, and when it gives them up.

The child only offers itself; the parents' own parent decides where it takes part. A child that is
away therefore keeps calling the parents that it prefers, and stays where it is until one of them
sends it a round. So it never leaves a parent that works for one that it cannot reach.

The same machine serves a device that waits for a run, enrols or trains, and an edge, which has one
parent and lets its devices go when it has lost that parent.

It has a state for each parent that the child may use:

    IDLE --call--> CALLING <--> CONNECTED, DUPLICATE, RELEASED --the run is done--> FINISHED
      ^--hang up----|  ^                    | error
                       +---call again--- RESTING
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from hierfl.membership.deadlines import DEVICE_STARTUP_S, NEXT_PARENT_DELAY_S


class LinkState(Enum):
    """A child's link to one parent."""

    IDLE = "the parent is not called"
    CALLING = "the parent does not answer, or cannot admit the child yet"
    CONNECTED = "the parent has admitted the child"
    DUPLICATE = "another process has the child's name there"
    RELEASED = "the parent has told the child to go to another one"
    RESTING = "the call has failed, and is repeated later"
    FINISHED = "the parent has announced the end of the run"


class LinkNews(Enum):
    """What has happened at a link."""

    WELCOMED = "the parent has admitted the child"
    LOST = "an attempt has failed, or the stream has ended"
    NAME_TAKEN = "another process has the child's name there"
    RELEASED = "the parent cannot take part in the run now"
    NO_RUN = "the call has ended, because the parent is between two runs"
    REFUSED = "the call has ended with an error that may concern only this parent"
    FAILED = "the call has ended, because the run has failed or another one has begun"
    FINISHED = "the call has ended, because the run is done"
    FOLLOWED = "the child follows this parent's rounds from now on"
    TICK = "time has passed"


class LinkCommand(Enum):
    """What the child must do."""

    CALL = "call the parent, and retry until the call ends"
    HANG_UP = "end the call"
    FINISH = "end, as the parent has said that the run is done"
    FAIL = "end with the error of the parent's call"
    GIVE_UP = "end, because no parent can be reached"
    RELEASE_CHILDREN = "send the own children to other parents"
    ADMIT_CHILDREN = "admit the own children again"


class LinkEvent(NamedTuple):
    """An event of `ChildMembership`; a tick has no parent."""

    news: LinkNews
    parent: str = ""


class LinkAction(NamedTuple):
    """An action of `ChildMembership`."""

    command: LinkCommand
    parent: str


_DURING_CALL = {
    LinkNews.WELCOMED: LinkState.CONNECTED,
    LinkNews.LOST: LinkState.CALLING,
    LinkNews.NAME_TAKEN: LinkState.DUPLICATE,
    LinkNews.RELEASED: LinkState.RELEASED,
    LinkNews.NO_RUN: LinkState.RESTING,
    LinkNews.REFUSED: LinkState.RESTING,
    LinkNews.FAILED: LinkState.RESTING,
    LinkNews.FINISHED: LinkState.FINISHED,
    LinkCommand.HANG_UP: LinkState.IDLE,
}

LINK_TRANSITIONS: dict[LinkState, dict[Enum, LinkState]] = {
    # News from a call that the child has ended is not listed, and so ignored.
    LinkState.IDLE: {LinkCommand.CALL: LinkState.CALLING},
    LinkState.CALLING: _DURING_CALL,
    LinkState.CONNECTED: _DURING_CALL,
    LinkState.DUPLICATE: _DURING_CALL,
    LinkState.RELEASED: _DURING_CALL,
    LinkState.RESTING: {LinkCommand.CALL: LinkState.CALLING},
    LinkState.FINISHED: {},
}


class ChildMembership:
    """A child's links to its parents. Times are seconds on any monotonic clock. Not thread-safe.

    Args:
        parents: the parents' names in the order of preference; the first is the child's own.
        now: the time.
        after: seconds without its parent, after which the child calls others or releases its own
            children.
        patience: seconds without any parent, after which the child gives up.
        calls_all: whether the child keeps calling all parents, since it may be moved at any time.
        has_children: whether the child is an edge.

    Attributes:
        links: the state of the link to each parent.
        followed: the parent whose rounds the child follows.
        next_deadline: when the next tick is due, unless another event comes first.
    """

    def __init__(
        self,
        parents: Sequence[str],
        now: float,
        after: float,
        patience: float = math.inf,
        *,
        calls_all: bool = False,
        has_children: bool = False,
    ) -> None:
        self.links = dict.fromkeys(parents, LinkState.IDLE)
        self.followed = parents[0]
        self.next_deadline = now
        self._parents = parents
        self._after_s = after
        self._patience_s = patience
        self._calls_all = calls_all
        self._has_children = has_children
        self._has_released = False
        self._called_count = 1  # how many of the parents are called, from the first
        self._searched_at = -math.inf
        self._followed_seen_at = now
        self._any_seen_at = now
        self._failed_at: dict[str, float] = {}
        self._without_run: tuple[str, float] | None = None  # who has said so, and when

    def handle(self, event: LinkEvent, now: float) -> list[LinkAction]:
        """Apply an event, and return what the caller must do."""
        # The links have been as they are until now. A second process with this name must not take
        # part at another parent, so it counts as having its parent.
        if self.links[self.followed] in (LinkState.CONNECTED, LinkState.DUPLICATE):
            self._followed_seen_at = now
        if self._has_parent:
            self._any_seen_at = now
            self._without_run = None
        self.next_deadline = math.inf
        if end := self._apply_news(*event, now) or self._find_end(now):
            return [end]
        self._choose_parents(now)
        return [*self._update_calls(now), *self._update_children(now)]

    @property
    def _has_parent(self) -> bool:
        return LinkState.CONNECTED in self.links.values()

    def _apply_table(self, parent: str, cause: LinkNews | LinkCommand) -> bool:
        """Change the state of a link, which no other method does; False if no entry applies."""
        state = LINK_TRANSITIONS[self.links[parent]].get(cause)
        self.links[parent] = state or self.links[parent]
        return state is not None

    def _is_due(self, deadline: float, now: float) -> bool:
        """Return whether a deadline has passed; otherwise ask for a tick by then."""
        if now < deadline:
            self.next_deadline = min(self.next_deadline, deadline)
        return now >= deadline

    def _apply_news(self, news: LinkNews, parent: str, now: float) -> LinkAction | None:
        if news is LinkNews.FOLLOWED:
            self.followed = parent
            self._called_count = self._parents.index(parent) + 1
        if not parent or not self._apply_table(parent, news):
            return None
        if self.links[parent] is not LinkState.RESTING:
            return None
        self._failed_at[parent] = now
        if news is LinkNews.NO_RUN and len(self._parents) > 1:
            # An edge without its uplink has not heard of the run that the others may be in.
            self._without_run = self._without_run or (parent, now)
            return None
        # While the followed parent is connected, only that parent can end the run.
        is_decisive = news is LinkNews.FAILED or parent in (self.followed, self._parents[0])
        if is_decisive and self.links[self.followed] is not LinkState.CONNECTED:
            return LinkAction(LinkCommand.FAIL, parent)
        return None

    def _find_end(self, now: float) -> LinkAction | None:
        if self.links[self.followed] is LinkState.CONNECTED:
            return None
        for parent in (self.followed, *self._parents):
            if self.links[parent] is LinkState.FINISHED:
                return LinkAction(LinkCommand.FINISH, parent)
        if self._has_parent:
            return None
        if self._without_run is not None:
            parent, since = self._without_run
            is_unanimous = {*self.links.values()} == {LinkState.RESTING}
            if is_unanimous or self._is_due(max(since, self._searched_at) + self._after_s, now):
                return LinkAction(LinkCommand.FAIL, parent)
        if self._is_due(self._any_seen_at + self._patience_s, now):
            return LinkAction(LinkCommand.GIVE_UP, self.followed)
        return None

    def _choose_parents(self, now: float) -> None:
        """Decide how many of the parents are called."""
        state = self.links[self.followed]
        if state is LinkState.CONNECTED:
            # Streams that a search has opened stay for a while: the child may be placed there.
            if self._is_due(self._searched_at + 2 * self._after_s, now):
                self._called_count = self._parents.index(self.followed) + 1
        elif not self._has_parent and state is not LinkState.DUPLICATE:
            is_sent_away = state in (LinkState.RELEASED, LinkState.RESTING)
            lost_at = -math.inf if is_sent_away else self._followed_seen_at + self._after_s
            while self._called_count < len(self._parents) and self._is_due(
                max(lost_at, self._searched_at + NEXT_PARENT_DELAY_S), now
            ):
                self._called_count += 1
                self._searched_at = now

    def _update_calls(self, now: float) -> Iterator[LinkAction]:
        rest_s = min(self._after_s, DEVICE_STARTUP_S)
        for rank, parent in enumerate(self._parents):
            is_wanted = self._calls_all or rank < self._called_count
            command = LinkCommand.CALL if is_wanted else LinkCommand.HANG_UP
            has_rested = self._is_due(self._failed_at.get(parent, -math.inf) + rest_s, now)
            if has_rested and self._apply_table(parent, command):
                yield LinkAction(command, parent)

    def _update_children(self, now: float) -> Iterator[LinkAction]:
        if not self._has_children:
            return
        is_cut_off = not self._has_parent and self._is_due(self._any_seen_at + self._after_s, now)
        if is_cut_off != self._has_released:
            self._has_released = is_cut_off
            command = LinkCommand.RELEASE_CHILDREN if is_cut_off else LinkCommand.ADMIT_CHILDREN
            yield LinkAction(command, self.followed)
