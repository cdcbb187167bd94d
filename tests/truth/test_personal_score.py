"""With `personal`, the score is that of the devices' models, and the run's file gives no answer."""

from __future__ import annotations

import numpy as np
import pytest

import hierfl
from hierfl.errors import ConfigError
from tests.support.suite.expected_warnings import UNUSED_LOADER_SETTING, allow_warnings
from tests.truth.own_state import train


@pytest.mark.medium
@allow_warnings(UNUSED_LOADER_SETTING)
def test_untrained_personal_tensors_never_answer(tmp_path, capsys):
    train(tmp_path, personal=["2.*"])
    assert "No single model has this score" in capsys.readouterr().out
    inputs = np.zeros((2, 6), np.float32)
    with pytest.raises(ConfigError, match="these parameters are personal"):
        hierfl.load_model(tmp_path).predict(inputs)
    assert len(hierfl.load_model(tmp_path, name="a").predict(inputs)) == 2
