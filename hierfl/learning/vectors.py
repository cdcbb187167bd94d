"""Turns samples into vectors with `data.encoder`, and keeps these in a file of the machine.

A network that does not change gives the same vector for the same sample. So each sample is encoded
once, and what is trained is a small model of the vectors.
"""

from __future__ import annotations

import hashlib
import logging
import sqlite3
import sys
import time
from collections.abc import Iterator, Sequence, Sized
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch
from rich.console import Console
from rich.progress import track

from hierfl.config import Config
from hierfl.config.own_code import code_of
from hierfl.errors import DataError
from hierfl.learning.encoder import load_encoder
from hierfl.learning.flat_model import bytes_of, dtype_name, options_of
from hierfl.learning.pretrained import KEY, Encoder
from hierfl.learning.readers.images import Folder
from hierfl.learning.samples import Read, Samples, Table, Texts, drawing
from hierfl.learning.sources import writable_cache
from hierfl.learning.user_code import is_own, one_goes_first
from hierfl.protocol.facts import Encoding, Facts
from hierfl.units import duration

log = logging.getLogger(__name__)

REPORT_S = 10.0
"""Seconds between two lines about the progress; as often, new vectors are written."""

Encoded = tuple[torch.Tensor, torch.Tensor | None]
"""Vectors, float32 [n, f], and their targets."""


class Kept:
    """The vectors that an encoder has made on this machine, by the hashes of their samples.

    Processes share the file. If it cannot be used, a warning says so, and nothing is kept.

    Args:
        encoder: makes the vectors.
        file: the file; None: nothing is kept.
    """

    def __init__(self, encoder: Encoder, file: Path | None) -> None:
        self.encoder, self._file = encoder, file
        self._rows: sqlite3.Connection | None = None
        self._new: dict[bytes, bytes] = {}
        if file is not None:
            with self._trying():
                file.parent.mkdir(0o700, exist_ok=True)  # vectors tell much of their samples
                self._rows = sqlite3.connect(file, timeout=60)
                self._rows.execute("CREATE TABLE IF NOT EXISTS vectors (key PRIMARY KEY, vector)")

    def get(self, key: bytes) -> torch.Tensor | None:
        """Return the vector of a sample, float32 [f]; None if it is not known."""
        found = self._new.get(key)
        if found is None and self._rows is not None:
            with self._trying():
                rows = self._rows.execute("SELECT vector FROM vectors WHERE key = ?", [key])
                (found,) = rows.fetchone() or (None,)
        return None if found is None else torch.frombuffer(bytearray(found), dtype=torch.float32)

    def vector(self, key: bytes, one: torch.Tensor | str) -> torch.Tensor:
        """Return the vector of an input with a hash; a new one is noted for the next `write`."""
        if (vector := self.get(key)) is None:
            vector = self.encoder(one)
            self._new[key] = vector.numpy().tobytes()
        return vector

    def write(self) -> None:
        """Write the new vectors."""
        if self._rows is not None and self._new:
            with self._trying(), self._rows as rows:
                rows.executemany("INSERT OR IGNORE INTO vectors VALUES (?, ?)", self._new.items())
        self._new.clear()

    def close(self) -> None:
        """Write the new vectors, and close the file."""
        self.write()
        if self._rows is not None:
            self._rows.close()

    @contextmanager
    def _trying(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, OSError) as error:
            log.warning("vectors are not kept: %s: %s; it may be removed", self._file, error)
            if self._rows is not None:
                self._rows.close()
            self._rows = None


def encoded(config: Config, source: Samples, samples: Samples, of_model: Facts | None) -> Table:
    """Return the vectors of samples, with their targets; damaged images are left out.

    Args:
        config: the configuration, with an encoder.
        source: the samples as they were loaded.
        samples: the same after `data.transforms`.
        of_model: the facts of a trained model that is to be applied; then nothing is kept. None:
            the samples are for training.

    Raises:
        HierflError: if the encoder cannot be loaded, or does not fit the samples or the model.
    """
    if not len(samples):
        raise DataError("there are no samples")
    encoder = load_encoder(config.data.encoder or "")
    if of_model is not None:
        encoder.check(of_model)
    file = None if of_model else _file(config, encoder)
    # Nodes with a common data set would all encode it.
    what = f"{KEY} {encoder.name} for {len(samples)} samples in {config.data.dataset}"
    is_shared = file is not None and not config.data.is_own
    with (
        one_goes_first(what) if is_shared else nullcontext(),
        closing(Kept(encoder, file)) as kept,
        drawing(0, user_code=True),
    ):
        if isinstance(samples, Texts):
            return _of_texts(kept, samples)
        if isinstance(source, Read) and isinstance(source.dataset, Folder):
            vectors, targets = _of_folder(kept, source.dataset, samples, config.data.transforms)
        else:
            vectors, targets = _of_tensors(kept, samples)
        first = _parts(samples, 0)[0][0]
    size = vectors.shape[1]
    table = Table(vectors, targets, [None] * size)
    table.encoding = Encoding(encoder.weights, size, tuple(first.shape), dtype_name(first), ())
    return table


def _file(config: Config, encoder: Encoder) -> Path | None:
    """Return the file of an encoder's vectors; the user's own has another when its code changes."""
    if encoder.name.startswith("__main__:") or (cache := writable_cache()) is None:
        return None  # the code of a notebook is in no file
    about: list[Any] = [encoder.weights]
    if is_own(encoder.name):
        about += [encoder.name, code_of(config, key=KEY), options_of(encoder.module)]
    return cache / "vectors" / f"{_hash(repr(about)).hex()[:16]}.sqlite"


def _of_texts(kept: Kept, samples: Texts) -> Table:
    texts = [text for row in zip(*samples.columns, strict=True) for text in row]
    vectors = _stacked([kept.vector(_hash(texts[i]), texts[i]) for i in _counted(texts, kept)])
    inputs = vectors.reshape(len(samples), -1)
    words: list[int | None] = [None] * inputs.shape[1]
    if (others := samples.others) is not None:
        inputs, words = torch.cat([others.tensors[0], inputs], 1), [*others.words, *words]
    table = Table(inputs, samples.targets, words)
    table.encoding = Encoding(kept.encoder.weights, vectors.shape[1], (), "", samples.names)
    return table


def _of_folder(kept: Kept, folder: Folder, samples: Samples, transforms: object) -> Encoded:
    """Encode image files; those that are known by their bytes need not be decoded."""
    found = {}
    for index in _counted(samples, kept):
        key = _hash(repr(transforms), folder.content(index))
        if (vector := kept.get(key)) is None:
            picture = _parts(samples, index)[0][0]
            if folder.is_damaged(index):  # then it is another one
                continue
            vector = kept.vector(key, picture)
        found[index] = vector
    folder.are_whole(found)
    return _stacked([*found.values()]), torch.tensor([folder.targets[index] for index in found])


def _of_tensors(kept: Kept, samples: Samples) -> Encoded:
    vectors, targets = [], []
    for index in _counted(samples, kept):
        inputs, *target = _parts(samples, index)
        key = _hash(f"{inputs.dtype} {tuple(inputs.shape)}", bytes_of(inputs).tobytes())
        vectors.append(kept.vector(key, inputs[0].clone()))
        targets += target
    return _stacked(vectors), torch.cat(targets) if targets else None


def _counted(inputs: Sized, kept: Kept) -> Iterator[int]:
    """Yield the positions of some inputs; now and then, say how far it is and write the vectors."""
    places: Any = range(count := len(inputs))
    if count > 1 and sys.stderr.isatty():
        places = track(places, "encoding", console=Console(stderr=True), transient=True)
    told, before = time.monotonic(), 0
    for place in places:
        yield place
        if (now := time.monotonic()) - told > REPORT_S:
            kept.write()
            left = duration((now - told) * (count - place - 1) / (place + 1 - before))
            log.info("encoded %d of %d samples; %s left", place + 1, count, left)
            told, before = now, place + 1


def _stacked(vectors: Sequence[torch.Tensor]) -> torch.Tensor:
    if len(sizes := sorted({len(vector) for vector in vectors})) > 1:
        raise DataError(
            f"{KEY}: its vectors have {sizes[0]} to {sizes[-1]} values",
            "Resize the inputs, or let the network take the mean over their positions.",
        )
    return torch.stack([*vectors])


def _parts(samples: Samples, index: int) -> Sequence[torch.Tensor]:
    """Return the input and the targets of one sample, each [1, ...]."""
    one = samples.batch(slice(index, index + 1))
    parts = one if isinstance(one, tuple | list) else (one,)
    if not all(isinstance(part, torch.Tensor) for part in parts) or len(parts) > 2:
        raise DataError(f"{KEY}: a sample must be (input, target), with one picture, text or array")
    return parts


def _hash(text: str, data: bytes = b"") -> bytes:
    return hashlib.sha256(text.encode(errors="surrogatepass") + b"\0" + data).digest()
