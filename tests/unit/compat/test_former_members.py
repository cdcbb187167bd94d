"""Methods and attributes can be read, set and overridden under their former names."""

import inspect
import subprocess
import sys
import warnings
from importlib import import_module

import numpy as np
import pytest

from hierfl.algorithms.ef_fedavg import EFFedAvg
from hierfl.algorithms.ef_lion import EFLion
from hierfl.codecs import Float32
from hierfl.compat.importer import MODULES_WITH_MEMBER_ALIASES
from hierfl.compat.members import read_members
from hierfl.deprecation import warn_of_former_name
from tests.released.names import attributes

EXTENSIBLE_MEMBERS = [
    (module, *member)
    for module, members in read_members().items()
    if module.startswith(MODULES_WITH_MEMBER_ALIASES)
    for member in members
]

PROGRAM = """
import torch
from hierfl.learning.data.samples import SampleSet
assert "batch" not in vars(SampleSet)
import importlib, inspect, sys
for module, class_name, former, _ in eval(sys.argv[1]):
    inspect.getattr_static(getattr(importlib.import_module(module), class_name), former)
assert "hierfl.compat.former_names" not in sys.modules
from hierfl.learning.samples import as_samples
inputs, _ = as_samples((torch.arange(6.0).reshape(3, 2), torch.arange(3))).batch(slice(2, 3))
assert inputs.tolist() == [[4.0, 5.0]]
"""


@pytest.mark.medium
def test_each_member_exists_under_its_present_name():
    missing = [
        (module, class_name, present)
        for module, members in read_members().items()
        for class_name, _, present in members
        for owner in [getattr(import_module(module), class_name)]
        if present not in {*attributes(owner), *dir(owner)}
    ]
    assert not missing


@pytest.mark.medium
def test_a_program_with_former_imports_calls_former_methods():
    """The classes that users extend have their former members before any former import."""
    command = [sys.executable, "-c", PROGRAM, repr(EXTENSIBLE_MEMBERS)]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert ".batch is now get_batch" in done.stderr


def derive(*bases, **members):
    kind = type("Mine", bases, {"__module__": __name__, **members})
    kind.__abstractmethods__ = frozenset()
    return kind


def list_built_in_classes(kind):
    ours = [
        subclass for subclass in kind.__subclasses__() if subclass.__module__.startswith("hierfl.")
    ]
    return [kind, *(below for subclass in ours for below in list_built_in_classes(subclass))]


def check_method(owner, former, present):
    """Overrides under either name, also in a mixin, are each called once through both names."""

    def extend(base, name, is_mixin=False):
        def method(self, *arguments):
            return [name, *getattr(super(kind, self), name)(*arguments)]

        kind = derive(object if is_mixin else base, **{name: method})
        return derive(kind, base) if is_mixin else kind

    plain = object.__new__(derive(owner))
    assert getattr(plain, former) == getattr(plain, present)
    overriding = derive(owner, **{former: lambda *arguments: []})
    instance = object.__new__(overriding)
    assert getattr(super(overriding, instance), former).__func__ is getattr(owner, present)
    instance = object.__new__(extend(extend(extend(overriding, former), present), former, True))
    assert getattr(instance, present)() == getattr(instance, former)() == [former, present, former]


def check_attribute(owner, former, present):
    first = object()
    second = object()
    instance = object.__new__(derive(owner, **{former: first}))
    assert getattr(instance, present) is getattr(type(instance), present) is first
    instance = object.__new__(derive(owner, **{present: first}))
    assert getattr(instance, former) is getattr(type(instance), former) is first
    object.__setattr__(instance, former, second)
    assert getattr(instance, present) is getattr(instance, former) is second


@pytest.mark.some(16)
@pytest.mark.parametrize(("module", "class_name", "former", "present"), EXTENSIBLE_MEMBERS)
def test_a_former_member_is_read_and_overridden_with_one_warning(
    module, class_name, former, present
):
    for owner in list_built_in_classes(getattr(import_module(module), class_name)):
        warn_of_former_name.cache_clear()
        is_method = inspect.isfunction(inspect.getattr_static(owner, present, None))
        with warnings.catch_warnings(record=True, action="always") as caught:
            (check_method if is_method else check_attribute)(owner, former, present)
        (warning,) = caught
        assert str(warning.message).endswith(f".{former} is now {present}")
        assert warning.filename == __file__


@pytest.mark.medium
def test_no_built_in_class_uses_a_former_name_for_something_else():
    for module, class_name, former, _ in EXTENSIBLE_MEMBERS:
        for owner in list_built_in_classes(getattr(import_module(module), class_name)):
            assert f"self.{former} = " not in inspect.getsource(owner)


@pytest.mark.parametrize(
    "members",
    [
        {"move": lambda self, distance: distance},
        {"move": lambda self, state, gradient, at: self.accumulate_local_step(state, gradient, at)},
        {"move": 0.5},
        {"defaults": (1, 2)},
    ],
)
def test_a_later_subclass_keeps_its_own_member_of_a_former_name(members):
    with pytest.warns(FutureWarning, match="does not replace"):
        mine = derive(EFFedAvg, **members)
    assert mine.accumulate_local_step is EFFedAvg.accumulate_local_step
    assert mine.option_defaults is EFFedAvg.option_defaults


def test_a_later_subclass_keeps_its_own_attribute_of_a_former_name():
    mine = object.__new__(derive(EFLion))
    mine.scales_codec = codec = object.__new__(Float32)
    with pytest.warns(FutureWarning, match="Mine.scales does not replace"):
        mine.scales = np.ones(2)
    assert mine.scales.tolist() == [1, 1]
    assert mine.scales_codec is codec


def test_a_private_helper_of_a_later_subclass_overrides_nothing():
    mine = derive(EFFedAvg, _edge_state=lambda self: 1, size=lambda self: self._edge_state())
    assert mine._make_edge_state is EFFedAvg._make_edge_state
