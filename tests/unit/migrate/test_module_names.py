"""Each name that stored pickles and stored code use can be imported, without an import hook."""

import pkgutil
from importlib import import_module
from pathlib import Path

import pytest

from hierfl.migrate import module_names
from hierfl.migrate.module_names import STORED_NAMES


@pytest.mark.parametrize("module", STORED_NAMES)
def test_a_stored_name_gives_todays_object(module):
    for name, place in STORED_NAMES[module].items():
        assert getattr(import_module(module), name) is pkgutil.resolve_name(place)
    with pytest.raises(AttributeError, match=f"'{module}' has no attribute 'Other'"):
        _ = import_module(module).Other


def test_each_file_of_a_module_has_names_and_is_hidden_by_no_present_module():
    folder = Path(module_names.__file__).with_name("modules")
    files = [file for file in folder.rglob("*.py") if file.stem != "__init__"]
    assert files
    for file in files:
        module = ".".join(["hierfl", *file.relative_to(folder).with_suffix("").parts])
        assert module in STORED_NAMES
        assert file.samefile(import_module(module).__file__)
