"""A run's config.yaml has the settings with which its first round was trained."""

import pytest

from hierfl.config import load_config
from hierfl.planning.plan import resolve_config
from hierfl.runs.folder import claim_run_folder


@pytest.mark.parametrize(("metrics", "recorded"), [("", "second"), ('{"round": 1}\n', "first")])
def test_a_start_without_a_round_is_not_recorded(tmp_path, metrics, recorded) -> None:
    run = tmp_path / "run"
    for root in ("first", "second"):
        config = resolve_config(load_config(None, [f"data.root={tmp_path / root}"]))
        with claim_run_folder(config, run, resume=True, accept_loss=True):
            (run / "metrics.jsonl").write_text(metrics)
    assert load_config(run / "config.yaml").data.root == tmp_path / recorded
