"""Writes the run folder."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from hierfl.cloud.evaluation import Evaluation
from hierfl.cloud.initial_state import InitialState
from hierfl.cloud.metrics import RoundMetrics, Summary, Worst, figures_in
from hierfl.cloud.metrics_file import MetricsFile
from hierfl.cloud.selection import Selection
from hierfl.cloud.views.base import RoundEvaluated, RunFinished, TrainingStarted, View
from hierfl.cloud.views.state import RunState
from hierfl.cloud.write_file import write_file, write_summary
from hierfl.config import Config
from hierfl.config.folder import MODEL
from hierfl.learning.model_file import to_safetensors
from hierfl.learning.model_folder import description
from hierfl.link.traffic import FaultCounts
from hierfl.planning.forecast import forecast
from hierfl.planning.privacy import Spending
from hierfl.protocol.tier_traffic import TierTraffic
from hierfl.protocol.vectors import model_hash
from hierfl.rounds.state import ParentState, RoundResult
from hierfl.runs.interface_counters import read_counters
from hierfl.runs.repeated import worse_text
from hierfl.runs.strict_json import strict

log = logging.getLogger(__name__)


class Record:
    """Writes the run folder during the run, and informs the view.

    Args:
        config: the federation's resolved configuration.
        initial: has the model that is written to files; its values are replaced.
        out: the folder, which exists.
        view: receives each round and the end of the run.
        clock: returns the run's time in seconds.

    Raises:
        HierflError: of all methods, if the folder cannot be written to.
        ConfigError: if the privacy budget cannot be computed, or is exceeded.
    """

    def __init__(
        self,
        config: Config,
        initial: InitialState,
        out: Path,
        view: View,
        clock: Callable[[], float],
    ) -> None:
        self._config, self._out, self._view, self._clock = config, out, view, clock
        self._model, self._facts = initial.model, initial.task.facts
        self._state = view if isinstance(view, RunState) else None
        self._forecast = forecast(config, initial.plan)
        self._spending = Spending(config) if config.is_noisy else None
        self._unevaluated: dict[int, RoundMetrics] = {}
        self._steps, self._earlier, self._begin = 0, 0.0, clock()
        if not (out / "config.yaml").exists():
            write_file(out / "config.yaml", config.to_yaml().encode())
        self._metrics = MetricsFile(out / "metrics.jsonl")
        write_file(out / "facts.json", self._facts.to_bytes() + b"\n")  # needed to load the model

    @property
    def written(self) -> int:
        """The last round with a line in metrics.jsonl; 0: there is none."""
        return int(self._metrics.last.get("round", 0))

    def go_on(self, done: int) -> list[dict[str, Any]]:
        """Resume: return the lines up to the last finished round, `done`; drop those after it."""
        lines = self._metrics.resume(done)
        if self._state is not None:
            self._state.costs.resume(lines)
        if lines:
            self._steps, self._earlier = lines[-1]["steps"], lines[-1]["wall_s"]
            self._begin = self._clock() - self._earlier
        return lines

    def start(self) -> None:
        """Start the clock, when all nodes have the first base."""
        self._begin = self._clock() - self._earlier
        self._view.handle(TrainingStarted(self._forecast, self._earlier))

    def round(self, result: RoundResult) -> None:
        """Handle a round's result; its line is written after the evaluation."""
        paced, state = self._steps + result.mean_steps, self._state
        self._steps = paced if result.steps else self._config.steps_after(result.round)
        self._unevaluated[result.round] = RoundMetrics(
            round=result.round,
            steps=self._steps,
            edge_steps=result.steps or None,
            wall_s=round(self._clock() - self._begin, 3),
            figures={},
            train_loss=result.loss if self._config.report_loss else None,
            lr=result.lr,
            bytes=result.traffic.by_link("payload"),
            quorum=result.voters,
            wire=read_counters(),
            node_costs=state.costs.line(state.seconds) or None if state else None,
        )

    def evaluation(self, found: Evaluation) -> None:
        """Write a round's line."""
        spent = self._spending.after(found.round) if self._spending else None
        trained = self._unevaluated.pop(found.round)
        metrics = replace(trained, figures=found.figures, worst=found.worst, epsilon=spent)
        self._metrics.append(metrics.to_json())
        self._view.handle(RoundEvaluated(metrics))

    def save(self, name: str, found: Evaluation) -> str:
        """Write a model's weights, and its description beside them; return its hash."""
        file, sha256 = self._out / name, model_hash(found.base)
        self._model.use(found.base)
        self._model.set_buffers(found.buffers)
        self._model.enter()
        write_file(file, *to_safetensors(self._model.module))
        of_run = {"round": found.round, "metrics": strict(found.figures), "model_sha256": sha256}
        write_file(file.with_suffix(".json"), description(self._config, self._facts, of_run))
        return sha256

    def finish(
        self,
        state: ParentState,
        traffic: TierTraffic,
        faults: FaultCounts,
        selection: Selection,
        unchanged: Sequence[str],
        worse: Mapping[str, Any] | None,
    ) -> None:
        """Write the last model, which is in `state`, the report, and the `Summary`."""
        wall, carried = self._clock() - self._begin, read_counters()
        config, last, rounds = self._config, self._metrics.last, state.round - 1
        steps = last["steps"] if "edge_steps" in last else config.steps_after(rounds)
        final = Evaluation(rounds, state.base, state.buffers, figures_in(last))
        sha256 = self.save(MODEL, final)
        sent, best = traffic.by_link("payload"), None
        if selection.best is not None and config.evaluate.compares:
            best = dict(zip(("round", config.evaluate.metric), selection.best, strict=True))
        summary = Summary(
            algorithm=config.algorithm.name,
            model=config.model_name,
            parameters=self._model.layout.d,
            devices=sum(map(len, config.tree.clusters.values())),
            edges=len(config.tree.clusters),
            rounds=rounds,
            steps=steps,
            figures=final.figures,
            worst=Worst(**last["worst"]) if "worst" in last else None,
            stopped=selection.stopped if rounds < config.algorithm.rounds else None,
            best=best,
            wall_s=round(wall, 3),
            steps_per_s=round(steps / last["wall_s"], 3),
            model_sha256=sha256,
            bytes=sent,
            float32=self._forecast.float32_of(sent),
            messages=traffic.by_link("messages"),
            faults=asdict(faults),
            wire=carried,
            metrics_missing=rounds - self._metrics.count or None,
            privacy=self._spending.summary(rounds) if self._spending else None,
            unchanged=unchanged or None,
            worse_than_former=worse,
            simulated=config.is_simulated or None,
        )
        if worse is not None:
            log.warning("%s", worse_text(worse))
        write_summary(self._out, summary.to_json())
        self._view.handle(RunFinished(summary))
