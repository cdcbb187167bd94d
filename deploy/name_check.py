"""Refuses a mistyped model, task or data set before a topology is sent to other machines.

The data are on those machines, and the packages that the user's code imports may be only there too.
So no data are loaded and no model is built here, and code that cannot be imported is no error.
"""

from __future__ import annotations

import symtable
from contextlib import suppress
from importlib.util import find_spec

from hierfl.config import Config
from hierfl.config.types import get_spec_name, get_spec_options
from hierfl.config.user_modules import find_import_root
from hierfl.errors import ConfigError, HierflError
from hierfl.learning.runtime.user_code import import_user_object, is_user_reference


def check_learning_names(config: Config) -> None:
    """Raise ConfigError if the task, model or data set of a topology does not exist.

    The names are looked up as the nodes do, which needs PyTorch; without it, nothing is checked.
    """
    if config.app is not None or find_spec("torch") is None:
        return
    from hierfl.learning.training.tasks import load_task

    if is_user_reference(config.task):
        _check_reference(config.task, "task")
    else:
        load_task(config.task)
    for method, check in (("build", _check_model), ("load", _check_dataset)):
        try:
            check(config)
        except ConfigError:
            if not _may_task_replace(config, method):
                raise


def _check_model(config: Config) -> None:
    from hierfl.learning.models.builder import MODEL_KEY, find_builtin_model

    name = get_spec_name(config.model)
    if is_user_reference(name):
        _check_reference(name, MODEL_KEY)
    else:
        find_builtin_model(name, get_spec_options(config.model))


def _check_dataset(config: Config) -> None:
    from hierfl.learning.data.datasets import get_dataset_source
    from hierfl.learning.data.readers.registry import make_reader

    dataset = config.data.dataset
    if is_user_reference(str(dataset)):
        _check_reference(str(dataset), "data.dataset")
    elif dataset.name is None:
        make_reader(dataset)
    elif dataset.name != "digits":
        get_dataset_source(dataset.name)


def _may_task_replace(config: Config, method: str) -> bool:
    """Return whether the task may have its own `build` or `load`, which can ignore the key."""
    from hierfl.learning.training.tasks import has_own_method, load_task

    try:
        return has_own_method(load_task(config.task), method)
    except HierflError:
        return True


def _check_reference(reference: str, key: str) -> None:
    """Raise ConfigError if the module of `module:attribute` lacks that attribute."""
    module, _, attribute = reference.partition(":")
    if _is_defined_in_source(module, attribute):
        return  # an import could open a camera or a file that only the nodes have
    try:
        import_user_object(reference, key)
    except ConfigError as error:
        if error.__cause__ is None:  # otherwise the module's own code has failed
            raise


def _is_defined_in_source(module: str, attribute: str) -> bool:
    """Return whether the text of a user's module has the attribute's name at its top level."""
    with suppress(ModuleNotFoundError, OSError, SyntaxError, ValueError):
        if root := find_import_root(module):
            path = root.joinpath(*module.split("."))
            file = path / "__init__.py"
            if not file.is_file():
                file = path.with_suffix(".py")
            table = symtable.symtable(file.read_text("utf-8-sig"), str(file), "exec")
            return attribute.partition(".")[0] in table.get_identifiers()
    return False
