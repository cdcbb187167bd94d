"""The keys that only preserve the behaviour of an earlier release.

`hierfl.config.formats` sets these keys when it reads a stored run. Each section inherits its keys
from a class here. upgrading.md lists them; the reference, editors and error messages offer
none.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Field

from hierfl.config.types import ConfigSection

_HIDDEN = Field(
    description="Keeps the behaviour of an earlier release; see `hierfl docs upgrading`.",
    json_schema_extra={"doNotSuggest": True},
)

FormerSplit = Literal["stable", "shuffled"]
"""The values of `data.split` in runs of 0.3.0, and in those up to 0.2.0."""


class FormerConfigKeys(ConfigSection):
    """Up to 0.2.0, the buffers of personal layers were averaged."""

    personal_buffers: Annotated[Literal["shared"] | None, _HIDDEN] = None


class FormerAlgorithmKeys(ConfigSection):
    """In 0.1.0, a gradient of 0 voted +. Up to 0.2.0, weight decay ignored local steps.

    Up to 0.3.0, each region had its own drift correction, and its own copy of the global model.
    """

    zeros: Annotated[Literal["cancel", "plus"], _HIDDEN] = "cancel"
    decay_rule: Annotated[Literal["summed"] | None, _HIDDEN] = None
    region_rule: Annotated[Literal["separate"] | None, _HIDDEN] = None


class FormerLossKeys(ConfigSection):
    """Up to 0.2.0, a batch's weighted losses were divided by the sum of their weights."""

    normalize: Annotated[Literal["batch"] | None, _HIDDEN] = None


class FormerDataKeys(ConfigSection):
    """Up to 0.2.0, features that vary only by rounding errors were scaled.

    Up to 0.7.0, a loader's `labels` were sorted, and its data sets' `classes` were ignored. So were
    its targets and masks for `next-token`, which can have further tokens.

    Up to 0.9.0, the short last batch of a test loader was evaluated in spite of `drop_last`.
    """

    constant: Annotated[Literal["exact"] | None, _HIDDEN] = None
    class_order: Annotated[Literal["sorted", "loader"] | None, _HIDDEN] = None
    token_targets: Annotated[Literal["ignored", "used"] | None, _HIDDEN] = None
    short_test_batch: Annotated[Literal["evaluated", "dropped"] | None, _HIDDEN] = None


class FormerReaderKeys(ConfigSection):
    """One key for all that a reader did otherwise up to 0.3.0."""

    rules: Annotated[Literal["0.3.0", "current"] | None, _HIDDEN] = None

    @property
    def has_former_rules(self) -> bool:
        """Whether files are read as by hierfl 0.3.0."""
        return self.rules == "0.3.0"


class FormerCsvKeys(FormerReaderKeys):
    """Up to 0.2.0, missing values were filled in from later rows, too, and not by `predict`."""

    filling: Annotated[Literal["causal", "two-sided"] | None, _HIDDEN] = None


_CLASS_BY_PREFIX: dict[str, type[ConfigSection]] = {
    "": FormerConfigKeys,
    "algorithm.": FormerAlgorithmKeys,
    "loss.": FormerLossKeys,
    "data.": FormerDataKeys,
    "data.dataset.csv.": FormerCsvKeys,
    "data.dataset.sound.": FormerReaderKeys,
}

FORMER_KEYS = tuple(
    prefix + name for prefix, kind in _CLASS_BY_PREFIX.items() for name in kind.model_fields
)
"""All keys that preserve an earlier release's behaviour, as dotted keys."""


def is_former_key(section: type, name: str) -> bool:
    """Return whether a key of a section's class only preserves an earlier release's behaviour."""
    return any(
        issubclass(section, kind) and name in kind.model_fields
        for kind in _CLASS_BY_PREFIX.values()
    )


def move_former_keys_last(tree: dict[str, Any]) -> None:
    """Move `FORMER_KEYS` to the ends of a raw configuration's sections.

    pydantic puts these keys first, since each section inherits them.
    """
    for key in FORMER_KEYS:
        *path, name = key.split(".")
        section: Any = tree
        for step in path:
            section = section.get(step) if isinstance(section, dict) else None
        if isinstance(section, dict) and name in section:
            section[name] = section.pop(name)
