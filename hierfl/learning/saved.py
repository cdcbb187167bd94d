"""Loads a trained model from the folder of its run, or from a model folder, and applies it."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

from hierfl.config import Config, load_config
from hierfl.config.folder import DESCRIPTION, MODEL
from hierfl.encoding import shell_path
from hierfl.errors import ConfigError, PayloadError
from hierfl.learning.encoder import WithEncoder, load_encoder
from hierfl.learning.flat_model import FlatModel
from hierfl.learning.loaded import known, load_data
from hierfl.learning.model_file import start_from
from hierfl.learning.model_folder import read_model
from hierfl.learning.predict import Predictor
from hierfl.learning.prepare import Standard, Standardizing
from hierfl.learning.setup import model_for
from hierfl.learning.table_model import Scores
from hierfl.learning.tables import Array
from hierfl.learning.tasks import Reconstruction, Task, make_task
from hierfl.process.replace_file import replace_file
from hierfl.protocol.facts import Facts
from hierfl.runs.repeated import BEST, last_model
from hierfl.runs.results import no_run

FACTS = "facts.json"
"""A file of the run folder: the facts about all nodes' data."""


@dataclass(frozen=True, repr=False)
class SavedModel:
    """A trained model.

    Attributes:
        folder: the folder of its run, or a model folder.
        config: the run's configuration; of a model folder, what the model needs of it.
        task: its task.
        facts: the facts about all nodes' data.
        file: the name of the file with the weights.
    """

    folder: Path
    config: Config
    task: Task
    facts: Facts
    file: str = MODEL

    def __repr__(self) -> str:
        return f"SavedModel({str(self.folder)!r}: {self.config.model_name}, {self.config.task})"

    def predict(self, data: Any) -> Array:
        """Return what the model says of new samples: names of classes, values, or errors, [n].

        Args:
            data: rows with the names of the columns: a DataFrame, dicts, or a dict of columns; or
                inputs [n, ...] without names, in the order of `facts.columns`; or a list of images
                of PIL, or of texts.

        Returns:
            The classes; for several values per sample [n, k]. A row in which a number is missing
            has None or NaN.

        Raises:
            DataError: if the model has not learnt from samples like these.
        """
        scores = self.scores(data)
        if isinstance(self.task, Reconstruction):
            scores.pop("column", None)
        columns = [scores["class"]] if "class" in scores else [*scores.values()]
        return columns[0] if len(columns) == 1 else np.stack(columns, 1)

    def scores(self, data: Any) -> Scores:
        """Return all that the model says of new samples by name, such as class and probability.

        See `predict`.
        """
        return self.predictor.scores(data)

    @cached_property
    def predictor(self) -> Predictor:
        """The model, ready to be applied."""
        return Predictor(self.flat().module.eval(), self.task, self.config, self.facts)

    @property
    def standard(self) -> Standard | None:
        """What standardizes the model's inputs: (x - mean) / std; None: they are as in the data."""
        facts = self.facts
        if facts.inputs is None or facts.shape is None or self.config.data.standardize == "none":
            return None
        return Standard.of(facts.inputs, facts.shape, facts.dtype)

    def model(self, standardizes: bool = False) -> nn.Module:
        """Return the trained model, in evaluation mode, as if hierfl had not used it.

        Its parameters are not parts of one vector, which other libraries refuse to save.

        Args:
            standardizes: whether it takes inputs as they are in the data, such as bytes from 0 to
                255; with `data.encoder`, it has this network inside, see `WithEncoder`. By
                default, inputs must be standardized first if the run has done so; see `standard`.

        Raises:
            ConfigError: if the file is missing or does not match the model, or if only devices have
                the whole model (`personal`).
        """
        module = self.flat().module
        for parameter in module.parameters():
            parameter.data, parameter.grad = parameter.data.clone(), None
        if standardizes and self.standard is not None:
            module = Standardizing(module, self.standard)
        if standardizes and self.config.data.encoder is not None:
            module = WithEncoder(load_encoder(self.config.data.encoder), module, self.facts)
        return module.eval()

    def flat(self) -> FlatModel:
        """Return the trained model in training mode; see `model`."""
        if self.config.personal:
            raise ConfigError(
                "RUN",
                f"{self.folder} has no trained values of {', '.join(self.config.personal)}: these "
                "parameters are personal",
                "Use the model of a device: .hierfl/NAME/DEVICE.model or, after `hierfl run`,\n"
                "checkpoints/DEVICE.model in the run folder.",
            )
        model = model_for(self.config, self.task, self.facts)
        start_from(model, self.folder / self.file, "RUN")
        return model


def load_model(folder: Path | str, best: bool = False) -> SavedModel:
    """Load the model of a finished run, or one that `hierfl export` or a node has written.

    Modules of the user's are found in the same places as for a topology file, or in the folder.

    Args:
        folder: a run folder, or a model folder; of runs that follow each other, the last is taken
            whose model was not worse than the one before.
        best: whether to take the best model of a run with `evaluate.keep_best`, not the last.

    Raises:
        ConfigError: if the folder has no model.
    """
    folder = Path(folder)
    if (folder / DESCRIPTION).is_file() and not (folder / "config.yaml").exists():
        config, facts = read_model(folder)
        return SavedModel(folder, config, make_task(config, facts), facts)
    if not (folder / "config.yaml").is_file():
        if (weights := last_model(folder)) is None:
            raise no_run(folder)
        folder = weights.parent
    config = load_config(folder / "config.yaml")
    if not (folder / MODEL).is_file():
        raise _no_model(folder, config)
    try:
        facts = Facts.from_bytes((folder / FACTS).read_bytes())
    except FileNotFoundError:
        facts = _facts_again(config, folder)
    except (OSError, PayloadError) as error:
        raise ConfigError("RUN", f"{folder / FACTS}: {error}") from error
    file = BEST if best and (folder / BEST).is_file() else MODEL
    return SavedModel(folder, config, make_task(config, facts), facts, file)


def _no_model(run: Path, config: Config) -> ConfigError:
    """Return the error for a run without a model; it says why there is none."""
    if config.app is not None:
        return ConfigError("RUN", f"{run} has no model: a Flower app saves its model itself")
    if (run / "summary.json").exists():
        return ConfigError("RUN", f"{run} has no {MODEL}", "Use the folder of a finished run.")
    return ConfigError(
        "RUN",
        f"{run} has no model yet: its run is not finished",
        f"Its state: hierfl status {shell_path(run)}",
    )


def _facts_again(config: Config, folder: Path) -> Facts:
    """Return the facts of a run from before 0.1.0, which had no file, and write it if possible.

    Raises:
        ConfigError: if only the devices of the run have its data.
    """
    if config.data.is_own:
        raise ConfigError("RUN", f"{folder} has no {FACTS}", "Use the folder of a finished run.")
    facts = known(load_data(config))
    with suppress(OSError):  # others may only read the folder
        replace_file(folder / FACTS, facts.to_bytes() + b"\n")
    return facts
