"""Compares the code that this process has imported or defined with the code that a model needs.

Python imports a name once for each process, so it reads neither a second folder's modules nor a
later edit. And what a script or a notebook defines has no file that a run could copy.
"""

from __future__ import annotations

import ast
import dis
import hashlib
import inspect
import sys
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

import psutil

from hierfl.code_copy import CopiedSourceLoader, read_user_file
from hierfl.config.digest import HASH_HEX_DIGITS
from hierfl.config.schema import Config
from hierfl.config.user_modules import (
    find_import_root,
    fingerprint_modules,
    hash_source,
    iter_module_references,
)
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.loader import (
    extend_import_path,
    find_module_paths,
    remove_search_folder,
)
from hierfl.process.code_pickling import iter_nested_code

_CONSTANT_TYPES = (bool, int, float, str)

_loaded_hashes: dict[Path, str] = {}
"""The modules of the model folders that were loaded, as they were: a node replaces its folder."""


def reserve_module_names(config: Config, folder: Path | None = None) -> None:
    """Make the modules that a configuration names the ones that Python will import.

    Args:
        config: the configuration.
        folder: the model folder that has these modules; None: they are in the project's folder.

    Raises:
        ConfigError: if other code has one of their names already, such as the same file before an
            edit. An identical copy is accepted.
    """
    root = (folder or config.folder or Path.cwd()).resolve()
    references = [(root, module) for module, _ in iter_module_references(config)]
    imported = fingerprint_modules(references).code
    for path, digest in imported.items():
        file = root / path
        name = _get_top_name(path)
        is_imported = name in sys.modules and root in _find_import_roots(name)
        if is_imported and _loaded_hashes.get(file, digest) != digest:
            raise _make_outdated_error(file)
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
    for module, file in _iter_imported_sources({*map(_get_top_name, imported)}):
        if _is_outdated(module, file):
            raise _make_outdated_error(file)
    if imported:  # a model is built later, and the next one that is loaded must not come first
        extend_import_path()


def hash_main_definitions(config: Config) -> dict[str, str]:
    """Return a hash of each function and class of `__main__` that makes a configuration's model.

    A key is the name, followed by the version of Python, on which bytecode depends. The values of
    global variables do not count. The user's modules that these definitions use have a hash too,
    whose key is the file.
    """
    variables = vars(sys.modules["__main__"])
    references = (config.task, config.model_name, config.data.encoder or "")
    waiting = [
        reference.removeprefix("__main__:").partition(".")[0]
        for reference in references
        if reference.startswith("__main__:")
    ]
    hashes: dict[str, str] = {}
    modules: set[str] = set()
    names: set[str] = set()
    while waiting:
        name = waiting.pop()
        key = f"__main__:{name} in {sys.implementation.cache_tag}"
        value = variables.get(name)
        if isinstance(value, ModuleType):
            modules.add(value.__name__)
        elif value is not None:
            modules.add(
                (value if isinstance(value, type | FunctionType) else type(value)).__module__
            )
        is_defined = isinstance(value, type | FunctionType) and value.__module__ == "__main__"
        if key in hashes or not is_defined:
            continue
        codes = [function.__code__ for function in _iter_functions(value)]
        text = repr([*map(_describe_code, codes), *map(_describe_defaults, _iter_functions(value))])
        hashes[key] = hashlib.sha256(text.encode()).hexdigest()[:HASH_HEX_DIGITS]
        for base in getattr(value, "__bases__", ()):
            waiting.append(base.__name__)
            modules.add(base.__module__)
        for inner in (inner for code in codes for inner in iter_nested_code(code)):
            waiting += inner.co_names
            modules |= {*_iter_imports(inner)}
            names |= {*inner.co_names}
    # After `import study.layers`, the variable is the package, and the module is its attribute.
    for module in sorted([*sys.modules]):
        package, _, attribute = module.rpartition(".")
        if package in modules and attribute in names:
            modules.add(module)
    return {**hashes, **fingerprint_modules(_iter_user_modules(modules)).code}


def _iter_imports(code: CodeType) -> Iterator[str]:
    """Yield the names that a function imports; `from a import b` yields a and a.b."""
    module = ""
    for step in dis.get_instructions(code):
        if step.opname == "IMPORT_NAME":
            yield (module := step.argval)
        elif step.opname == "IMPORT_FROM":
            yield f"{module}.{step.argval}"


def _iter_user_modules(modules: Collection[str]) -> Iterator[tuple[Path, str]]:
    """Yield those of some modules that are the user's, each after the folder that has it."""
    names = {module.partition(".")[0] for module in filter(None, modules)}
    for name in names - {"hierfl", "__main__", *sys.stdlib_module_names}:
        with suppress(ModuleNotFoundError):
            if root := find_import_root(name):
                yield from (
                    (root, module) for module in modules if f"{module}.".startswith(f"{name}.")
                )


def _make_outdated_error(file: Path) -> ConfigError:
    return ConfigError(
        "model",
        f"{file} has changed since it was imported",
        "Reload it with importlib.reload, or start the program again.",
    )


def _iter_imported_sources(names: Collection[str]) -> Iterator[tuple[ModuleType, Path]]:
    """Yield the imported modules below some top-level names, each with its source file."""
    for name, module in [*sys.modules.items()]:
        if name.partition(".")[0] in names:
            # Other loaders, such as pytest's, change the code.
            loader = getattr(module, "__loader__", None)
            if type(loader) in (SourceFileLoader, CopiedSourceLoader) and module.__file__:
                yield module, Path(module.__file__)


def _is_outdated(module: ModuleType, file: Path) -> bool:
    """Return whether an imported module has other code than its file has now."""
    # Each import and each reload makes a new loader, which keeps the module's first known text.
    known = vars(module.__loader__)
    try:
        source = read_user_file(file, keep=False)
        loaded = known.get("source", source)
        is_edited = loaded != source or file.stat().st_mtime >= psutil.Process().create_time()
        if is_edited and _differs_from_source(module, loaded, source):
            return True
    except OSError:  # a module that is gone is in no copy
        return False
    except (SyntaxError, ValueError):
        return True
    known["source"] = loaded
    return False


def _differs_from_source(module: ModuleType, loaded: bytes, source: bytes) -> bool:
    """Return whether `source` lacks something of a module that was imported from `loaded`."""
    if not {*_iter_statements(ast.parse(loaded))} <= {*_iter_statements(ast.parse(source))}:
        return True
    tree = ast.parse(source)
    compiled = compile(tree, str(module.__file__), "exec", dont_inherit=True)
    present = {_describe_code(code) for code in iter_nested_code(compiled)}
    return _has_other_constants(module, tree) or any(
        _describe_code(function.__code__) not in present
        for value in [*vars(module).values()]
        for function in _iter_functions(value)
        if function.__code__.co_filename == module.__file__
    )


def _iter_statements(parent: ast.Module | ast.ClassDef) -> Iterator[str]:
    """Yield what a module or a class runs at its import, and take the bodies out of its tree."""
    for statement in parent.body:
        if isinstance(statement, ast.ClassDef):
            yield from (f"{statement.name}.{text}" for text in _iter_statements(statement))
        if isinstance(statement, ast.ClassDef | ast.FunctionDef):
            statement.body = []
        if not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)):
            yield ast.dump(statement)


def _has_other_constants(module: ModuleType, tree: ast.Module) -> bool:
    """Return whether a number or a text that a file assigns once has another value in memory."""
    assigned = Counter(
        node.id
        for node in ast.walk(tree)
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    )
    for statement in tree.body:
        match statement:
            case ast.Assign([ast.Name(name)], source) if assigned[name] == 1:
                try:
                    value = ast.literal_eval(source)
                except (ValueError, TypeError):
                    continue
                held = vars(module).get(name)
                if isinstance(value, _CONSTANT_TYPES) and repr(held) != repr(value):
                    return True
    return False


def _iter_functions(value: object) -> Iterator[FunctionType]:
    """Yield a function without its decorators, or the methods that a class defines."""
    for member in [*vars(value).values()] if isinstance(value, type) else [value]:
        if isinstance(member, FunctionType | staticmethod | classmethod):
            function = inspect.unwrap(member)  # type: ignore[arg-type]
            if isinstance(function, FunctionType) and function.__name__ != "__annotate__":
                yield function


def _describe_defaults(function: FunctionType) -> list[str]:
    """Return a function's default values; of an object that may change, only its name or class."""
    values = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    return [
        repr(value)
        if isinstance(value, _CONSTANT_TYPES)
        else getattr(value, "__qualname__", type(value).__qualname__)
        for value in values
    ]


def _describe_code(code: CodeType) -> str:
    """Return what a function does, without its file and its lines; equal in each process."""
    constants = []
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            constants.append(_describe_code(constant))
        elif isinstance(constant, frozenset):
            constants.append(repr(sorted(map(repr, constant))))
        else:
            constants.append(repr(constant))
    # How `module.function()` is compiled depends on whether the same cell imports the module, and
    # the targets of jumps with it.
    instructions = []
    for step in dis.get_instructions(code):
        if step.opcode in dis.hasname:
            instructions.append((step.opname, step.argval))
        elif step.opcode in dis.hasjump:
            instructions.append((step.opname, None))
        elif step.opname not in ("PUSH_NULL", "NOP", "EXTENDED_ARG"):
            instructions.append((step.opname, step.arg))
    return repr((code.co_name, instructions, constants))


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
