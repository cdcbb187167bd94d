"""The section `adapt` of a topology."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field

from hierfl.config.types import Bool, ConfigSection, Int


class AdaptationSettings(ConfigSection):
    """After the last round, each device adapts the model to its data, and uses it if it is better.

    Attributes:
        steps: the number of gradients with which a device adapts a copy of the common model.
        alone: whether a device also trains the model alone, with as many gradients as in the run,
            which shows whether federating has helped.
    """

    steps: Annotated[Int, Field(ge=1, le=10**7)] = 200
    alone: Bool = True


def expand_adapt_shorthand(value: Any) -> Any:
    """Expand `adapt: true` to the defaults, and `adapt: false` to null."""
    if isinstance(value, bool):
        return {} if value else None
    return value
