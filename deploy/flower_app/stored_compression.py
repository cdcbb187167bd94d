"""Lets a stored run compress as the release that began it did.

Journals of releases up to 0.5.0 have the digests of the compressed messages, so a resumed run must
send the same bytes again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord

from hierfl.flower.compression.flat import compressor
from hierfl.flower.compression.flat.compressor import ReferenceModel

RELEASES_WITHOUT_SNAPSHOTS = ("0.1.", "0.2.", "0.3.", "0.4.")


class ReferenceModelWithoutSnapshots(ReferenceModel):
    """The model of releases up to 0.4.0: it has no exact vectors, and predicts every change."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.exact_names = []

    def prepare_downlinks(self, node_versions: Sequence[int | None]) -> None:
        """Do nothing: a node gets the changes that it has missed, or the whole model."""

    def skip_next_prediction(self) -> None:
        """Do nothing: a whole model comes with the last change."""

    def build_downlink(
        self, node_version: int | None, *, whole: bool = False
    ) -> tuple[ConfigRecord, ArrayRecord]:
        record, arrays = super().build_downlink(node_version, whole=whole)
        if record["whole"]:
            record["last"] = self._last_change
        return record, arrays


@contextmanager
def keep_stored_compression(release: str | None) -> Iterator[None]:
    """Compress as an earlier release until the context ends; None: as in a new run."""
    if release is not None and release.startswith(RELEASES_WITHOUT_SNAPSHOTS):
        vars(compressor)["ReferenceModel"] = ReferenceModelWithoutSnapshots
    try:
        yield
    finally:
        vars(compressor)["ReferenceModel"] = ReferenceModel
