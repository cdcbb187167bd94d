"""Keeps the bytecode of another Python version, which crashes the interpreter, out of pickles.

cloudpickle stores lambdas, and the classes and functions of a script, as bytecode.
"""

from __future__ import annotations

import opcode
import re
import sys
from types import CodeType
from typing import Any, NoReturn

from hierfl.config.nodes import STRATEGY_KEY
from hierfl.errors import ConfigError

PYTHON_VERSION = f"Python {sys.version_info.major}.{sys.version_info.minor}"
"""The mark of this Python version; it follows a pickle with bytecode, where pickle ignores it."""


def check_python_version(stored: bytes) -> bool:
    """Return whether a pickle names a Python version; raise ConfigError if it is another one."""
    found = re.search(rb"Python \d+\.\d+\Z", stored[-20:])
    if found and found[0].decode() != PYTHON_VERSION:
        _refuse_bytecode(found[0].decode())
    return found is not None


def make_checked_code(*fields: Any) -> CodeType:
    """Return `CodeType(*fields)` for a pickle that names no Python version.

    Raises:
        ConfigError: if the instructions do not belong to this Python version.
    """
    if not is_native_bytecode(next(field for field in fields if isinstance(field, bytes))):
        _refuse_bytecode("another Python version")
    return CodeType(*fields)


def is_native_bytecode(code: bytes) -> bool:
    """Return whether `co_code` has this Python's instructions, each with its number of caches.

    3.11 and 3.12 differ in the caches of calls and attributes, later versions in RESUME's number.
    """
    names = {number: name for name, number in opcode.opmap.items()}
    caches = vars(opcode)["_inline_cache_entries"]
    if not isinstance(caches, dict):  # before Python 3.13
        caches = dict(zip(opcode.opname, caches, strict=False))
    operations = code[::2]  # each is followed by its argument
    return opcode.opmap["RESUME"] in operations and all(
        run[0] in names and len(run) == 1 + caches.get(names[run[0]], 0)
        for run in re.findall(rb"[^\0]\0*", operations)
    )


def _refuse_bytecode(version: str) -> NoReturn:
    raise ConfigError(
        STRATEGY_KEY,
        f"it was stored with bytecode of {version}, which {PYTHON_VERSION} cannot run",
        "Use the Python version that stored it. For a new run that any version can read, define "
        "the strategy's classes and functions at the top level of a module, and use no lambda.",
    )
