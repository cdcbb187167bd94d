"""Trials and tables whose names have secrets are recognized."""

from __future__ import annotations

import json

from hierfl.experiments.comparison import check_table_keeps_results
from hierfl.experiments.settings import hide_variant_secrets
from hierfl.experiments.trials import choose_trial_folder


def test_a_stored_trial_keeps_its_folder(tmp_path):
    words = (["notify=mail ana"], ["notify=***"])
    assert choose_trial_folder(tmp_path, *words).name == "notify=_"
    (tmp_path / "notify=mail_ana").mkdir()
    assert choose_trial_folder(tmp_path, *words).name == "notify=mail_ana"


def test_a_row_with_secrets_is_not_taken_for_a_lost_one(tmp_path):
    variant = "ef-lion{metrics.otlp=http://key@hub}"
    shown = hide_variant_secrets([variant])
    assert shown[variant] != variant
    file = tmp_path / "table.json"
    file.write_text(json.dumps({"algorithms": {variant: {}}}))
    check_table_keeps_results(file, shown, algorithms=[shown[variant]])
