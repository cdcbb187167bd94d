"""A Flower app whose model is not finite fails, and can go on from its last good round."""

import re
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.support.apps import ending_app
from tests.support.apps.ending_app import FAULTY_ROUND, ROUNDS
from tests.support.apps.flower_apps import write_app
from tests.support.nodes.harness import hierfl

pytestmark = [pytest.mark.system, pytest.mark.medium]


def test_a_model_with_nan_is_not_saved_and_a_resume_repeats_from_its_round(tmp_path):
    spoil = "number += np.nan if has_fault('client during') else 0"
    source = Path(ending_app.__file__).read_text()
    write_app(tmp_path / "app", source.replace('meet_fault("client", "during")', spoil))
    (tmp_path / "fault").write_text("client during")
    options = ["app", "--nodes=2", "--set=restart=never", "--out=run"]
    failed = hierfl("flower", "run", *options, cwd=tmp_path)
    assert failed.returncode == 1 and "model is not finite" in failed.stderr, failed.stderr
    assert re.search(rf"{FAULTY_ROUND - 1} (of \d )?rounds are saved", failed.stderr), failed.stderr
    assert not [*tmp_path.glob("run/*.safetensors")]
    (tmp_path / "fault").unlink()
    done = hierfl("flower", "run", "--resume", "--out=run", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    (weights,) = load_file(tmp_path / "run/app-model.safetensors").values()
    np.testing.assert_allclose(weights, sum(range(ROUNDS + 1)), rtol=1e-6)
