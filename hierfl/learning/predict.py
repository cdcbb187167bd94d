"""Applies a trained model with PyTorch."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import nn

from hierfl.config import Config
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data import Data
from hierfl.learning.loaded import Loaded, prepared, with_samples
from hierfl.learning.readers.images import Pictures
from hierfl.learning.samples import Batch, Read, Samples, Table, Texts, as_samples, drawing
from hierfl.learning.table_model import Scores, TableModel
from hierfl.learning.tables import Array, Columns
from hierfl.learning.tasks import Task, as_in_training
from hierfl.learning.user_code import guard
from hierfl.learning.vectors import encoded
from hierfl.protocol.facts import Facts

BATCH = 64


class Predictor(TableModel):
    """A model of PyTorch that is ready to be applied.

    Args:
        module: the model, in evaluation mode.
        task: its task.
        config: the configuration of its run, or what it needs of it.
        facts: the facts about the data that it has learnt from.
    """

    def __init__(self, module: nn.Module, task: Task, config: Config, facts: Facts) -> None:
        super().__init__(facts, config.data.dataset.csv)
        self._module = module
        self._task = task
        self._config = config

    @property
    def mode(self) -> str:
        """PIL's name of the channels of pictures for the model."""
        shape = (self.facts.encoding or self.facts).shape
        return {1: "L", 4: "RGBA"}.get((shape or (3,))[0], "RGB")

    def scores(self, data: Any) -> Scores:
        """Return the scores of samples in memory; a model of texts takes a text, or a list."""
        facts = self.facts
        if facts.input_kind == "texts" and isinstance(data, str):
            data = [data]
        is_only_column = len(facts.sources) == len(facts.texts) == 1
        if is_only_column and isinstance(data, list) and all(isinstance(one, str) for one in data):
            data = {facts.texts[0]: data}
        return super().scores(data)

    def with_vectors(self, rows: Array) -> tuple[Columns, Array]:
        columns, rows, texts = self.columns.without_texts(rows)
        if not texts or (encoding := self.facts.encoding) is None:
            return columns, rows
        names = [name for column in texts for name in encoding.names(column)]
        samples, vectors = Texts([*texts.values()]), np.zeros((0, len(names)))
        if len(samples):
            vectors = encoded(self._config, samples, samples, self.facts).tensors[0].numpy()
        return Columns([*columns.names, *names], columns.words), np.hstack([rows, vectors])

    def apply(self, inputs: Array) -> Scores:
        rows = Table(torch.from_numpy(inputs.copy()), None, [None])
        return self._of_samples(rows, Data(None, columns=self.facts.columns))

    def of_inputs(self, inputs: Any) -> Scores:
        images = inputs if isinstance(inputs, list) else [inputs]
        if not images:
            raise DataError("there are no samples")
        if all(hasattr(image, "getbands") for image in images):  # PIL's
            inputs = Pictures(images, self.mode)
        elif self.facts.encoding and images is inputs and hasattr(images[0], "shape"):
            inputs = Read(inputs)  # type: ignore[arg-type]  # they may differ in size
        given = as_samples(inputs)
        samples = with_samples(self._config, Data(given), self.facts).train
        if not len(samples):
            raise DataError("there are no samples")
        if isinstance(first := samples.batch(slice(0, 1)), torch.Tensor):
            self.check_shape(tuple(first.shape[1:]))
            self._check_unit(given if self.facts.encoding else samples)
        return self._of_samples(samples, Data(None))

    def _check_unit(self, samples: Samples) -> None:
        """Refuse pictures from 0 to 1 if the model has learnt from bytes, from 0 to 255."""
        facts = self.facts
        if facts.input_kind != "pixels" or (facts.encoding or facts).dtype != "uint8":
            return
        if not samples.batch(slice(0, 1)).is_floating_point():
            return
        some = (samples.batch(slice(i, i + 1)).flatten() for i in range(min(BATCH, len(samples))))
        values = torch.cat([*some])
        of_masks = facts.mean is None or facts.mean.max() <= 1  # bytes of 0 and 1
        if 0 < values.amax() <= 1 and not (of_masks and values.frac().eq(0).all()):
            raise DataError(
                "the inputs are from 0 to 1, but the model has learnt from bytes, from 0 to 255",
                "Give the bytes, or multiply by 255.",
            )

    def of_prepared(self, samples: Samples) -> Iterator[Scores]:
        """Yield the scores of samples that are prepared for the model, in batches.

        Raises:
            ConfigError: if the task has no scores.
        """
        for start in range(0, len(samples), BATCH):
            end = min(start + BATCH, len(samples))
            with torch.inference_mode(), drawing(0, user_code=samples.reads), guard("scores"):
                found = self._of_batch(samples.batch(slice(start, end)), end - start)
            yield self.named({name: _array(values) for name, values in found.items()})

    def _of_batch(self, batch: Batch, size: int) -> dict[str, torch.Tensor]:
        try:
            found = self._task.scores(self._module, as_in_training(batch, self.facts))
        except NotImplementedError:
            raise ConfigError(
                "task", f"{type(self._task).__name__} has no output for single samples",
                "Implement scores(model, batch), which returns {name: tensor [k]}.",
            ) from None  # fmt: skip
        for name, values in found.items():
            if (shape := tuple(values.shape))[:1] != (size,):
                raise ConfigError(
                    "task",
                    f"scores has returned {name} with the shape {shape} for a batch of {size}",
                    "Return a value for each sample. A batch is (inputs, targets), or the inputs\n"
                    "alone if the samples of the training have no targets.",
                )
        return found

    def _of_samples(self, samples: Samples, data: Data) -> Scores:
        loaded = Loaded(self._task, samples, None, self.facts, data)
        parts = [*self.of_prepared(prepared(self._config, loaded, samples, self.facts))]
        if not parts:
            raise DataError("there are no samples with all that the model needs")
        return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}


def _array(values: torch.Tensor) -> Array:
    """Return values on the host, as float32 if they are shorter: NumPy has no bfloat16."""
    is_short = values.is_floating_point() and values.element_size() < 4
    return (values.float() if is_short else values).cpu().numpy()
