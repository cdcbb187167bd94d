"""Upgrades the attributes of objects that an earlier release has pickled, as by `torch.save`.

A pickle holds the name of a class, which `former_names` resolves, and the attributes that its
constructor set at that time. When a class that users get gains or renames an attribute, add that to
`UPGRADES`. Each upgrade leaves an object of this release unchanged.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from functools import partial
from types import ModuleType
from typing import Any

Upgrade = Callable[[Any], None]
"""Changes an object that has just been unpickled."""


def _add_attributes(instance: object, **defaults: object) -> None:
    for name, value in defaults.items():
        vars(instance).setdefault(name, value)


def _rename_attributes(instance: object, **present_names: str) -> None:
    attributes = vars(instance)
    for former in present_names.keys() & attributes.keys():
        attributes[present_names[former]] = attributes.pop(former)


def _add_dataclass_fields(instance: Any) -> None:
    for field in dataclasses.fields(instance):
        if field.default_factory is not dataclasses.MISSING:
            vars(instance).setdefault(field.name, field.default_factory())
        elif field.default is not dataclasses.MISSING:
            vars(instance).setdefault(field.name, field.default)


_FORMER_READER_VALUES = {"rules": "0.3.0", "filling": "two-sided"}
"""How a model predicts whose reader does not have these keys yet."""


def _upgrade_config_section(section: Any) -> None:
    from hierfl.migrate.key_names import RENAMED_KEYS

    former_names = {
        key.rpartition(".")[2]: former.rpartition(".")[2] for former, key in RENAMED_KEYS.items()
    }
    values = vars(section)
    for name, field in type(section).model_fields.items():
        if name not in values:
            former = former_names.get(name, name)
            default = _FORMER_READER_VALUES.get(name, field.get_default(call_default_factory=True))
            values[name] = values.pop(former, default)
            if former in section.model_fields_set:
                section.model_fields_set.symmetric_difference_update({former, name})


def _rebuild_predictor(predictor: Any) -> None:
    former = dict(vars(predictor))
    if "checker" not in former:
        vars(predictor).clear()
        predictor.__init__(former["_module"], former["_task"], former["_config"], former["facts"])
        predictor.threshold = former.get("threshold")
    _add_attributes(predictor, recent_past=None)


def _upgrade_waveform_model(model: Any) -> None:
    if not hasattr(model, "prepare"):
        from hierfl.config.data_section import Sound

        # With these rules, the attributes that are missing depend on the sample rate alone.
        present = type(model)(model.module, Sound(max_frequency=model.rate // 2, rules="0.3.0"))
        model.prepare = present.prepare
        _add_attributes(model, **vars(present))


UPGRADES: Mapping[str, Mapping[str, Upgrade]] = {
    "hierfl.config.types": {"ConfigSection": _upgrade_config_section},
    "hierfl.datastats.facts": dict.fromkeys(("Facts", "FeatureMoments"), _add_dataclass_fields),
    "hierfl.learning.data.preprocessing": {
        "StandardizingModel": partial(_add_attributes, _is_table=False, _allows_nan=False)
    },
    "hierfl.learning.inference.predictor": {"TorchPredictor": _rebuild_predictor},
    "hierfl.learning.models.encoder": {
        "ModelWithEncoder": partial(
            _rename_attributes,
            _keys="_input_keys",
            _order="_column_order",
            described="input_description",
            example="example_inputs",
            free="dynamic_axes",
            others="other_columns",
        )
    },
    "hierfl.learning.models.waveform_model": {"WaveformModel": _upgrade_waveform_model},
}
"""The upgrade of each class and its subclasses, by module and name."""


def add_pickle_upgrades(module: ModuleType) -> None:
    """Let the classes of a module upgrade their objects when these are unpickled."""
    for name, upgrade in UPGRADES.get(module.__name__, {}).items():
        _extend_setstate(getattr(module, name), upgrade)


def _extend_setstate(kind: Any, upgrade: Upgrade) -> None:
    restore = getattr(kind, "__setstate__", None)

    def set_state(instance: object, state: Any) -> None:
        if restore is None:
            vars(instance).update(state)
        else:
            restore(instance, state)
        upgrade(instance)

    kind.__setstate__ = set_state
