"""Makes `adapt` cheap for tests that run it, but do not judge the adapted models."""

import pytest

from hierfl.learning.adaptation import local_training


def shorten_rate_trials(monkeypatch: pytest.MonkeyPatch) -> None:
    """Try each learning rate for two steps, in this process and its forks.

    A device tries up to six rates before each of up to four trainings, however small `adapt.steps`
    is. With their full length, the trials take longer than a short run.
    """
    monkeypatch.setattr(local_training, "TRIAL_STEPS", 2)
