"""Each device's share of the ballots, with real processes."""

from __future__ import annotations

import pytest

from tests.support.nodes.harness import TINY, hierfl, summary

pytestmark = [pytest.mark.system, pytest.mark.medium]

TOPOLOGY = """
edges: [{name: r, rounds: 2, edges: [{name: e, devices: any, least: 2}]}]
quorum: {devices: 0.6, wait_for_slow_devices: true}
evaluate: {at: devices}
"""


def test_the_shares_cover_a_continued_run_and_no_unused_name(tmp_path):
    file = tmp_path / "tree.yaml"
    file.write_text(TOPOLOGY)
    folder = tmp_path / "run"
    sets = ["--set", "algorithm.rounds=2", "--set", "algorithm.edge_steps=4"]
    done = hierfl("run", str(file), *TINY, *sets, "--out", str(folder))
    assert done.returncode == 0, done.stderr
    done = hierfl("run", "--resume", "--set", "algorithm.rounds=3", "--out", str(folder))
    assert done.returncode == 0, done.stderr
    whole = {"ballots": 3 * 2 * 4, "counted_share": 1, "made_up_share": 0, "data_share": 0.5}
    assert summary(folder)["device_shares"] == {"e-0": whole, "e-1": whole}
    assert "missing" not in summary(folder)["evaluated_on"]
    assert "little say" not in done.stdout
