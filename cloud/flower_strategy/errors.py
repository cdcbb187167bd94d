"""Reports the exceptions of a strategy's code."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hierfl.config.nodes import STRATEGY_KEY
from hierfl.errors import ConfigError, HierflError

VOTE_ADVICE = "`hierfl flower run --vote` runs a whole Flower app with votes"

_FRAMEWORK_PACKAGES = sys.stdlib_module_names | {"hierfl", "flwr", "numpy", "torch"}


@contextmanager
def report_strategy_errors(action: str, hint: str | None = None) -> Iterator[None]:
    """Turn an exception of a strategy's code into a ConfigError with the user's file and line."""
    try:
        yield
    except HierflError:
        raise
    except (Exception, SystemExit) as error:
        problem = f"{action} failed: {type(error).__name__}: {error}{_locate_error(error)}"
        raise ConfigError(STRATEGY_KEY, problem, hint) from error


def _locate_error(error: BaseException) -> str:
    """Return the user's last line in a traceback; without any, the last line outside hierfl."""
    frames = [
        (str(frame.f_globals.get("__name__")).partition(".")[0], frame.f_code, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
    ]
    # The strategy's own package may be installed, like the libraries that it calls.
    entry = next((package for package, *_ in frames if package not in _FRAMEWORK_PACKAGES), None)
    places = [
        (code, line)
        for package, code, line in frames
        if package not in _FRAMEWORK_PACKAGES
        and (package == entry or not _is_installed(code.co_filename))
    ] or [(code, line) for package, code, line in frames if package != "hierfl"]
    if not places:
        return ""
    code, line = places[-1]
    summary = traceback.FrameSummary(code.co_filename, line, code.co_name)
    return "\n" + traceback.format_list([summary])[0].rstrip()


def _is_installed(file: str) -> bool:
    return not {"site-packages", "dist-packages"}.isdisjoint(Path(file).parts)
