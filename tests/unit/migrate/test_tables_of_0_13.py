"""An unfinished run of 0.13 on tables meets today's rules for people and for totals."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import yaml

from hierfl.config import load_config
from hierfl.errors import ConfigError, RefusedDataError
from hierfl.migrate.former_totals import check_no_former_total
from hierfl.runs.folder import change_run_config

LISTED = "data.dataset.csv.categories=[operator]"


def store_config(folder: Path, release: str, number: int) -> None:
    data = {"dataset": {"csv": {"target": "y"}}, "root": "rows", "partition": {"kind": "own"}}
    edges = [{"name": "east", "devices": 1}]
    stored = {"format": number, "release": release, "data": data, "edges": edges}
    (folder / "config.yaml").write_text(yaml.safe_dump(stored))


def test_a_resumed_run_of_0_13_may_list_its_categories(tmp_path: Path) -> None:
    store_config(tmp_path, "0.13.0", 9)
    change_run_config(tmp_path, [LISTED], False, lambda _: None)
    csv = load_config(tmp_path / "config.yaml").data.dataset.csv
    assert csv is not None
    assert csv.categories == ("operator",)


def test_a_later_run_keeps_its_categories(tmp_path: Path) -> None:
    store_config(tmp_path, "0.14.0", 10)
    with pytest.raises(ConfigError, match="keeps its configuration"):
        change_run_config(tmp_path, [LISTED], False, lambda _: None)


def test_a_kept_total_is_refused_but_a_grown_table_is_not() -> None:
    grown = np.random.default_rng(0).normal(17, 3, 2000)
    rows = grown[:200]
    run = {"y": rows.var() * len(rows), "constant": 0.0}
    check_no_former_total("pi", {"y": grown.var() * len(grown), "constant": 1.0}, run)
    with_total = np.append(rows, rows.sum() * 1.004)
    with pytest.raises(RefusedDataError, match="pi: y has a number"):
        check_no_former_total("pi", {"y": with_total.var() * len(with_total)}, run)
