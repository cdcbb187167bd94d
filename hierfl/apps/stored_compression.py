"""Lets a stored run compress as the release that began it did.

Journals of releases up to 0.5.0 have the digests of the compressed messages, so a resumed run must
send the same bytes again. The journals of 0.6.0 and 0.7.0 have such digests too, if the app has a
loop of its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord

from hierfl.apps.journal import ReplyJournal
from hierfl.apps.stored_rounding import (
    ServerEndWithoutMeasuring,
    ServerEndWithPlainBytes,
)
from hierfl.flower.compression.flat.compressor import ModelCompressor, ReferenceModel
from hierfl.flower.compression.formats import use_compressor_class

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


class ModelCompressorWithoutSnapshots(ModelCompressor):
    """The server's end of releases up to 0.4.0."""

    reference_class = ReferenceModelWithoutSnapshots


def keep_stored_compression(journal: ReplyJournal) -> AbstractContextManager[None]:
    """Let new compressors be those that a journal needs, until the context ends."""
    if (release := journal.earlier_release) is None:
        if journal.has_unmeasured_steps:
            return use_compressor_class(ServerEndWithoutMeasuring)
        if journal.has_plain_bytes:
            return use_compressor_class(ServerEndWithPlainBytes)
        return nullcontext()
    is_oldest = release.startswith(RELEASES_WITHOUT_SNAPSHOTS)
    return use_compressor_class(ModelCompressorWithoutSnapshots if is_oldest else ModelCompressor)
