"""Expected errors, which a user can correct.

They are shown on one screen without a traceback. Any other exception is a bug in hierfl or in the
user's code and is shown with its traceback.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from enum import StrEnum
from typing import override

from hierfl.quoting import escape_surrogates, escape_unprintable, format_shell_command
from hierfl.redaction import hide_url_passwords


class HierflError(Exception):
    """Base of all expected errors.

    Their texts go to other nodes and into files. So the passwords of URLs are removed, and the
    bytes of a file name that are not UTF-8 are escaped.

    Args:
        message: what happened, naming the file, the key or the peer.
        hint: what to do about it, or None.
    """

    exit_code = 1

    def __init__(self, message: str, hint: str | None = None) -> None:
        message = escape_surrogates(hide_url_passwords(message))
        hint = hint and escape_surrogates(hide_url_passwords(hint))
        super().__init__(message)
        self.message = message
        self.hint = hint
        if hint:
            self.add_note(hint)  # for tracebacks

    @override
    def __reduce__(self) -> tuple[object, ...]:
        """Make errors picklable, whatever arguments a subclass's constructor takes."""
        return _rebuild_error, (type(self), self.args, self.__dict__)


class ResultWarning(UserWarning):
    """The category of the warnings about a result that `hierfl.run` and `hierfl.compare` issue."""


def _rebuild_error(
    error_class: type[HierflError], arguments: tuple[object, ...], state: dict[str, object]
) -> HierflError:
    error = error_class.__new__(error_class, *arguments)
    error.__dict__.update(state)
    return error


class ConfigError(HierflError):
    """A topology file, an option or an argument is wrong."""

    exit_code = 2

    def __init__(self, path: str, message: str, hint: str | None = None) -> None:
        super().__init__(f"{path}: {message}" if path else message, hint)
        self.path = path


class IncompatibleReleaseError(ConfigError):
    """A file has a format that only another release of hierfl reads."""


class CheckpointMismatchError(ConfigError):
    """A checkpoint is whole, but belongs to another model than the code and data give now.

    Args:
        path: the checkpoint, or its run folder.
        difference: what differs.
        start: the value of `start_from` for a new run, as it is typed in a shell.
    """

    def __init__(self, path: str, difference: str, start: str = "RUN") -> None:
        super().__init__(
            path,
            f"the stored run does not fit the present code or data: {difference}",
            "Its results are kept. To continue it, restore the former code and data.\n"
            "Or begin a new run in another folder, from this model if the network allows it:\n"
            f"--set start_from={start}",
        )
        self.difference = difference


class DataError(HierflError):
    """A data set is absent or unreadable."""


class RefusedDataError(DataError):
    """Data can be read, but are not used until the user changes them or sets a key."""

    exit_code = 2


class PayloadError(HierflError):
    """Bytes from a peer or a file are malformed."""


class CheckpointError(HierflError):
    """A checkpoint cannot be written, or is damaged."""


class LinkError(HierflError):
    """A peer cannot be reached, was lost, or broke the protocol."""


class ParentUnreachable(LinkError):
    """A node could not reach its parent for too long."""


class PeerRefused(LinkError):
    """The parent refuses to admit this node, and a retry would fail too."""


class RunFailed(HierflError):
    """The federation stopped: a node failed or disagrees with the others."""


class TrainingFailed(RunFailed):
    """Training has failed by the user's code or model, and not for lack of nodes or space."""


class TooFewMembers(RunFailed):
    """With `failover` or `mobility`: too few of a parent's children are there for a round."""


class RunAlreadyFinished(HierflError):
    """The parent reports that the run finished before this node took part."""


class NodeSkipsRun(HierflError):
    """A node skips this run because of its data, and waits for the next run."""


class ParentFailed(RunFailed):
    """The parent reports that the run has failed; another node reports the cause.

    Args:
        reason: the parent's message.
    """

    exit_code = 3

    def __init__(self, reason: str) -> None:
        super().__init__(f"the run has failed: {reason}")
        self.reason = reason


class PassingFault(StrEnum):
    """The words of hierfl's messages about faults that can end without the user's doing.

    A Flower app passes a node's error on as text, in an exception of its own. So whoever writes
    such a message and whoever looks for it share the words, which can then be changed here.
    """

    NO_ANSWER = "did not answer within"
    LATE_REPLY = "did not reply before"
    FEW_LEFT = "are left"
    MOVED = "at another edge"
    NO_SPACE = "cannot write"


MAX_ERROR_LINES = 40

MAX_MESSAGE_CHARS = 1000
"""The maximum number of characters of a peer's message that are logged."""

MAX_SENT_MESSAGE_BYTES = 2500
"""The most bytes of a message for a peer. gRPC's metadata hold 8 kB, and triple non-ASCII bytes."""


def format_for_peer(message: str, max_bytes: int = MAX_SENT_MESSAGE_BYTES) -> str:
    r"""Return a message for people as valid UTF-8 that is short enough for a frame or a status.

    >>> format_for_peer("M\udce4rz.csv is empty"), format_for_peer("März is empty", max_bytes=5)
    ('M\\udce4rz.csv is empty', 'M...')
    """
    data = escape_surrogates(message).encode()
    if len(data) > max_bytes:
        data = data[: max_bytes - len(b"...")] + b"..."
    return data.decode(errors="ignore")  # the cut may be inside a character


def sanitize_peer_message(message: str) -> str:
    r"""Convert a peer's message to one short line that is safe to log.

    Control characters are escaped. The lines lose their indentation, and bars separate them,
    except after a colon.

    >>> sanitize_peer_message("all is well \x1b[2J\nreally")
    'all is well \\x1b[2J | really'
    """
    too_long = len(message) > MAX_MESSAGE_CHARS
    cut = message[:MAX_MESSAGE_CHARS] + "..." if too_long else message
    lines = "\n".join(filter(None, map(str.strip, cut.splitlines())))
    return escape_unprintable(lines.replace(":\n", ": ").replace("\n", " | "))


def require_platform(systems: Mapping[str, str], what: str) -> None:
    """Check that the operating system supports a feature of hierfl.

    Args:
        systems: the supported systems, as `sys.platform` -> display name.
        what: the feature's name, for the error message.

    Raises:
        ConfigError: if the current system is not supported.
    """
    if sys.platform not in systems:
        raise ConfigError("", f"{what} needs {' or '.join(systems.values())}")


LINUX_ONLY = {"linux": "Linux"}


def format_pip_command(*needs: str) -> str:
    """Return the pip command that installs packages into the environment that runs hierfl.

    Args:
        needs: requirements, such as `hierfl[plots]`.
    """
    return format_shell_command(sys.executable, "-m", "pip", "install", *needs)


def format_error(error: HierflError) -> str:
    """Format an error for a terminal: what happened, then what to do."""
    lines = [escape_unprintable(line) for line in f"error: {error.message}".splitlines()]
    if len(lines) > MAX_ERROR_LINES:
        left_out = len(lines) - MAX_ERROR_LINES
        lines[MAX_ERROR_LINES:] = [f"... ({left_out} more lines)"]
    if error.hint:
        lines += [f"  {escape_unprintable(line)}" for line in error.hint.splitlines()]
    return "\n".join(lines)
