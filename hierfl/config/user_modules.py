"""Finds the user's modules that a topology names, hashes them and collects them for copying.

Modules are found by name and read as text. Nothing is imported, so this also works on edges without
PyTorch.

When a module is copied to a machine or into a model folder, the modules that it imports from the
same folder are copied too, and packages are copied whole. Installed packages are not copied: they
must be installed at the destination.
"""

from __future__ import annotations

import ast
import hashlib
import re
import sys
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement

from hierfl.code_copy import read_user_file
from hierfl.config.app_files import list_app_sources
from hierfl.config.digest import HASH_HEX_DIGITS
from hierfl.config.environment import EnvironmentFingerprint
from hierfl.config.schema import Config
from hierfl.config.types import get_spec_name
from hierfl.errors import ConfigError
from hierfl.loader import get_search_folders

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
        "downlink.codec": config.downlink.codec,
        "uplink.codec": config.uplink.codec,
        **{f"{key}.uplink.codec": node.uplink.codec for key, _, _, node in config.tree.inner},
    }
    for key, reference in places.items():
        module, colon, _ = (reference or "").partition(":")
        if colon and module.partition(".")[0] != "hierfl":
            yield module, key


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
    place = Path(places[0])
    return None if _SITE_PACKAGE_FOLDERS & {*place.parts} else place.parent


def find_module_source(root: Path, module: str) -> Path | None:
    """Return a module's file or enclosing package, relative to `root`; None if it is not there.

    In a folder without __init__.py, a namespace package, this is the file of the module alone.
    """
    path = Path()
    for part in module.split("."):
        path /= part
        if (root / path / "__init__.py").is_file():
            return path
        if (file := path.with_name(f"{part}.py")) and (root / file).is_file():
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
    module imports it: each site has its own way to load its data.

    Args:
        config: the configuration.
        packages: the names of packages whose versions matter, beside those that the user's modules
            import.
        key: if not "", only the module that this configuration key names is included.
    """
    modules = []
    for module, module_key in iter_module_references(config):
        loads_own_data = module_key == "data.dataset" and config.data.is_own
        if key not in ("", module_key) or loads_own_data:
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
        The names of the packages that they import from elsewhere.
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
            if path.as_posix() in files or not file.is_file():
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


MAX_CODE_BYTES = 32 << 20
"""The maximum total size in bytes of the user's copied code; data belong in `data.root`."""

SAFE_PATH_PATTERN = re.compile(r"[A-Za-z0-9._+/-]+")
"""Matches the relative paths of files that may be copied to other machines."""

_HIERFL_REQUIREMENT_PATTERN = re.compile(
    r"\s*hierfl(?![\w.-])\s*(\[(?P<extras>[^]]*)\])?", re.IGNORECASE
)


@dataclass(frozen=True)
class UserCodeBundle:
    """Modules and packages of the user, with their dependencies.

    Attributes:
        root: the folder from which they are imported.
        sources: files of modules and folders of packages, relative to the root, sorted.
        requirements: the dependencies in the project's pyproject.toml, without hierfl.
        extras: the extras of hierfl that these dependencies name.
    """

    root: Path
    sources: tuple[Path, ...] = ()
    requirements: tuple[str, ...] = ()
    extras: tuple[str, ...] = ()

    def read_files(self) -> Mapping[str, bytes]:
        """Return the contents of all files, by their paths relative to the root.

        Raises:
            ConfigError: if they are too large, a file cannot be read, or its name has characters
                other than those of `SAFE_PATH_PATTERN`.
        """
        contents: dict[str, bytes] = {}
        for source in self.sources:
            for file in _list_source_files(self.root / source):
                path = file.relative_to(self.root).as_posix()
                if SAFE_PATH_PATTERN.fullmatch(path) is None:
                    raise ConfigError(str(file), "its name may only have letters, digits and ._+-")
                contents[path] = _read_file(file)
        if sum(map(len, contents.values())) > MAX_CODE_BYTES:
            largest = max(contents, key=lambda path: len(contents[path]))
            raise ConfigError(
                str(self.root / largest),
                f"the project's code has more than {MAX_CODE_BYTES >> 20} MB, too much to copy it",
                "Keep data outside of the package: data.root is the folder of each node's data.",
            )
        return contents


def _imports_ray(file: Path) -> bool:
    """Return whether a file is a module that imports Ray."""
    try:
        names = iter_imported_modules(file.read_bytes(), ()) if file.suffix == ".py" else ()
        return any(name.partition(".")[0] == "ray" for name in names)
    except (OSError, SyntaxError, ValueError):  # such a file cannot be imported
        return False


def _drop_simulation_extra(text: str) -> str:
    """Return a requirement without Flower's extra for simulations, which only installs Ray.

    >>> _drop_simulation_extra("flwr[simulation]>=1.20"), _drop_simulation_extra("a[simulation]")
    ('flwr>=1.20', 'a[simulation]')
    """
    with suppress(InvalidRequirement):  # `parse_requirements` reports it
        requirement = Requirement(text)
        if requirement.name.lower() == "flwr" and "simulation" in requirement.extras:
            requirement.extras.remove("simulation")
            return str(requirement)
    return text


def collect_user_code(config: Config) -> UserCodeBundle:
    """Return the user's own modules that a configuration names, with the modules they import.

    For a Flower app this is the app's folder; see `list_app_sources`.

    Raises:
        ConfigError: if a module is missing, or has a syntax error.
    """
    if config.app is not None:
        app = config.app.path.expanduser().resolve()
        sources = [*list_app_sources(config, app)]
        requirements = _read_requirements(app)
        if not any(_imports_ray(file) for one in sources for file in _list_source_files(one)):
            requirements = tuple(map(_drop_simulation_extra, requirements))
        parts = (path.relative_to(app.parent) for path in sources)
        return _make_bundle(app.parent, parts, requirements)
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
    if not modules_by_root:
        return UserCodeBundle(Path.cwd())
    root, modules = modules_by_root.popitem()
    return _make_bundle(root, _collect_imported_sources(root, modules), _read_requirements(root))


def _make_bundle(root: Path, sources: Iterable[Path], needed: Iterable[str]) -> UserCodeBundle:
    """Return a bundle in which only the extras remain of the requirements of hierfl itself."""
    requirements = []
    extras: set[str] = set()
    for text in needed:
        if match := _HIERFL_REQUIREMENT_PATTERN.match(text):
            extras.update(re.findall(r"[\w.-]+", match["extras"] or ""))
        else:
            requirements.append(text)
    return UserCodeBundle(root, tuple(sorted(sources)), tuple(requirements), tuple(sorted(extras)))


def list_user_source_files(config: Config) -> set[Path]:
    """Return the Python files of the user's own modules that a configuration names.

    For a Flower app these are all of its folder. Modules that are missing are skipped.
    """
    if config.app is not None:
        sources = [config.app.path]
    else:
        named = [
            (root, module)
            for module, _ in iter_module_references(config)
            for root in get_search_folders()
        ]
        sources = [
            root / source for root, module in named if (source := find_module_source(root, module))
        ]
    return {
        file for source in sources for file in _list_source_files(source) if file.suffix == ".py"
    }


def _collect_imported_sources(root: Path, waiting: list[str]) -> set[Path]:
    """Return the sources of modules, and of all modules that they import from the same folder."""
    sources: set[Path] = set()
    while waiting:
        source = find_module_source(root, waiting.pop())
        if source is None or source in sources:
            continue
        sources.add(source)
        for file in _list_source_files(root / source):
            try:
                if file.suffix == ".py":
                    waiting += iter_imported_modules(
                        _read_file(file), file.relative_to(root).parts[:-1]
                    )
            except SyntaxError as error:
                where = f"{file}:{error.lineno}"
                raise ConfigError(where, f"has a syntax error: {error.msg}") from None
    return sources


def _list_source_files(source: Path) -> list[Path]:
    """Return a module's file, or all files of a package."""
    if source.is_file():
        return [source]
    return sorted(
        file
        for file in source.rglob("*")
        if file.is_file()
        and file.suffix != ".pyc"
        and not any(part.startswith(".") for part in file.relative_to(source).parts)
    )


def _read_requirements(root: Path) -> tuple[str, ...]:
    """Return the dependencies in pyproject.toml, which is beside the code or above `src`."""
    for folder in (root, root.parent) if root.name == "src" else (root,):
        file = folder / "pyproject.toml"
        if not file.is_file():
            continue
        try:
            project = tomllib.loads(_read_file(file).decode()).get("project", {})
        except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
            raise ConfigError(str(file), f"is not valid TOML: {error}") from None
        if project.get("name") == "hierfl":
            return ()
        return tuple(map(str, project.get("dependencies", ())))
    return ()


def _read_file(file: Path) -> bytes:
    try:
        return read_user_file(file)
    except OSError as error:
        raise ConfigError(str(file), f"cannot be read: {error.strerror}") from None
