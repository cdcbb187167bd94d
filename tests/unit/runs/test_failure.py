"""The cause of a failed run, as `hierfl status` shows it."""

from __future__ import annotations

import pytest

from hierfl.config import load_config
from hierfl.errors import RunFailed
from hierfl.runs.failure import read_failure, record_failure
from hierfl.runs.folder import claim_run_folder
from hierfl.runs.status import format_status, read_status


def test_status_shows_the_cause_until_the_next_attempt(tmp_path):
    config = load_config(None)
    with pytest.raises(RunFailed), claim_run_folder(config, tmp_path):
        raise RunFailed("pi-1 has no \x1b data", "Copy it there.")
    cause, hint = format_status(read_status(tmp_path))[1:]
    assert cause.startswith("the run has failed: pi-1 has no") and cause.isprintable()
    assert hint == "  Copy it there."
    with pytest.raises(KeyboardInterrupt), claim_run_folder(config, tmp_path, resume=True):
        raise KeyboardInterrupt
    assert "error" not in read_status(tmp_path)


def test_a_launcher_keeps_the_cause_that_its_cloud_has_stored(tmp_path):
    def launch():
        with pytest.raises(KeyError), record_failure(tmp_path):
            raise KeyError("lr")
        raise RunFailed("cloud ended with exit code 1")

    with pytest.raises(RunFailed), record_failure(tmp_path):
        launch()
    assert read_failure(tmp_path) == "KeyError: 'lr'"
