"""Converts samples to embedding vectors with `data.encoder`, and caches these on disk.

A frozen network gives the same vector for the same sample. So each sample is encoded once, and only
a small model on top of the vectors is trained.
"""

from __future__ import annotations

import hashlib
import logging
import sqlite3
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import torch
from rich.console import Console
from rich.progress import track

from hierfl.config import Config
from hierfl.config.user_modules import fingerprint_user_code
from hierfl.datastats.facts import EncoderInfo, Facts
from hierfl.errors import DataError
from hierfl.learning.data.readers.images import ImageFolderDataset
from hierfl.learning.data.samples import (
    DatasetSamples,
    SampleSet,
    TableSamples,
    TextSamples,
    drop_texts,
)
from hierfl.learning.models.encoder import load_encoder
from hierfl.learning.models.flat_model import get_dtype_name, view_tensor_bytes
from hierfl.learning.models.network_files import ENCODER_KEY
from hierfl.learning.models.options import collect_model_options
from hierfl.learning.models.pretrained import PretrainedEncoder
from hierfl.learning.runtime.dataset_sources import find_writable_cache
from hierfl.learning.runtime.first_call import first_call_lock
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import is_user_reference
from hierfl.units import format_duration

log = logging.getLogger(__name__)

PROGRESS_INTERVAL_S = 10.0
"""The seconds between two progress messages, and between two writes to the cache."""

MAX_VECTOR_DIFFERENCE = 1e-4
"""How much rounding may change a value of a vector, whose length is 1."""

EmbeddingsAndTargets = tuple[torch.Tensor, torch.Tensor | None]
"""Vectors, float32 [n, f], and their targets."""


class _StaleCacheError(Exception):
    """The encoder no longer gives the vectors that are in its cache."""


class _ReusedVector(NamedTuple):
    """A vector that was read from the cache file, whose rows are numbered from the oldest."""

    row: int
    key: bytes
    vector: torch.Tensor


class EmbeddingCache:
    """An SQLite cache of an encoder's embedding vectors, keyed by the hashes of their samples.

    The processes of a machine share the file. If it cannot be used, a warning is logged, and
    nothing is stored.

    Args:
        encoder: computes the vectors.
        file: the cache file; None: nothing is stored.
    """

    def __init__(self, encoder: PretrainedEncoder, file: Path | None) -> None:
        self.encoder = encoder
        self._file = file
        self._connection: sqlite3.Connection | None = None
        self._pending: dict[bytes, bytes] = {}
        self._encoded: set[bytes] = set()
        self._reused: dict[bytes, _ReusedVector] = {}
        self._is_stale = False
        if file is not None:
            with self._disable_on_error():
                file.parent.mkdir(0o700, exist_ok=True)  # embeddings reveal private data
                self._connection = sqlite3.connect(file, timeout=60)
                self._connection.execute(
                    "CREATE TABLE IF NOT EXISTS vectors (key PRIMARY KEY, vector)"
                )

    def get(self, key: bytes) -> torch.Tensor | None:
        """Return the cached vector for a sample's hash, float32 [f]; None if there is none."""
        if self._is_stale and key not in self._encoded:
            return None
        row = 0
        stored = self._pending.get(key)
        if stored is None and self._connection is not None:
            with self._disable_on_error():
                query = "SELECT rowid, vector FROM vectors WHERE key = ?"
                row, stored = self._connection.execute(query, [key]).fetchone() or (0, None)
        if stored is None:
            return None
        vector = torch.frombuffer(bytearray(stored), dtype=torch.float32)
        if key not in self._encoded:
            self._reused.setdefault(key, _ReusedVector(row, key, vector))
        return vector

    def get_or_encode(self, key: bytes, sample: torch.Tensor | str) -> torch.Tensor:
        """Return a sample's cached vector, or encode the sample; `flush` stores new vectors."""
        if (vector := self.get(key)) is None:
            vector = self.encoder(sample)
            self._pending[key] = vector.numpy().tobytes()
            self._encoded.add(key)
        return vector

    def check_reused_vectors(
        self,
        read_sample: Callable[[bytes], torch.Tensor | str | None],
        get_length: Callable[[bytes], int] = lambda key: 0,
    ) -> None:
        """Encode up to three of the samples again whose vectors came from the file.

        The file's name cannot cover all that an encoder depends on, such as a list of words that it
        reads. The samples are the one that was stored first, a middle one, and the longest.

        Args:
            read_sample: returns the sample of a hash; None if it cannot be read again.
            get_length: returns the length of the sample of a hash, if lengths differ.

        Raises:
            _StaleCacheError: if a vector differs; the cache is empty then.
        """
        reused = sorted(self._reused.values(), key=lambda entry: entry.row)
        if not reused:
            return
        longest = max(reversed(reused), key=lambda entry: get_length(entry.key))
        chosen = {
            entry.key: entry.vector for entry in (reused[0], reused[len(reused) // 2], longest)
        }
        for key, cached in chosen.items():
            if (sample := read_sample(key)) is None:
                continue
            vector = self.encoder(sample)
            if vector.shape != cached.shape or not torch.allclose(
                vector, cached, rtol=0, atol=MAX_VECTOR_DIFFERENCE, equal_nan=True
            ):
                self._discard_vectors()
                raise _StaleCacheError

    def _discard_vectors(self) -> None:
        self._is_stale = True  # from now on, only vectors that this object computes are used
        self._pending.clear()
        self._encoded.clear()
        self._reused.clear()
        if self._connection is not None:
            with self._disable_on_error(), self._connection as rows:
                rows.execute("DELETE FROM vectors")

    def flush(self) -> None:
        """Write the newly computed vectors to the cache file."""
        if self._connection is not None and self._pending:
            with self._disable_on_error(), self._connection as rows:
                # Another process may have stored the same vector in the meantime.
                rows.executemany(
                    "INSERT OR REPLACE INTO vectors VALUES (?, ?)", self._pending.items()
                )
        self._pending.clear()

    def close(self) -> None:
        """Write the new vectors, and close the file."""
        self.flush()
        if self._connection is not None:
            self._connection.close()

    @contextmanager
    def _disable_on_error(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, OSError) as error:
            log.warning("vectors are not kept: %s: %s; it may be removed", self._file, error)
            if self._connection is not None:
                self._connection.close()
            self._connection = None


def embed_samples(
    config: Config, source: SampleSet, samples: SampleSet, model_facts: Facts | None
) -> TableSamples:
    """Return the embedding vectors of samples, with their targets; skip damaged images.

    Args:
        config: the configuration, with an encoder.
        source: the samples as they were loaded.
        samples: the samples of `source` after `data.transforms`.
        model_facts: the facts of a trained model that is to be applied; then nothing is cached.
            None: the samples are for training.

    Raises:
        HierflError: if the encoder cannot be loaded, or does not fit the samples or the model.
    """
    if not len(samples):
        raise DataError("there are no samples")
    encoder = load_encoder(config.data.encoder or "")
    if model_facts is not None:
        encoder.check_matches_model(model_facts)
    file = None if model_facts else _get_cache_file(config, encoder)
    # With a shared data set, one process encodes it while the others wait for the cache.
    lock_name = f"{ENCODER_KEY} {encoder.name} for {len(samples)} samples in {config.data.dataset}"
    is_shared = file is not None and not config.data.is_own
    with (
        first_call_lock(lock_name) if is_shared else nullcontext(),
        closing(EmbeddingCache(encoder, file)) as cache,
    ):
        try:
            table = _embed_with_cache(config, cache, source, samples)
        except _StaleCacheError:
            log.warning(
                "%s: %s now gives other vectors than those in its cache, so all samples are "
                "encoded again; models that have learnt from the former vectors no longer fit",
                ENCODER_KEY,
                encoder.name,
            )
            table = _embed_with_cache(config, cache, source, samples)
    if model_facts is not None:  # those about training data are logged with the node's name
        for remark in table.remarks:
            log.warning("%s", remark)
    return table


def _embed_with_cache(
    config: Config, cache: EmbeddingCache, source: SampleSet, samples: SampleSet
) -> TableSamples:
    with seeded_rng(0, user_code=True):
        if isinstance(samples, TextSamples):
            return _embed_texts(cache, samples)
        if isinstance(source, DatasetSamples) and isinstance(source.dataset, ImageFolderDataset):
            vectors, targets = _embed_image_folder(
                cache, source.dataset, samples, config.data.transforms
            )
        else:
            vectors, targets = _embed_tensors(cache, samples)
        first = _read_sample_parts(samples, 0)[0][0]
    size = vectors.shape[1]
    table = TableSamples(vectors, targets, [None] * size)
    table.encoding = EncoderInfo(
        cache.encoder.weights, size, tuple(first.shape), get_dtype_name(first), ()
    )
    return table


def _get_cache_file(config: Config, encoder: PretrainedEncoder) -> Path | None:
    """Return an encoder's cache file; a user's encoder gets a new one when its code changes."""
    if encoder.name.startswith("__main__:") or (cache := find_writable_cache()) is None:
        return None  # the code of a notebook is in no file
    identity: list[Any] = [encoder.weights]
    # Threads can change a vector's last bits, which must not reach the runs on one thread. All
    # others share a file, so that a restart or a replay on other cores finds the run's vectors.
    if config.threads not in (None, 1) or torch.get_num_threads() > 1:
        identity.append("threads")
    if is_user_reference(encoder.name):
        identity += [
            encoder.name,
            fingerprint_user_code(config, key=ENCODER_KEY),
            collect_model_options(encoder.module),
        ]
    return cache / "vectors" / f"{_make_cache_key(repr(identity)).hex()[:16]}.sqlite"


def _embed_texts(cache: EmbeddingCache, samples: TextSamples) -> TableSamples:
    texts = [text for row in zip(*samples.columns, strict=True) for text in row]
    keys = [_make_cache_key(text) for text in texts]
    embeddings = [cache.get_or_encode(keys[i], texts[i]) for i in _iter_with_progress(texts, cache)]
    texts_by_key = dict(zip(keys, texts, strict=True))
    cache.check_reused_vectors(texts_by_key.get, lambda key: len(texts_by_key[key]))
    vectors = _stack_embeddings(embeddings)
    inputs = vectors.reshape(len(samples), -1)
    category_counts: list[int | None] = [None] * inputs.shape[1]
    if (others := samples.other_columns) is not None:
        inputs = torch.cat([others.tensors[0], inputs], 1)
        category_counts = [*others.category_counts, *category_counts]
    table = TableSamples(inputs, samples.targets, category_counts)
    table.encoding = EncoderInfo(cache.encoder.weights, vectors.shape[1], (), "", samples.names)
    if warning := _describe_truncated_texts(cache.encoder, texts):
        table.remarks = (warning,)
    return table


def _describe_truncated_texts(encoder: PretrainedEncoder, texts: Sequence[str]) -> str:
    """Return a warning with the number of texts whose end the encoder ignores; "" if none."""
    if encoder.truncates is None:
        return ""
    count = sum(times for text, times in Counter(texts).items() if encoder.truncates(text))
    if not count:
        return ""
    return (
        f"{count} of {len(texts)} texts are too long for {encoder.name} and are truncated: it "
        "ignores their ends. Split them, or choose an encoder for longer texts."
    )


def _embed_image_folder(
    cache: EmbeddingCache, folder: ImageFolderDataset, samples: SampleSet, transforms: object
) -> EmbeddingsAndTargets:
    """Encode image files; the cache is keyed by file contents, so a hit needs no decoding."""
    embeddings = {}
    indices = {}
    for index in _iter_with_progress(samples, cache):
        key = _make_cache_key(repr(transforms), folder.hash_image_file(index))
        if (vector := cache.get(key)) is None:
            picture = _read_sample_parts(samples, index)[0][0]
            if folder.is_damaged(index):  # the folder has returned a substitute image
                continue
            vector = cache.get_or_encode(key, picture)
        embeddings[index] = vector
        indices[key] = index

    def read_again(key: bytes) -> torch.Tensor | None:
        picture = _read_sample_parts(samples, indices[key])[0][0]
        return None if folder.is_damaged(indices[key]) else picture

    cache.check_reused_vectors(read_again)
    folder.mark_readable(embeddings)
    vectors = _stack_embeddings(list(embeddings.values()))
    targets = torch.tensor([folder.targets[index] for index in embeddings])
    return vectors, targets


def _embed_tensors(cache: EmbeddingCache, samples: SampleSet) -> EmbeddingsAndTargets:
    vectors = []
    targets = []
    indices = {}
    for index in _iter_with_progress(samples, cache):
        inputs, *target = _read_sample_parts(samples, index)
        key = _hash_tensor(inputs)
        indices[key] = index
        vectors.append(cache.get_or_encode(key, inputs[0].clone()))
        targets += target

    def read_again(key: bytes) -> torch.Tensor | None:
        inputs = _read_sample_parts(samples, indices[key])[0]
        return inputs[0].clone() if _hash_tensor(inputs) == key else None  # it may be random

    cache.check_reused_vectors(read_again)
    return _stack_embeddings(vectors), torch.cat(targets) if targets else None


def _iter_with_progress(inputs: Sized, cache: EmbeddingCache) -> Iterator[int]:
    """Yield the indices of inputs; periodically log the progress and flush the cache."""
    count = len(inputs)
    indices: Any = range(count)
    if count > 1 and sys.stderr.isatty():
        indices = track(indices, "encoding", console=Console(stderr=True), transient=True)
    last_report_time = time.monotonic()
    last_report_count = 0
    for index in indices:
        yield index
        if (now := time.monotonic()) - last_report_time > PROGRESS_INTERVAL_S:
            cache.flush()
            left = format_duration(
                (now - last_report_time) * (count - index - 1) / (index + 1 - last_report_count)
            )
            log.info("encoded %d of %d samples; %s left", index + 1, count, left)
            last_report_time = now
            last_report_count = index + 1


def _stack_embeddings(vectors: Sequence[torch.Tensor]) -> torch.Tensor:
    if len(sizes := sorted({len(vector) for vector in vectors})) > 1:
        raise DataError(
            f"{ENCODER_KEY}: its vectors have {sizes[0]} to {sizes[-1]} values",
            "Resize the inputs, or let the network take the mean over their positions.",
        )
    return torch.stack([*vectors])


def _read_sample_parts(samples: SampleSet, index: int) -> Sequence[torch.Tensor]:
    """Return the input and the targets of one sample, each [1, ...]."""
    single_batch = drop_texts(samples.get_batch(slice(index, index + 1)))
    parts = single_batch if isinstance(single_batch, tuple | list) else (single_batch,)
    if not all(isinstance(part, torch.Tensor) for part in parts) or len(parts) > 2:
        raise DataError(
            f"{ENCODER_KEY}: a sample must be (input, target), with one picture, text or array"
        )
    return parts


def _hash_tensor(inputs: torch.Tensor) -> bytes:
    return _make_cache_key(
        f"{inputs.dtype} {tuple(inputs.shape)}", view_tensor_bytes(inputs).tobytes()
    )


def _make_cache_key(text: str, data: bytes = b"") -> bytes:
    return hashlib.sha256(text.encode(errors="surrogatepass") + b"\0" + data).digest()
