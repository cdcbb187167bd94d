"""A run says which kinds of groups its devices have held out."""

import numpy as np

import hierfl
from hierfl.config import load_config
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, allow_warnings
from tests.unit.learning.split_tables import LOG, NOISE, TIMES, write_log


@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_summary_and_report_name_each_kind_of_split(tmp_path):
    write_log(tmp_path / "logger" / "rows.csv", np.arange(400), NOISE, time=TIMES)
    write_log(tmp_path / "survey" / "rows.csv", np.arange(500, 580), NOISE)
    keys = [
        f"data={{root: '{tmp_path}/{{name}}', partition: {{kind: own}}, validation: 0.25}}",
        "edges=[{name: east, devices: [logger]}, {name: west, devices: [survey]}]",
        "algorithm={rounds: 1, edge_steps: 1}",
    ]
    config = load_config(None, [*keys, LOG, "task=regression", "model=mlp", "runtime=memory"])
    run = hierfl.run(config, out=tmp_path / "run")
    assert run.summary["split"] == {"blocks": 96, "samples": 20}
    assert "blocks of consecutive rows (96 samples)" in (tmp_path / "run/report.html").read_text()
