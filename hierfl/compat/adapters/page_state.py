"""`PageState` of 0.1.0: the state of a run, as browsers get it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from hierfl.cloud.views.base import Event
from hierfl.cloud.views.page import content
from hierfl.cloud.views.state import RunState
from hierfl.config import Config
from hierfl.deprecation import warn_of_former_name


class PageState(RunState):
    """Deprecated: a `RunState` that starts with the earlier rounds of its run.

    Args:
        config: the configuration.
        rows: the lines of metrics.jsonl.
        controls: the names of the actions on nodes.
    """

    def __init__(
        self,
        config: Config,
        rows: Sequence[Mapping[str, Any]] = (),
        controls: Sequence[str] = (),
    ) -> None:
        warn_of_former_name(
            "hierfl.cloud.views.page.state.PageState", "hierfl.cloud.views.state.RunState"
        )
        super().__init__(config)
        self.resume(rows)
        self._controls = controls

    def handle(self, event: Event, at: float = 0.0) -> None:
        """Update the live page's data with a run's event, stamped with the current time."""
        super().handle(event)

    def close(self, at: float = 0.0) -> None:
        """Record that the run has ended, so that the live page shows this."""
        super().close()

    def whole(self) -> dict[str, Any]:
        """Return the full state, which a browser receives when it connects."""
        return content.build_full_state(self, self.lines, self._controls)

    def now(self) -> dict[str, Any]:
        """Return the live page's frequently changing values (progress, nodes, traffic)."""
        return content.build_current_values(self)
