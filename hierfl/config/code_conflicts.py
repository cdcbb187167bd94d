"""Refuses a model whose own code is hidden by other code of the same name in this process.

Python imports a name once for each process, so a second folder's modules would never be read.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from pathlib import Path

from hierfl.config.schema import Config
from hierfl.config.user_modules import fingerprint_modules, hash_source, iter_module_references
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.loader import (
    extend_import_path,
    find_module_paths,
    remove_search_folder,
)

_loaded_hashes: dict[Path, str] = {}
"""The modules of the model folders that were loaded, as they were: a node replaces its folder."""


def reserve_module_names(config: Config, folder: Path | None = None) -> None:
    """Make the modules that a configuration names the ones that Python will import.

    Args:
        config: the configuration.
        folder: the model folder that has these modules; None: they are in the project's folder.

    Raises:
        ConfigError: if other code has one of their names already. An identical copy is accepted.
    """
    root = (folder or config.folder or Path.cwd()).resolve()
    references = [(root, module) for module, _ in iter_module_references(config)]
    imported = fingerprint_modules(references).code
    for path, digest in imported.items():
        file = root / path
        name = _get_top_name(path)
        is_imported = name in sys.modules and root in _find_import_roots(name)
        if is_imported and _loaded_hashes.get(file, digest) != digest:
            raise ConfigError(
                "model", f"{file} has changed since it was imported", "Start the program again."
            )
        if _is_model_folder(root):
            _loaded_hashes[file] = digest
    for name in sorted({*map(_get_top_name, imported)}):
        if conflict := next(_iter_conflicts(root, name, imported), None):
            remove_search_folder(root)  # the code that came first must go on working
            raise ConfigError(
                "model",
                f"{conflict[0]} is hidden by another module {name}, whose {conflict[1]} differs",
                "Python imports a name once. Use this model in a process of its own, which starts "
                "in another folder, or rename one of the two modules.",
            )
    if imported:  # a model is built later, and the next one that is loaded must not come first
        extend_import_path()


def _iter_conflicts(
    root: Path, name: str, imported: Collection[str]
) -> Iterator[tuple[Path, Path]]:
    """Yield each file of a top-level module or package for which Python takes a different one."""
    others = _find_import_roots(name)
    if not others or others[0] == root:
        return
    files = [root / path for path in imported if _get_top_name(path) == name]
    # Code reads the files beside it, and can import by a name that it computes. But a project also
    # has scripts, whose edits do not concern its model.
    further = [*(root / name).rglob("*")]
    if _is_model_folder(root):
        own = (RunFiles.DESCRIPTION, RunFiles.WEIGHTS)
        further += [
            file
            for file in root.iterdir()
            if file.name not in own and file.suffix not in (".py", ".onnx")
        ]
    skipped = [".pyc", ".md"]
    if not (_is_model_folder(root) and _is_model_folder(others[0])):
        skipped.append(".py")
    files += [file for file in sorted(further) if file.is_file() and file.suffix not in skipped]
    for file in files:
        copies = (other / file.relative_to(root) for other in others)
        used = next(filter(Path.is_file, copies), None)
        if used and hash_source(used.read_bytes()) != hash_source(file.read_bytes()):
            yield file, used


def _find_import_roots(name: str) -> list[Path]:
    """Return the folders from which Python takes a top-level module; several for a namespace."""
    return [place.parent.resolve() for place in find_module_paths(name)]


def _get_top_name(path: str) -> str:
    """Return the top-level module or package of a relative path such as `study/net.py`."""
    return path.partition("/")[0].removesuffix(".py")


def _is_model_folder(folder: Path) -> bool:
    return (folder / RunFiles.DESCRIPTION).is_file() and (folder / RunFiles.WEIGHTS).is_file()
