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
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch
from rich.console import Console
from rich.progress import track

from hierfl.config import Config
from hierfl.config.own_code import code_of
from hierfl.errors import DataError
from hierfl.learning.encoder import Encoder, load_encoder
from hierfl.learning.first import one_goes_first
from hierfl.learning.flat_model import bytes_of, dtype_name
from hierfl.learning.model_options import options_of
from hierfl.learning.pretrained import KEY
from hierfl.learning.readers.images import Folder
from hierfl.learning.samples import Read, Samples, Texts, Vectors, drawing
from hierfl.learning.sources import writable_cache
from hierfl.learning.user_code import is_own
from hierfl.protocol.facts import Encoding, Facts
from hierfl.units import duration

log = logging.getLogger(__name__)

REPORT_S = 10.0
"""Seconds between two lines about the progress; as often, new vectors are written."""


class Kept:
    """The vectors that an encoder has made on this machine, by the hashes of their samples.

    Processes share the file. If it cannot be used, a warning says so, and nothing is kept.

    Args:
        file: the file; None: nothing is kept.
    """

    def __init__(self, file: Path | None) -> None:
        self._file = file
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

    def add(self, key: bytes, vector: torch.Tensor) -> None:
        """Note the vector of a sample, for the next `write`."""
        self._new[key] = vector.numpy().tobytes()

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


def encoded(config: Config, source: Samples, samples: Samples, of_model: Facts | None) -> Vectors:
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
        closing(Kept(file)) as kept,
        drawing(0, user_code=True),
    ):
        if isinstance(samples, Texts):
            return _of_texts(encoder, kept, samples)
        if isinstance(source, Read) and isinstance(source.dataset, Folder):
            return _of_folder(encoder, kept, source.dataset, samples, repr(config.data.transforms))
        return _of_tensors(encoder, kept, samples)


def _file(config: Config, encoder: Encoder) -> Path | None:
    """Return the file of an encoder's vectors; the user's own has another when its code changes."""
    if encoder.name.startswith("__main__:") or (cache := writable_cache()) is None:
        return None  # the code of a notebook is in no file
    about: list[Any] = [encoder.weights]
    if is_own(encoder.name):
        about += [encoder.name, code_of(config, key=KEY), options_of(encoder.network.module)]
    return cache / "vectors" / f"{_hash(repr(about)).hex()[:16]}.sqlite"


def _of_texts(encoder: Encoder, kept: Kept, samples: Texts) -> Vectors:
    texts = [text for row in zip(*samples.columns, strict=True) for text in row]
    found = _all(encoder, kept, len(texts), lambda i: (_hash(texts[i]), lambda: texts[i]))
    vectors = _stacked([*found.values()])
    encoding = Encoding(encoder.weights, vectors.shape[1], (), "", samples.names)
    inputs = vectors.reshape(len(samples), -1)
    words: list[int | None] = [None] * inputs.shape[1]
    if (others := samples.others) is not None:
        inputs, words = torch.cat([others.tensors[0], inputs], 1), [*others.words, *words]
    return Vectors(inputs, samples.targets, words, "texts", encoding)


def _of_folder(
    encoder: Encoder, kept: Kept, folder: Folder, samples: Samples, transforms: str
) -> Vectors:
    """Encode image files; those that are known by their bytes need not be decoded."""

    def read(index: int) -> torch.Tensor | None:
        picture = _parts(samples, index)[0][0]
        return None if folder.is_damaged(index) else picture  # then it is another one

    def sample(index: int) -> tuple[bytes, Callable[[], Any]]:
        return _hash(transforms, folder.content(index)), lambda: read(index)

    found = _all(encoder, kept, len(samples), sample)
    folder.are_whole(found)
    targets = torch.tensor([folder.targets[index] for index in found])
    return _vectors(encoder, samples, found, targets)


def _of_tensors(encoder: Encoder, kept: Kept, samples: Samples) -> Vectors:
    targets: list[torch.Tensor] = []

    def sample(index: int) -> tuple[bytes, Callable[[], Any]]:
        inputs, *target = _parts(samples, index)
        targets.extend(target)
        values = bytes_of(inputs).tobytes()
        return _hash(f"{inputs.dtype} {tuple(inputs.shape)}", values), inputs[0].clone

    found = _all(encoder, kept, len(samples), sample)
    return _vectors(encoder, samples, found, torch.cat(targets) if targets else None)


def _vectors(
    encoder: Encoder, samples: Samples, found: dict[int, torch.Tensor], targets: torch.Tensor | None
) -> Vectors:
    """Return the vectors of samples whose inputs are tensors."""
    first = _parts(samples, 0)[0][0]
    inputs, dtype = _stacked([*found.values()]), dtype_name(first)
    encoding = Encoding(encoder.weights, inputs.shape[1], tuple(first.shape), dtype, ())
    kind = Facts(0, encoding.shape, dtype).input_kind
    assert kind is not None
    return Vectors(inputs, targets, [None] * encoding.size, kind, encoding)


def _all(
    encoder: Encoder,
    kept: Kept,
    count: int,
    sample: Callable[[int], tuple[bytes, Callable[[], Any]]],
) -> dict[int, torch.Tensor]:
    """Return the vectors of some inputs by position, and show how far it is.

    Args:
        encoder: makes those that are not kept.
        kept: has the others, and gets the new ones.
        count: the number of inputs.
        sample: returns the hash of the input at a position, and what reads it. If this returns
            None, it is left out.
    """
    found: dict[int, torch.Tensor] = {}
    places: Any = range(count)
    if count > 1 and sys.stderr.isatty():
        places = track(places, "encoding", console=Console(stderr=True), transient=True)
    told, before = time.monotonic(), 0
    for place in places:
        key, read = sample(place)
        vector = kept.get(key)
        if vector is None and (one := read()) is not None:
            kept.add(key, vector := encoder(one))
        if vector is not None:
            found[place] = vector
        if (now := time.monotonic()) - told > REPORT_S:
            kept.write()
            left = duration((now - told) * (count - place - 1) / (place + 1 - before))
            log.info("encoded %d of %d samples; %s left", place + 1, count, left)
            told, before = now, place + 1
    return found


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
