"""Rebuilds the state of a finished run from its folder, for the page that stays after the run."""

from __future__ import annotations

from pathlib import Path
from typing import override

from hierfl.cloud.metrics import rebuild_summary
from hierfl.cloud.views.state import RunState
from hierfl.config import CLOUD, Config
from hierfl.file_names import RunFiles
from hierfl.records.formats import check_folder_format
from hierfl.records.status import find_status, walk_nodes
from hierfl.records.summary import Summary
from hierfl.records.summary_file import read_summary_json


class FinishedRunState(RunState):
    """The state of a run that another process has finished.

    Args:
        config: the configuration.
        folder: the run folder, which has a summary.json.

    Raises:
        HierflError: if the run folder cannot be read.
    """

    summary: Summary

    def __init__(self, config: Config, folder: Path) -> None:
        super().__init__(config)
        summary_file = folder / RunFiles.SUMMARY
        check_folder_format(folder)
        self.attach_folder(folder)
        self.phase = "done"
        self.summary = rebuild_summary(read_summary_json(summary_file) or {}, summary_file)
        self.add_line(CLOUD, "the run is done", at=summary_file.stat().st_mtime)
        status = find_status(folder / RunFiles.STATUS)  # it has the nodes that joined later
        for node in walk_nodes(status["edges"] if status else ()):
            if node["name"] in self.nodes:
                self.nodes[node["name"]].has_joined = True
        payload = status.get("edge_payload", {}) if status else {}
        for edge in self.edges:
            edge.payload = payload.get(edge.name, 0)

    @property
    @override
    def seconds(self) -> float:
        """The seconds that the training took."""
        return self.summary.wall_s

    @property
    @override
    def round(self) -> int:
        """The last round."""
        return self.summary.rounds
