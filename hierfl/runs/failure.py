"""Keeps the cause of a failed run in its folder, for `hierfl status`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hierfl.errors import CheckpointMismatchError, HierflError
from hierfl.file_names import RunFiles
from hierfl.redaction import hide_url_passwords

MAX_FAILURE_CHARS = 4000


@contextmanager
def record_failure(folder: Path) -> Iterator[None]:
    """Store an exception of the block; an earlier attempt's failure becomes the former one."""
    file = folder / RunFiles.FAILURE
    with suppress(OSError):
        file.replace(folder / RunFiles.FORMER_FAILURE)
    try:
        yield
    except CheckpointMismatchError:
        raise  # a run that does not fit keeps its folder as it is
    except Exception as error:
        with suppress(OSError):
            file.parent.mkdir(exist_ok=True)
            # The first cause stays: a launcher knows only that its cloud has ended.
            with file.open("x", encoding="utf-8", errors="backslashreplace") as stream:
                stream.write(f"{describe_failure(error)}\n")
        raise


def read_failure(folder: Path, name: str = RunFiles.FAILURE) -> str:
    """Return why the last attempt at a run has failed; "" if it has not, or could not say.

    With the name `RunFiles.FORMER_FAILURE`, the result is about an earlier attempt.
    """
    try:
        with (folder / name).open(encoding="utf-8", errors="replace") as stream:
            return stream.read(MAX_FAILURE_CHARS).strip()
    except OSError:
        return ""


def describe_failure(error: Exception) -> str:
    """Return the lines of an error that has ended a run: what has happened, and what to do."""
    if isinstance(error, HierflError):
        return "\n".join(filter(None, [error.message, error.hint]))
    return hide_url_passwords(f"{type(error).__name__}: {error}")
