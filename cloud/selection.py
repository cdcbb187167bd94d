"""Decides from the evaluations when a run stops, and which model the nodes keep.

With `repeat`, that of the run before stays if the new one is worse. Both are evaluated on the
held-out data of this run: the former one is its first base.
"""

from __future__ import annotations

import json
import logging
import math
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeGuard

from hierfl.cloud.metrics import Figures
from hierfl.cloud.write_file import write_file
from hierfl.config import Config
from hierfl.config.sections import Evaluate
from hierfl.errors import ConfigError
from hierfl.runs.repeated import last_model
from hierfl.runs.strict_json import dumps

log = logging.getLogger(__name__)


def former_file(config: Config, out: Path) -> Path | None:
    """Return the file for the metrics of the former model; None if the run need not beat one."""
    repeat, first = config.repeat, config.start_from
    last = None if repeat is None or repeat.accept_worse else last_model(out.parent)
    return out / "former.json" if first and last and first.resolve() == last.resolve() else None


class Selection:
    """Compares the models of a run with each other, and with the former one.

    Args:
        settings: the metric and the criteria for stopping.
        former: see `former_file`. It is a file because a resumed run no longer has that model.

    Attributes:
        former: as above.
        best: the round of the best model so far, and its value of the metric; None: no evaluation.
        stopped: why the run stops early; "": it does not.
    """

    def __init__(self, settings: Evaluate, former: Path | None = None) -> None:
        self.former = former
        self.best: tuple[int, float] | None = None
        self.stopped = ""
        self._settings = settings
        self._sign = 1 if settings.higher_is_better else -1
        self._since = 0  # evaluations without an improvement
        self._kept: float | None = None  # the metric of the model that nodes would keep

    def take(self, round_: int, figures: Figures) -> bool:
        """Handle an evaluation; return whether the model is the best so far.

        Args:
            round_: the round after which the model was evaluated; 0: it is the former model.
            figures: the metrics; None or NaN stands for a value that is not finite.

        Raises:
            ConfigError: if the task does not compute the metric.
            HierflError: if the metrics of the former model cannot be written.
        """
        if not round_ and self.former is not None:
            write_file(self.former, f"{dumps(figures)}\n".encode())
            return False
        metric, sign = self._settings.metric, self._sign
        if metric not in figures:
            if not (figures and self._settings.compares):
                return False
            known = ", ".join(figures)
            raise ConfigError(
                "evaluate.metric", f"the task has no metric {metric!r}; it has {known}"
            )
        value = figures[metric]
        self._since += 1
        if _is_finite(value) and (self.best is None or sign * value > sign * self.best[1]):
            self.best, self._since = (round_, float(value)), 0
        if not (self._since and self._settings.keep_best):
            self._kept = value
        if self.best is not None:
            self._decide(*self.best)
        return self._since == 0

    def _decide(self, round_: int, best: float) -> None:
        metric, target = self._settings.metric, self._settings.stop_at
        patience, when = self._settings.patience, f"{best:.6g} after round {round_}"
        if target is not None and self._sign * (best - target) >= 0:
            self.stopped = f"{metric} has reached {target:g}: {when}"
        elif patience is not None and self._since >= patience:
            self.stopped = f"{metric} has not improved for {patience} evaluations; best: {when}"

    def worse(self) -> dict[str, Any] | None:
        """Return the metric and both values if the former model stays; None if it is replaced."""
        if self.former is None:
            return None
        metric, former, new = self._settings.metric, None, self._kept
        with suppress(OSError, ValueError, KeyError, TypeError):
            former = float(json.loads(self.former.read_bytes())[metric])
        if former is None:
            log.warning("the last model has no %s on held-out data: it is replaced", metric)
            return None
        if _is_finite(new) and self._sign * new >= self._sign * former:
            return None
        return {"metric": metric, "former": former, "new": new}


def _is_finite(value: float | None) -> TypeGuard[float]:
    return value is not None and math.isfinite(value)
