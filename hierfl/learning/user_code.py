"""Calls the user's code, which a topology refers to as `module:attribute`."""

from __future__ import annotations

import inspect
import sys
import traceback
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext
from difflib import get_close_matches
from typing import Any

from hierfl.errors import ConfigError, HierflError
from hierfl.learning.first import one_goes_first
from hierfl.learning.torch_compat import declare_operators
from hierfl.loader import load

_reported: set[str] = set()

_NOT_THE_USERS = sys.stdlib_module_names | {
    "hierfl", "numpy", "torch", "torchvision", "PIL",
    "safetensors", "sklearn",
}  # fmt: skip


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
        failed = failure(error, what)
        if failed is None:
            raise
        raise failed from error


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


def failure(error: BaseException, what: str) -> UserCodeError | None:
    """Return the error for an exception of the user's code; None if it did not pass through it."""
    place = place_of(error)
    if place is None:
        return None
    message = "".join(traceback.format_exception_only(error)).strip()
    return UserCodeError(f"{what} failed:\n{place}\n  {message}")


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
