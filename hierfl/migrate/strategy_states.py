"""Migrates the state of `cloud.strategy` in a checkpoint, of which 0.8.0 kept only the strategy."""

from __future__ import annotations

import pickletools
from collections.abc import Callable, Sequence
from typing import Any

from hierfl.errors import ConfigError


def migrate_strategy_state(
    restored: object,
    stored: bytes,
    left_out: Sequence[str],
    pickle_new_strategy: Callable[[], bytes],
) -> dict[str, Any]:
    """Return the fields of a strategy's state.

    Args:
        restored: the unpickled state.
        stored: its pickle.
        left_out: the pickle's references to parts that it does not have, with repetitions.
        pickle_new_strategy: returns such a pickle of a strategy that has seen no round.

    Raises:
        ConfigError: if the pickle confuses a left-out part with None.
    """
    if type(restored) is dict:
        return restored
    # In 0.8.0, a left-out part that had become None took the place of every None.
    repeated = [name for name in {*left_out} if left_out.count(name) > 1]
    is_suspect = bool(repeated) and not _count_opcode(stored, "NONE")
    # A strategy may also have no None at all, and refer to a part twice, as a new one does then.
    if is_suspect and len(left_out) != _count_opcode(pickle_new_strategy(), "BINPERSID"):
        raise ConfigError(
            "cloud.strategy",
            f"the state that hierfl 0.8.0 has stored does not tell {min(repeated)} from None",
            "Begin a new run from its model: --set start_from=RUN/latest.safetensors",
        )
    return {"strategy": restored, "has_given_model": True, "left_out": [*dict.fromkeys(left_out)]}


def _count_opcode(stored: bytes, name: str) -> int:
    return sum(opcode.name == name for opcode, *_ in pickletools.genops(stored))
