"""Migrates the attributes of objects that users have pickled, as with `torch.save`.

A pickle holds the attributes that the constructor of its time has set, and no format number. So
each function here leaves an object of this release unchanged. A class calls its function at the end
of `__setstate__`. If a class whose objects users get gains or renames an attribute, add that here.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

from hierfl.migrate.key_names import rename_former_keys

_KEY_BY_SECTION = {
    "Algorithm": "algorithm",
    "Config": "",
    "Csv": "data.dataset.csv",
    "Data": "data",
    "Faults": "faults",
    "Loss": "loss",
    "Privacy": "privacy",
    "Sound": "data.dataset.sound",
}
"""The dotted key of each class of sections in which keys were renamed or removed."""

_READER_DEFAULTS: Mapping[str, Mapping[str, str]] = {
    "Csv": {"rules": "basic", "filling": "two-sided", "screening": "none"},
    "Sound": {"padding": "zeros"},
}
"""How a model reads its inputs if its reader's section was pickled before these keys existed."""

_ENCODER_ATTRIBUTES = {
    "_keys": "_input_keys",
    "_order": "_column_order",
    "described": "input_description",
    "example": "example_inputs",
    "free": "dynamic_axes",
    "others": "other_columns",
}
"""Today's attributes of a `ModelWithEncoder`, by those of 0.2.0."""


def migrate_config_section(section: Any) -> None:
    """Give a section of a configuration today's keys and values."""
    class_name = type(section).__name__
    values = vars(section)
    if class_name in _KEY_BY_SECTION:
        key = _KEY_BY_SECTION[class_name]
        given = dict.fromkeys(section.model_fields_set)
        _rename_section_keys(key, values)
        _rename_section_keys(key, given)
        section.model_fields_set.clear()
        section.model_fields_set.update(given)
    _add_attributes(section, **_READER_DEFAULTS.get(class_name, {}))
    for name, field in type(section).model_fields.items():
        if name not in values:
            values[name] = field.get_default(call_default_factory=True)


def migrate_topology(topology: Any) -> None:
    """Give today's names to the keys from which a `Topology` derives other topologies."""
    rename_former_keys(topology._tree)
    _add_attributes(topology, given_strategy=None)


def add_dataclass_fields(instance: Any) -> None:
    """Give the defaults of its missing fields to an object of a dataclass, such as `Facts`."""
    for field in dataclasses.fields(instance):
        if field.default_factory is not dataclasses.MISSING:
            vars(instance).setdefault(field.name, field.default_factory())
        elif field.default is not dataclasses.MISSING:
            vars(instance).setdefault(field.name, field.default)


def migrate_standardizing_model(model: Any) -> None:
    """Let a `StandardizingModel` without these options compute as it did."""
    _add_attributes(model, _is_table=False, _allows_nan=False)


def migrate_forecaster(model: Any) -> None:
    """Let a `Forecaster` of 0.4.0, which had neither option, compute as it did."""
    _add_attributes(model, _min_step=0.0, _is_nonnegative=False)


def migrate_model_with_encoder(model: Any) -> None:
    """Give a `ModelWithEncoder` of 0.2.0 today's names of its attributes."""
    attributes = vars(model)
    for name in _ENCODER_ATTRIBUTES.keys() & attributes.keys():
        attributes[_ENCODER_ATTRIBUTES[name]] = attributes.pop(name)


def migrate_waveform_model(model: Any, sound_section: Callable[..., Any]) -> None:
    """Let a `WaveformModel` of 0.3.0 keep the zeros at the end of a short clip.

    Args:
        model: the model.
        sound_section: the class `Sound`, which lies in a layer above this module.
    """
    if hasattr(model, "prepare"):
        return
    # With this padding, the attributes that are missing depend on the sample rate alone.
    settings = sound_section(max_frequency=model.rate // 2, padding="zeros")
    present = type(model)(model.module, settings)
    model.prepare = present.prepare
    _add_attributes(model, **vars(present))


def migrate_predictor(predictor: Any) -> None:
    """Build a `TorchPredictor` of 0.2.0 again from its parts, and complete a later one."""
    stored = dict(vars(predictor))
    if "checker" not in stored:
        vars(predictor).clear()
        predictor.__init__(stored["_module"], stored["_task"], stored["_config"], stored["facts"])
        predictor.threshold = stored.get("threshold")
    _add_attributes(predictor, recent_past=None)


def _rename_section_keys(key: str, values: dict[str, Any]) -> None:
    """Apply `rename_former_keys` to the values of the one section that has a dotted key."""
    tree = values
    for name in reversed(key.split(".")):
        if name:
            tree = {name: tree}
    rename_former_keys(tree)


def _add_attributes(instance: object, **defaults: object) -> None:
    for name, value in defaults.items():
        vars(instance).setdefault(name, value)
