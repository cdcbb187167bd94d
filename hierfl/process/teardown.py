"""Ends a process that has run only hierfl's code as `multiprocessing` ends its children.

Python's own exit clears every module, and PyTorch then unregisters each operator. That can take
seconds, most of all in a forked process, which first copies the memory that it has shared. hierfl
closes its files itself and needs none of this teardown. A user's code may need it, so a process
that has run such code ends in Python's usual way.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import sysconfig
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from hierfl.loader import has_run_user_code


def run_and_exit(program: Callable[[], int]) -> NoReturn:
    """Call one of hierfl's main functions, and exit with the code that it returns.

    In either way of ending, threads are awaited, and the `atexit` functions that were registered
    during the call are run. After an exception, the process ends as Python does.
    """
    exit_code: int | None = None

    def skip_teardown() -> None:
        if exit_code is not None and not has_run_user_code():
            _exit_now(exit_code)

    if _is_hierfl_main_module() and not _has_customized_site():
        atexit.register(skip_teardown)  # before the program's functions, so it runs after them
    exit_code = program()
    sys.exit(exit_code)


def _exit_now(exit_code: int) -> NoReturn:
    if multiprocessing := sys.modules.get("multiprocessing"):
        for child in multiprocessing.active_children():
            if child.daemon:
                child.terminate()
            child.join()
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # its reader has gone, or it is closed
            stream.flush()
    os._exit(exit_code)


def _is_hierfl_main_module() -> bool:
    """Whether the process was started as `hierfl` or `python -m hierfl`, not by a user's script."""
    main = sys.modules["__main__"]
    if (getattr(main, "__package__", None) or "").partition(".")[0] == "hierfl":
        return True
    file = Path(getattr(main, "__file__", ""))
    return file.name == "hierfl" or file.parent.name == "hierfl.exe"


def _has_customized_site() -> bool:
    """Return whether Python has run a user's `sitecustomize` or `usercustomize` at its start.

    The system's own module, in the folder of the standard library, does not count.
    """
    modules = (sys.modules.get(name) for name in ("sitecustomize", "usercustomize"))
    files = (getattr(module, "__file__", None) for module in modules)
    return any(Path(file).parent != Path(sysconfig.get_path("stdlib")) for file in files if file)
