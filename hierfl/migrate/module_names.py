"""Keeps the names importable by which stored pickles and stored code refer to hierfl's classes.

Users load their pickles with `pickle.load` or `torch.load`, which import each class by the name
that it had. A model folder has a copy of the user's modules, with the imports of its time. So this
migration cannot wait for hierfl to open a file.

A module that no longer exists has a file in the folder `modules`, which its package searches as
well. If you move or rename a class whose objects users get, add its old name to `STORED_NAMES`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from importlib import import_module

_TASKS = "hierfl.learning.training.tasks"
_PREDICTOR = "hierfl.learning.inference.predictor:TorchPredictor"

STORED_NAMES: Mapping[str, Mapping[str, str]] = {
    "hierfl.api.comparison": {"Comparison": "hierfl.experiments.comparison:Comparison"},
    "hierfl.config.sections": {"Metrics": "hierfl.config.sections:MetricExporters"},
    "hierfl.learning.cells": {"word": "hierfl.tables.cells:parse_category"},
    "hierfl.learning.data": {
        "Data": "hierfl.learning.data.types:Data",
        "Node": "hierfl.learning.data.types:Node",
    },
    "hierfl.learning.encoder": {"WithEncoder": "hierfl.learning.models.encoder:ModelWithEncoder"},
    "hierfl.learning.predict": {"Predictor": _PREDICTOR},
    "hierfl.learning.prepare": {
        "Standard": "hierfl.learning.data.preprocessing:InputStandardizer",
        "Standardizing": "hierfl.learning.data.preprocessing:StandardizingModel",
    },
    "hierfl.learning.pretrained": {
        "Framing": "hierfl.learning.models.pretrained:ImagePreprocessor",
        "_Pooled": "hierfl.learning.models.pretrained:_PooledVisionModule",
        "_Sentences": "hierfl.learning.models.pretrained:_SentenceEmbeddingModule",
    },
    "hierfl.learning.saved": {
        "Predictor": _PREDICTOR,
        "SavedModel": "hierfl.learning.inference.saved_model:SavedModel",
        "load_model": "hierfl.learning.inference.saved_model:load_model",
    },
    "hierfl.learning.tables": {
        "Columns": "hierfl.tables.columns:TableColumns",
        "Phrases": "hierfl.tables.columns:TextIndexer",
        "Words": "hierfl.tables.columns:CategoryEncoder",
    },
    "hierfl.learning.tabular.cells": {"parse_category": "hierfl.tables.cells:parse_category"},
    "hierfl.learning.tabular.columns": {
        "CategoryEncoder": "hierfl.tables.columns:CategoryEncoder",
        "TableColumns": "hierfl.tables.columns:TableColumns",
        "TextIndexer": "hierfl.tables.columns:TextIndexer",
    },
    "hierfl.learning.task": {"Task": f"{_TASKS}:Task"},
    "hierfl.learning.tasks": {
        "Classification": f"{_TASKS}:Classification",
        "NextToken": f"{_TASKS}:NextToken",
        "Reconstruction": f"{_TASKS}:Reconstruction",
        "Regression": f"{_TASKS}:Regression",
        "Segmentation": f"{_TASKS}:Segmentation",
        "Task": f"{_TASKS}:Task",
    },
    "hierfl.learning.zoo": {"Transformer": "hierfl.learning.models.zoo:Transformer"},
    "hierfl.protocol.facts": {
        "Encoding": "hierfl.datastats.facts:EncoderInfo",
        "Facts": "hierfl.datastats.facts:Facts",
        "Moments": "hierfl.datastats.facts:FeatureMoments",
    },
}
"""Today's `module:name`, by the module and the name in stored data of 0.1.0 to 0.4.0."""


def locate_stored_modules(package: str) -> str:
    """Return the folder that a package such as `hierfl.learning` adds to its `__path__`."""
    return os.path.join(os.path.dirname(__file__), "modules", package.removeprefix("hierfl."))


def add_stored_names(module: str) -> None:
    """Give a module its `STORED_NAMES`, each of which is imported when it is asked for."""

    def import_name(name: str) -> object:
        if name not in STORED_NAMES[module]:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        present_module, present_name = STORED_NAMES[module][name].split(":")
        return getattr(import_module(present_module), present_name)

    vars(sys.modules[module])["__getattr__"] = import_name
