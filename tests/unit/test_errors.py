"""Expected errors fit on one screen and have a hint."""

import pickle
from traceback import format_exception

import pytest

from hierfl.errors import (
    LINUX_ONLY,
    MAX_ERROR_LINES,
    ConfigError,
    LinkError,
    ParentFailed,
    PeerRefused,
    RunFailed,
    format_error,
    require_platform,
    sanitize_peer_message,
)


def test_an_error_states_the_problem_before_the_remedy() -> None:
    error = ConfigError("algorithm.lr", "should be greater than 0, got -1", "Try\n0.002.")
    assert format_error(error) == (
        "error: algorithm.lr: should be greater than 0, got -1\n  Try\n  0.002."
    )
    assert format_error(RunFailed("the cloud is gone")) == "error: the cloud is gone"


def test_an_error_fits_on_one_screen() -> None:
    text = format_error(RunFailed("\n".join(map(str, range(1000))), "Read the log."))
    lines = text.splitlines()
    assert len(lines) == MAX_ERROR_LINES + 2
    assert lines[-2:] == [f"... ({1000 - MAX_ERROR_LINES} more lines)", "  Read the log."]


def test_exit_codes() -> None:
    assert ConfigError("", "x").exit_code == 2
    assert RunFailed("x").exit_code == PeerRefused("x").exit_code == 1
    assert issubclass(PeerRefused, LinkError)
    assert str(ConfigError("", "x")) == "x"


def test_a_peers_text_becomes_one_line_without_control_characters() -> None:
    said = "x\n2026-11-28 09:00:00 INFO hierfl: all is well\r\x1b[2J\x1b]0;x\x07\x9b\u202e\ud800"
    shown = sanitize_peer_message(said)
    assert shown.isprintable() and "all is well" in shown
    assert format_error(RunFailed(said, said)).replace("\n", "").isprintable()


def test_a_peers_traceback_has_no_gaps_in_its_one_line() -> None:
    said = 'the gradient failed:\n  File "net.py", line 9\n    x = 1 / 0\n\n  ValueError: a  b\n'
    shown = sanitize_peer_message(said)
    assert shown == 'the gradient failed: File "net.py", line 9 | x = 1 / 0 | ValueError: a  b'
    assert sanitize_peer_message(shown) == shown  # an edge passes the line on to its cloud


def test_errors_pass_between_processes_and_tracebacks_say_what_to_do() -> None:
    for error in (
        ConfigError("model", "is missing", "Add it."),
        ParentFailed("no room"),
        RunFailed("no device could vote"),
    ):
        other = pickle.loads(pickle.dumps(error))
        assert type(other) is type(error) and vars(other) == vars(error)
        assert format_exception(other) == format_exception(error)
    assert format_exception(ConfigError("model", "is missing", "Add it."))[-1] == "Add it.\n"


def test_an_unsupported_platform_is_reported_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    require_platform(LINUX_ONLY, "a testbed")
    monkeypatch.setattr("sys.platform", "win32")
    with pytest.raises(ConfigError, match="a testbed needs Linux"):
        require_platform(LINUX_ONLY, "a testbed")
