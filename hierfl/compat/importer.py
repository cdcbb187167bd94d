"""The import hook that gives former modules, and former names in present modules.

Every process of hierfl imports this module. It imports little itself, and reads the table only when
a module or a name is missing.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader

from hierfl.compat.import_callbacks import AFTER_IMPORT

TYPE_CHECKING = False  # type checkers assume True; the import of typing would take time
if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import ModuleType

MODULES_WITH_MEMBER_ALIASES = (
    "hierfl.algorithms",
    "hierfl.api",
    "hierfl.codecs",
    "hierfl.learning.training.tasks",
    "hierfl.link.base_grid",
    "hierfl.numerics",
)
"""The packages and modules that users' classes build on, which always have their former members."""

ADAPTERS_BY_MODULE = {
    "hierfl.link.roster": "child_record",
    "hierfl.algorithms": "algorithms",
    "hierfl.learning.inference.base_predictor": "predictor",
}
"""The module of `adapters` that is imported after a present module, and extends it."""


def install_import_hook() -> None:
    """Let `FormerNameFinder` find the modules of hierfl in place of Python's own finder."""
    position = sys.meta_path.index(PathFinder) if PathFinder in sys.meta_path else 0
    sys.meta_path.insert(position, FormerNameFinder)


class FormerNameFinder:
    """Finds the present modules of hierfl, and its former ones."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a module of hierfl; None if no release had it."""
        if not name.startswith("hierfl.") or not _is_current_hierfl():
            return None
        spec = PathFinder.find_spec(name, path, target)
        # A folder without __init__.py, and so without an origin, is what a moved package leaves
        # behind in a clone: its __pycache__.
        if spec is None or spec.origin is None:
            from hierfl.compat.redirects import find_former_module

            return find_former_module(name)
        if type(spec.loader) is SourceFileLoader and not name.startswith("hierfl.compat"):
            spec.loader = PresentModuleLoader(name, spec.origin)
        return spec


def _is_current_hierfl() -> bool:
    """Return False if the process has replaced this hierfl by the one in a Flower app's bundle."""
    return getattr(sys.modules.get(__name__), "FormerNameFinder", None) is FormerNameFinder


class PresentModuleLoader(SourceFileLoader):
    """Loads a module as usual, and adds what programs and pickles of earlier releases need."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = lambda name: find_missing_attribute(module, name)
        super().exec_module(module)
        from hierfl.compat.pickles import add_pickle_upgrades

        add_pickle_upgrades(module)
        if self.name.startswith(MODULES_WITH_MEMBER_ALIASES):
            from hierfl.compat.members import add_member_aliases

            add_member_aliases(module)
        if adapter := ADAPTERS_BY_MODULE.get(self.name):
            import_module(f"hierfl.compat.adapters.{adapter}")
        for function in AFTER_IMPORT:
            function(module)


def find_missing_attribute(module: ModuleType, name: str) -> object:
    """Return what a present module had under a name in an earlier release.

    Raises:
        AttributeError: if the module never had the name.
    """
    # Ordinary imports ask for these two kinds, and shall not read the table.
    if name.startswith("__") or _is_submodule(module, name):
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
    from hierfl.compat.redirects import find_former_name

    return find_former_name(module.__name__, name)


def _is_submodule(package: ModuleType, name: str) -> bool:
    path = vars(package).get("__path__")
    spec = path and PathFinder.find_spec(f"{package.__name__}.{name}", path)
    return bool(spec and spec.origin)
