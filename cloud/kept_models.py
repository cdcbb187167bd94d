"""Collects the nodes' reports of models that the run does not descend from, as warnings."""

from __future__ import annotations

import threading
from pathlib import Path

from hierfl.runs.kept_models import describe_kept_model
from hierfl.telemetry.progress import ModelsKept
from hierfl.units import join_names

MAX_REPORTED_MODELS = 20
"""The most models that the cloud remembers, whatever its children send."""


class KeptModelReports:
    """Turns the reports of all nodes into one warning for each model. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._folders: dict[str, dict[str, str]] = {}  # by the model's id, and then by node
        self._descriptions: dict[str, str] = {}
        self._warned: set[str] = set()

    def add_report(self, node: str, report: ModelsKept) -> None:
        """Note what a node keeps; this does not block, so the link's event loop may call it."""
        with self._lock:
            for description, folder in report.kept_models:
                model_id = folder.rpartition("-")[2]
                if model_id in self._folders or len(self._folders) < MAX_REPORTED_MODELS:
                    self._folders.setdefault(model_id, {})[node] = folder
                    self._descriptions[model_id] = description

    def pop_warnings(self) -> list[str]:
        """Return a warning for each model that has been reported since the last call."""
        with self._lock:
            new = [model_id for model_id in self._folders if model_id not in self._warned]
            self._warned.update(new)
            return [*map(self._describe_model, new)]

    def _describe_model(self, model_id: str) -> str:
        folders = self._folders[model_id]
        nodes = sorted(folders)
        copy = Path(folders[nodes[0]])
        return describe_kept_model(join_names(nodes), self._descriptions[model_id], copy)
