"""A model folder: a trained model, and all that is needed to use it, in one form everywhere.

It has the weights in `model.safetensors`; in `model.json` the task, the model, the kind of its
inputs, the columns in their order, the constants of standardization, the names of the classes, and
from which run it is; and the user's own modules, if the run has some.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from hierfl.config import Config, make_config
from hierfl.config.folder import DESCRIPTION, MODEL
from hierfl.config.formats import header
from hierfl.config.own_code import own_code
from hierfl.errors import ConfigError, HierflError, PayloadError
from hierfl.loader import add_folder
from hierfl.process.replace_file import move, replace_file
from hierfl.protocol.facts import Facts

OF_RUN = ("round", "metrics", "model_sha256", "threshold")
"""What is known of the run: the model's round, metrics and hash, and which errors are unusual."""

_SETTINGS = {"name", "seed", "task", "model", "data"}
_OF_DATA = {"dataset", "encoder", "standardize", "transforms", "window"}
"""What a model needs of its run's configuration, and of the section `data`."""

_ANY_TREE = {"edges": [{"name": "edge", "devices": 1}]}
"""A configuration needs nodes; a model does not."""


def description(config: Config, facts: Facts, of_run: Mapping[str, Any]) -> bytes:
    """Return the content of `model.json`.

    Args:
        config: the run's configuration.
        facts: the facts about all nodes' data.
        of_run: what else is known of the run, with the keys `OF_RUN`.
    """
    about = json.loads(facts.to_bytes())
    for key in ("inputs", "targets"):
        if (moments := getattr(facts, key)) is not None:
            about[key] = {"mean": moments.mean, "deviation": moments.deviation().tolist()}
    settings = config.model_dump(mode="json", include=_SETTINGS)
    settings["data"] = {key: settings["data"][key] for key in sorted(_OF_DATA)}
    about.pop("input_kind", None)  # beside the facts, where earlier releases ignore it
    tree = {**header(), **settings, "input_kind": facts.input_kind, "learnt_from": about, **of_run}
    lines = (
        f"{json.dumps(key)}: {json.dumps(value, allow_nan=False)}" for key, value in tree.items()
    )
    return ("{\n  " + ",\n  ".join(lines) + "\n}\n").encode()


def of_run(folder: Path) -> dict[str, Any]:
    """Return what the description in a folder says of the model's run; {} if there is none."""
    try:
        tree = json.loads((folder / DESCRIPTION).read_bytes())
    except (OSError, ValueError):  # a run of 0.1.0 has none
        return {}
    return {key: value for key, value in tree.items() if key in OF_RUN}


def write_model(
    folder: Path,
    weights: Sequence[bytes | memoryview],
    config: Config,
    facts: Facts,
    of_run: Mapping[str, Any],
) -> None:
    """Write a model folder. One that exists is replaced as a whole.

    Args:
        folder: the folder.
        weights: the content of `model.safetensors`, in pieces.
        config: see `description`.
        facts: see `description`.
        of_run: see `description`.

    Raises:
        HierflError: if it cannot be written; the former one is unchanged then.
    """
    with replaced(folder, config) as new:
        replace_file(new / MODEL, *weights, durable=True)
        replace_file(new / DESCRIPTION, description(config, facts, of_run), durable=True)


@contextmanager
def replaced(folder: Path, config: Config) -> Iterator[Path]:
    """Yield a folder with the user's modules, which takes the place of a model folder afterwards.

    Raises:
        HierflError: if it cannot be written; the former one is unchanged then.
    """
    new, former = (folder.with_name(f"{folder.name}.{kind}") for kind in ("new", "former"))
    code = own_code(config).files()
    try:
        shutil.rmtree(new, ignore_errors=True)
        new.mkdir(parents=True)
        for path, data in code.items():
            (new / path).parent.mkdir(parents=True, exist_ok=True)
            (new / path).write_bytes(data)
        yield new
        if folder.exists():
            shutil.rmtree(former, ignore_errors=True)
            move(folder, former)
        move(new, folder)
        shutil.rmtree(former, ignore_errors=True)
    except OSError as error:
        raise HierflError(f"cannot write {folder}: {error.strerror}") from error
    finally:
        shutil.rmtree(new, ignore_errors=True)


def facts_in(folder: Path) -> Facts | None:
    """Return the facts about the data from which a model has learnt; None: there is none."""
    try:
        return _described(folder)[1]
    except ConfigError:
        return None


def read_model(folder: Path) -> tuple[Config, Facts]:
    """Return what a model needs of its run's configuration, and the facts about its data.

    Raises:
        ConfigError: if the folder has no model, or a later release has written it.
    """
    found = _described(folder)
    add_folder(folder.resolve())
    return found


def _described(folder: Path) -> tuple[Config, Facts]:
    file = folder / DESCRIPTION
    try:
        tree = json.loads(file.read_bytes())
        config = make_config(
            _ANY_TREE | {k: tree[k] for k in _SETTINGS | header().keys()}, str(file)
        )
        about = tree["learnt_from"] | {"input_kind": tree.get("input_kind")}
        for key in ("inputs", "targets"):
            if key in about:
                deviation = np.array(about[key]["deviation"], np.float64)
                about[key] = {
                    "count": 1, "mean": about[key]["mean"], "m2": np.square(deviation).tolist()
                }  # fmt: skip
        facts = Facts.from_bytes(json.dumps(about).encode())
    except OSError as error:
        raise ConfigError("MODEL", f"{file} cannot be read: {error.strerror}") from None
    except (ValueError, KeyError, TypeError, PayloadError) as error:
        raise ConfigError("MODEL", f"{file} is damaged: {error}") from None
    return config, facts
