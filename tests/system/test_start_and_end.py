"""Faults at the start and the end of a run, with real processes; the simulator has variants."""

from __future__ import annotations

import pytest

from tests.system.failover_site import WAIT_S, open_site

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(4 * WAIT_S)]

TOPOLOGY = """
model: linear
data: {root: "{name}", dataset: {csv: {target: y}}, partition: {kind: own}, validation: 0.2}
algorithm: {rounds: 200, edge_steps: 5}
hosts: {pis: [a, c]}
edges:
- {name: east, address: PORT, devices: [a, b]}
- {name: west, address: PORT, devices: [c]}
"""


@pytest.fixture
def site(tmp_path):
    for offset, name in enumerate("abc"):
        rows = (f"{i % 2 + (i + offset) / 100},{('low', 'high')[i % 2]}" for i in range(60))
        (tmp_path / name).mkdir()
        (tmp_path / name / "rows.csv").write_text("\n".join(["x,y", *rows]))
    with open_site(tmp_path) as site:
        yield site


def test_a_device_that_is_off_at_the_start_is_taken_in_later(site):
    site.configure(f"{TOPOLOGY}cloud: {{address: PORT}}\nfailover: {{after: 10}}")
    site.start("cloud", "east", "west", "pis")
    site.wait(lambda: "), until " in site.read("run/status.json"))
    site.wait_for_round(lambda line: line["quorum"] == {"east": 1, "west": 1})
    site.start("b")
    site.wait_for_round(lambda line: line["quorum"] == {"east": 2, "west": 1})
    site.finish()


def test_an_edge_with_too_few_devices_ends_with_the_model(site):
    site.configure(f"{TOPOLOGY}cloud: {{address: PORT, min_edges: 1}}")
    site.start("cloud", "east", "west", "pis", "b")
    site.wait_for_round(lambda line: line["quorum"].get("east") == 2)
    site.kill("b")
    site.finish(["east", "a", "c"])


def test_edges_of_an_earlier_run_say_that_they_need_a_restart(site):
    site.configure(f"{TOPOLOGY}cloud: {{address: PORT}}")
    site.start("cloud", "east", "west", "pis", "b")
    site.wait_for_round(lambda line: True)
    site.kill("cloud")
    site.start("cloud", options=["--out=other"])
    assert site.running["east"].wait(WAIT_S) == 3
    assert "start east again" in site.read("east.log")
