"""What a node with a model has in common with the others; see `hierfl.config.common`."""

from __future__ import annotations

from dataclasses import replace

from hierfl.config import Config
from hierfl.config.common import Common, Half
from hierfl.config.own_code import code_of
from hierfl.learning.copies import half_of
from hierfl.learning.loaded import Loaded, known
from hierfl.learning.prepare import Prepared
from hierfl.learning.survey import number_by

PACKAGES = ("numpy", "torch")
"""Packages whose versions can change each result."""

OF_ENCODERS = ("sentence-transformers", "timm", "transformers")
"""Those that can change the vectors of `data.encoder`."""


def common_of(config: Config, data: Loaded | None = None) -> Common:
    """Return what a device or the cloud has in common with the others, except for the model.

    Args:
        config: the configuration.
        data: the data that it has loaded; None if each device has its own.
    """
    packages = PACKAGES if config.data.encoder is None else (*PACKAGES, *OF_ENCODERS)
    found = replace(code_of(config, packages), tolerant=config.allow_differences)
    if data is None or config.data.is_own:  # then the facts have the encoder, and are compared
        return found
    encoding = known(data).encoding
    options = {} if encoding is None else {"data.encoder": encoding.weights}
    return replace(found, options=options, data=_halves(data))


def _halves(data: Loaded) -> dict[str, Half]:
    names = data.data.labels
    number = number_by(names, known(data).labels) if names else None
    halves = {"training": data.train, "evaluation": data.test}
    return {name: half_of(Prepared(half, None, number)) for name, half in halves.items() if half}
