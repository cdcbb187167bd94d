"""Adapts a user's algorithm whose methods have the names of earlier releases.

In those releases, a round's opening and local steps were methods of `Algorithm`. Today they belong
to the mixins `RoundOpening` and `LocalSteps`, and without these mixins the former methods would
never be called. So `adapted` derives a subclass that has the mixins and both names.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from types import new_class
from typing import Any, cast

from hierfl.algorithms import USER_CLASS_ADAPTERS
from hierfl.algorithms.base import Algorithm, EdgeRound, LocalSteps, Step, UplinkKind
from hierfl.algorithms.opening import RoundOpening
from hierfl.compat.members import connect_overrides
from hierfl.deprecation import warn_of_former_name

METHODS = {
    "part": (RoundOpening, "contribute"),
    "gather": (RoundOpening, "combine"),
    "heed": (RoundOpening, "accept"),
    "descend": (LocalSteps, "local_step"),
}
"""A former method -> the class and the name of the present one, with the same parameters."""

BIASED = {"sign", "topk", "topk-sign"}


@functools.cache
def adapted(found: type[Algorithm]) -> type[Algorithm]:
    """Return an algorithm with present names in addition to the former ones.

    Methods that are missing stay abstract, and are reported like the missing methods of any
    algorithm.
    """
    connect_overrides(found)  # also those that were assigned after the class statement
    former = {old: new for old, new in METHODS.items() if _is_former(found, old, *new)}
    names: dict[str, Any] = {new: getattr(found, old) for old, (_, new) in former.items()}
    uplinks = getattr(found, "uplinks", None)
    if isinstance(uplinks, tuple) and uplinks:
        names |= {"uplink": uplinks[0], "uplink_kind": _kind(uplinks)}
        warn_of_former_name(f"{found.__name__}.uplinks", "uplink and uplink_kind")
    if not names:
        return found
    for old, (kind, new) in former.items():
        warn_of_former_name(
            f"{found.__name__}.{old}", f"{new}, of the base class hierfl.{kind.__name__}"
        )
    above = {old: _inherited(found, new) for old, (_, new) in former.items()}
    kinds = dict.fromkeys(kind for kind, _ in former.values() if not issubclass(found, kind))
    bases = (found, *kinds, type("Former", (), {"local_steps": 1, "opening_batches": 0, **above}))
    names |= {"__module__": found.__module__, "__doc__": found.__doc__}
    made = new_class(found.__name__, bases, exec_body=lambda body: body.update(names))
    return cast("type[Algorithm]", made)


def _is_former(found: type[Algorithm], old: str, kind: type, new: str) -> bool:
    """Return whether a class has a former method that the present one does not replace.

    A method of the same name with other parameters is the user's own.
    """
    method = getattr(found, old, None)
    present = getattr(kind, new)
    if not inspect.isfunction(method):
        return False
    if len(inspect.signature(method).parameters) != len(inspect.signature(present).parameters):
        return False
    order = [base for base in found.__mro__ if {old, new} & vars(base).keys()]
    return new not in vars(order[0])


def _inherited(found: type[Algorithm], new: str) -> Callable[..., Any]:
    """Return what `super()` gives to a former method: the present one of the classes above."""

    def method(self: Algorithm, *arguments: Any) -> Any:
        return getattr(super(found, self), new)(*arguments)

    return method


def _kind(uplinks: tuple[str, ...]) -> UplinkKind:
    if uplinks[0] == "tally":
        return "tally"
    return "contraction" if BIASED & {*uplinks} else "unbiased"


def _adapt_report_method(subclass: Any) -> None:
    """Accept an `EdgeRound.report` without the argument `at`."""
    former = vars(subclass).get("report")
    if not inspect.isfunction(former) or len(inspect.signature(former).parameters) > 1:
        return
    warn_of_former_name(f"{subclass.__name__}.report(self)", "report(self, at)")

    def report(self: EdgeRound, at: Step | None = None) -> bytes:
        made: bytes = former(self)
        return made

    subclass.report = report


USER_CLASS_ADAPTERS.append(adapted)
cast("Any", EdgeRound).__init_subclass__ = classmethod(_adapt_report_method)
