"""Finds the user's modules that a topology names, and hashes them for nodes to compare.

Modules are found by name and read as text. Nothing is imported, so this also works on edges without
PyTorch.
"""

from __future__ import annotations

import ast
import hashlib
import os
import sys
from collections.abc import Iterable, Iterator
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path

from hierfl.code_copy import is_user_file, read_user_file
from hierfl.config.digest import HASH_HEX_DIGITS
from hierfl.config.environment import EnvironmentFingerprint
from hierfl.config.nodes import STRATEGY_KEY
from hierfl.config.schema import Config
from hierfl.config.types import get_spec_name
from hierfl.errors import ConfigError
from hierfl.loader import find_module_paths, get_search_folders

_SITE_PACKAGE_FOLDERS = {"site-packages", "dist-packages"}

_UTF8_BOM = b"\xef\xbb\xbf"
"""The byte order mark, which some Windows editors write at the beginning of a file."""


def iter_module_references(config: Config) -> Iterator[tuple[str, str]]:
    """Yield (module name, configuration key) for each reference to a module outside hierfl."""
    places = {
        "task": config.task,
        "model": get_spec_name(config.model),
        "data.dataset": config.data.dataset.name,
        "data.dataset.format": config.data.dataset.format,
        "data.encoder": config.data.encoder,
        "data.partition.function": getattr(config.data.partition, "function", None),
        "algorithm.name": config.algorithm.name,
        "algorithm.schedule": config.algorithm.schedule,
        "algorithm.selection": config.algorithm.selection,
        "mobility": config.mobility if isinstance(config.mobility, str) else None,
        "channel.kind": config.channel.kind if config.channel else None,
        "faults.attack": config.faults.attack,
        STRATEGY_KEY: get_spec_name(config.cloud.strategy or ""),
        "downlink.codec": config.downlink.codec,
        "uplink.codec": config.uplink.codec,
        **{f"{key}.uplink.codec": node.uplink.codec for key, _, _, node in config.tree.inner},
    }
    for key, reference in places.items():
        module, colon, _ = (reference or "").partition(":")
        if colon and module.partition(".")[0] != "hierfl":
            yield module, key


def has_own_loader(config: Config, task: object = None) -> bool:
    """Return whether the user's code loads the data: a task's `load`, or a data function.

    Without `task`, as on a node without PyTorch, any task of the user's may have its own `load`.
    """
    if ":" in (config.data.dataset.name or ""):
        return True
    if task is None:
        return ":" in config.task
    return sum("load" in vars(base) for base in type(task).__mro__) > 1


def locate_user_modules(config: Config) -> tuple[Path, list[str]] | None:
    """Return the folder and the names of the user's own modules that a topology names, if any.

    Raises:
        ConfigError: if a module is missing, or the modules are in several folders.
    """
    modules_by_root: dict[Path, list[str]] = {}
    for module, key in iter_module_references(config):
        try:
            if (root := find_import_root(module)) is not None:
                modules_by_root.setdefault(root, []).append(module)
        except ModuleNotFoundError:
            folders = " or ".join(map(str, get_search_folders()))
            raise ConfigError(
                key,
                f"there is no module named {module!r} in {folders}",
                "Put it into the folder of the topology.",
            ) from None
    if len(modules_by_root) > 1:
        several = " and ".join(map(str, sorted(modules_by_root)))
        raise ConfigError("", f"the modules that it names are in several folders: {several}")
    return modules_by_root.popitem() if modules_by_root else None


def find_import_root(module: str) -> Path | None:
    """Return the folder from which a module is imported; None for an installed package.

    Raises:
        ModuleNotFoundError: if the module cannot be found.
    """
    for folder in get_search_folders():
        if find_module_source(folder, module):
            return folder
    try:
        spec = find_spec(module.partition(".")[0])
    except (ImportError, ValueError):
        spec = None
    if spec is None:
        raise ModuleNotFoundError(module)
    places = [*(spec.submodule_search_locations or ())] or [spec.origin or ""]
    place = Path(os.path.abspath(places[0]))  # notebooks add ".." to `sys.path`
    return None if _SITE_PACKAGE_FOLDERS & {*place.parts} else place.parent


def is_installed(name: str) -> bool:
    """Return whether Python takes a top-level module from an installed package."""
    return any(_SITE_PACKAGE_FOLDERS & {*place.parts} for place in find_module_paths(name))


def find_module_source(root: Path, module: str) -> Path | None:
    """Return a module's file or enclosing package, relative to `root`; None if it is not there.

    In a folder without __init__.py, a namespace package, this is the file of the module alone.
    """
    path = Path()
    for part in module.split("."):
        path /= part
        if is_user_file(root / path / "__init__.py"):
            return path
        if (file := path.with_name(f"{part}.py")) and is_user_file(root / file):
            return file
    return None


def iter_imported_modules(text: bytes, package: tuple[str, ...]) -> Iterator[str]:
    """Yield the names that source code imports anywhere; `from a import b` yields a and a.b.

    Standard modules are left out: the user's folder is last on `sys.path`, so it cannot replace
    them.

    Args:
        text: the module's source code.
        package: the parts of the module's package name, to resolve relative imports.

    Raises:
        SyntaxError: if the source cannot be parsed.
    """
    names = []
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            above = package[: len(package) - node.level + 1] if node.level else ()
            module = ".".join([*above, *([node.module] if node.module else [])])
            names += [module, *(f"{module}.{alias.name}" for alias in node.names)]
    yield from (n for n in names if n.partition(".")[0] not in {"", *sys.stdlib_module_names})


def fingerprint_user_code(
    config: Config, packages: Iterable[str] = (), key: str = ""
) -> EnvironmentFingerprint:
    """Return the hashes of the user's modules and the package versions, for nodes to compare.

    With `partition: own`, the module of `data.dataset` counts only if another key names it or its
    module imports it: each site has its own way to load its data. The same holds for
    `cloud.strategy`, which only the cloud runs.

    Args:
        config: the configuration.
        packages: the names of packages whose versions matter, beside those that the user's modules
            import.
        key: if not "", only the module that this configuration key names is included.
    """
    modules = []
    for module, module_key in iter_module_references(config):
        loads_own_data = module_key == "data.dataset" and config.data.is_own
        if key not in ("", module_key) or loads_own_data or module_key == STRATEGY_KEY:
            continue
        try:
            modules.append((find_import_root(module), module))
        except ModuleNotFoundError:  # edges do not need the user's modules
            continue
    return fingerprint_modules(modules, packages)


def fingerprint_modules(
    modules: Iterable[tuple[Path | None, str]], packages: Iterable[str] = ()
) -> EnvironmentFingerprint:
    """Return the hashes of modules and of what they import, and the versions of their packages.

    Args:
        modules: pairs of a folder, None for an installed package, and a module's name.
        packages: the names of further packages whose versions matter.
    """
    files: dict[str, str] = {}
    external_packages = {*packages}
    for root, module in modules:
        if root is None:
            external_packages.add(module.partition(".")[0])
        else:
            external_packages |= _add_file_hashes(root, module, files)
    versions = {
        name: found for name in sorted(external_packages) if (found := _get_package_version(name))
    }
    return EnvironmentFingerprint(code=dict(sorted(files.items())), packages=versions)


def _add_file_hashes(root: Path, module: str, files: dict[str, str]) -> set[str]:
    """Add to `files` the hashes of a module and of all that it imports from the same folder.

    Returns:
        The names of the packages that these modules import from elsewhere.
    """
    external_packages: set[str] = set()
    waiting = [module]
    while waiting:
        parts = waiting.pop().split(".")
        if parts[0] == "hierfl":  # may be in the user's folder, but nodes may run other releases
            continue
        packages = (root.joinpath(*parts[: n + 1], "__init__.py") for n in range(len(parts)))
        candidates = [*packages, root.joinpath(*parts[:-1], f"{parts[-1]}.py")]
        if find_module_source(root, ".".join(parts)) is None:
            external_packages.add(parts[0])
        for file in candidates:
            path = file.relative_to(root)
            if path.as_posix() in files or not is_user_file(file):
                continue
            try:
                text = read_user_file(file)
                files[path.as_posix()] = hash_source(text)
                waiting += iter_imported_modules(text, path.parent.parts)
            except (OSError, SyntaxError, ValueError):  # importing the module reports the details
                continue
    return external_packages


def hash_source(text: bytes) -> str:
    """Hash a file, without the differences that editors and Git introduce between platforms."""
    text = text.removeprefix(_UTF8_BOM).replace(b"\r\n", b"\n").rstrip()
    return hashlib.sha256(text).hexdigest()[:HASH_HEX_DIGITS]


def _get_package_version(name: str) -> str:
    """Return a package's version without a local suffix such as "+cpu"; "" if unknown."""
    found = getattr(sys.modules.get(name), "__version__", None)
    if not isinstance(found, str):
        try:
            found = version(name)
        except (PackageNotFoundError, ValueError):
            return ""
    return found.partition("+")[0]
