"""Calls the user's code, which a topology refers to as `module:attribute`."""

from __future__ import annotations

import hashlib
import inspect
import logging
import os
import sys
import time
import traceback
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from difflib import get_close_matches
from typing import Any

from filelock import lock_descriptor

from hierfl.errors import ConfigError, HierflError
from hierfl.learning.sources import writable_cache
from hierfl.learning.torch_settings import declare_operators
from hierfl.loader import folders, load

log = logging.getLogger(__name__)

_reported: set[str] = set()

_NOT_THE_USERS = sys.stdlib_module_names | {
    "hierfl", "numpy", "torch", "torchvision", "PIL",
    "safetensors", "sklearn",
}  # fmt: skip

POLL_S, TOLD_AFTER = 0.1, 100
"""Seconds between two looks at a lock, and the looks until it is said for what a process waits."""

_called: set[str] = set()
"""What this process has called."""


class UserCodeError(HierflError):
    """The user's code has failed."""

    exit_code = 2


def is_own(name: str) -> bool:
    """Return whether a name refers to the user's code instead of a built-in object."""
    return ":" in name


def not_built_in(key: str, what: str, name: str, known: Collection[str], own: str) -> ConfigError:
    """Return the error for an unknown name of a model, say; `own` is an example of a user's."""
    near = get_close_matches(name, known, n=1)
    hint = f"did you mean {near[0]}?" if near else f"for your own, use {own}"
    return ConfigError(key, f"no {what} {name!r}; built in are {', '.join(known)}", hint)


def load_own(reference: str, key: str) -> Any:
    """Import an object of the user's, whose module may import torchvision; see `loader.load`."""
    declare_operators()
    with one_goes_first(f"import of {reference.partition(':')[0]}"):
        return load(reference, key)


def call_own(reference: str, key: str, /, **offered: Any) -> Any:
    """Call the function `reference` with those of the arguments that it has as parameters.

    Args:
        reference: `module:attribute`.
        key: the configuration key of the reference, for error messages.
        offered: the available arguments; a function with `**kwargs` receives all.

    Raises:
        ConfigError: if there is no such function, or if it requires another argument.
        UserCodeError: if the function fails.
    """
    function = load_own(reference, key)
    if not callable(function):
        raise ConfigError(key, f"{reference} is a {type(function).__name__}, not a function")
    parameters = inspect.signature(function).parameters.values()
    if takes_any(function):
        given = offered
    else:
        for parameter in parameters:
            required = parameter.default is parameter.empty and parameter.kind is not (
                parameter.VAR_POSITIONAL
            )
            by_name = parameter.kind is not parameter.POSITIONAL_ONLY and parameter.name in offered
            if required and not by_name:
                raise ConfigError(
                    key,
                    f"{reference} requires the argument {parameter.name!r}, which does not exist",
                    f"Available arguments: {', '.join(offered)}.",
                )
        given = {p.name: offered[p.name] for p in parameters if p.name in offered}
    with guard(reference):
        try:
            return function(**given)
        except Exception as error:
            if isinstance(error, HierflError) or place_of(error) is not None:
                raise
            raise ConfigError(
                key, f"{reference} cannot be called: {type(error).__name__}: {error}",
                f"Its arguments are {', '.join(given) or 'empty'}.",
            ) from error  # fmt: skip


def takes_any(function: Callable[..., Any]) -> bool:
    """Return whether a function has `**kwargs`."""
    return any(p.kind is p.VAR_KEYWORD for p in inspect.signature(function).parameters.values())


@contextmanager
def guard(what: str) -> Iterator[None]:
    """Convert exceptions of the user's code to errors that show its file and line.

    An exception that did not pass through the user's code is a bug in hierfl, and is not converted.

    Args:
        what: a name for the code, for the error message.

    Raises:
        UserCodeError: if the user's code raises an exception other than a HierflError.
    """
    try:
        yield
    except (HierflError, KeyboardInterrupt, GeneratorExit):
        raise
    except BaseException as error:  # also SystemExit, which would end a node without a message
        if (place := place_of(error)) is None:
            raise
        message = "".join(traceback.format_exception_only(error)).strip()
        raise UserCodeError(f"{what} failed:\n{place}\n  {message}") from error


@contextmanager
def reporting_once(what: str) -> Iterator[None]:
    """Hide the loading reports of transformers if `what` has been loaded in this process before.

    A process can build the same model many times: for a check, and for each of its devices.
    """
    with (
        without_reports() if what in _reported and "transformers" in sys.modules else nullcontext()
    ):
        yield
    if "transformers" in sys.modules:
        _reported.add(what)


@contextmanager
def without_reports() -> Iterator[None]:
    """Hide the loading reports and progress bars of transformers, which has been imported."""
    logging = sys.modules["transformers"].utils.logging
    level, has_bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(level)
        if has_bars:
            logging.enable_progress_bar()


def place_of(error: BaseException) -> str | None:
    """Return the last line of the user's code in an exception's traceback, or None."""
    found = None
    for frame, line in traceback.walk_tb(error.__traceback__):
        module = str(frame.f_globals.get("__name__", "")).partition(".")[0]
        if module not in _NOT_THE_USERS:
            found = frame.f_code, line
    if found is None:
        return None
    code, line = found
    summary = traceback.FrameSummary(code.co_filename, line, code.co_name)
    text = f'  File "{code.co_filename}", line {line}, in {code.co_name}'
    return f"{text}\n    {summary.line}" if summary.line else text


@contextmanager
def one_goes_first(what: str) -> Iterator[None]:
    """Run the block alone if no living process of this user has run it; else at once.

    At its first call, the user's code often fetches a file into a cache that all processes share.
    The nodes of a machine start at the same time, and would all write the same file.

    Processes that come in the meantime wait. They go on together when the first one has succeeded;
    if it fails, the next one goes first. On file systems without locks, none waits.

    Args:
        what: the user's code that the block calls. It is the same if the folder is the same, too.
    """
    name = hashlib.sha256(f"{folders()[0]}\0{what}".encode()).hexdigest()[:16]
    with ExitStack() as turn, ExitStack() as done:
        has_turn = what not in _called and _lock(f"{name}.turn", turn, waits_for=what)
        is_first = has_turn and _lock(f"{name}.done", done)
        if not is_first:
            turn.close()
        yield
        _called.add(what)
        if is_first:
            done.pop_all()  # it keeps this lock as long as it lives


def _lock(name: str, stack: ExitStack, waits_for: str = "") -> bool:
    """Lock a file until a stack ends; return False if another process has it, or none can.

    With `waits_for`, the code that the other process calls, it waits until the file is free.
    """
    if (cache := writable_cache()) is None:
        return False
    try:
        (cache / ".first").mkdir(exist_ok=True)
        handle = os.open(cache / ".first" / name, os.O_RDWR | os.O_CREAT, 0o600)
        stack.callback(os.close, handle)
        looks = 0
        while not (is_locked := lock_descriptor(handle, blocking=False)) and waits_for:
            looks += 1
            if looks == TOLD_AFTER:
                log.warning(
                    "waiting for another process of this machine, which calls %s first", waits_for
                )
            time.sleep(POLL_S)
    except OSError:
        return False
    return is_locked
