"""Faults at the start and the end of a run, with real processes; the simulator has variants."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial

import pytest

from hierfl.membership.parent import MAX_RESTARTS
from tests.support.nodes.failover_site import WAIT_S, open_site
from tests.support.waiting.side_by_side import SideBySide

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


@contextmanager
def open_site_with_rows(folder):
    for offset, name in enumerate("abc"):
        rows = (f"{i % 2 + (i + offset) / 100},{('low', 'high')[i % 2]}" for i in range(60))
        (folder / name).mkdir()
        (folder / name / "rows.csv").write_text("\n".join(["x,y", *rows]))
    with open_site(folder) as site:
        yield site


# These tests mostly wait, for limits that no key shortens, such as the 30 s for a missing node.
side_by_side = SideBySide(at_once=5, set_up=open_site_with_rows)


@side_by_side
def test_a_device_that_is_off_at_the_start_is_taken_in_later(site):
    site.configure(f"{TOPOLOGY}cloud: {{address: PORT}}\nfailover: {{after: 10}}")
    site.start("cloud", "east", "west", "pis")
    site.wait(lambda: "), until " in site.read("run/status.json"))
    site.wait_for_round(lambda line: line["quorum"] == {"east": 1, "west": 1})
    site.start("b")
    site.wait_for_round(lambda line: line["quorum"] == {"east": 2, "west": 1})
    site.finish()


@side_by_side
def test_an_edge_with_too_few_devices_ends_with_the_model(site):
    site.configure(f"{TOPOLOGY}cloud: {{address: PORT, min_edges: 1}}")
    site.start("cloud", "east", "west", "pis", "b")
    site.wait_for_round(lambda line: line["quorum"].get("east") == 2)
    site.kill("b")
    site.finish(["east", "a", "c"])


@side_by_side
def test_edges_of_an_earlier_run_say_that_they_need_a_restart(site):
    site.configure(f"{TOPOLOGY}cloud: {{address: PORT}}")
    site.start("cloud", "east", "west", "pis", "b")
    site.wait_for_round(lambda line: True)
    site.kill("cloud")
    site.start("cloud", options=["--out=other"])
    assert site.running["east"].wait(WAIT_S) == 3
    assert "start east again" in site.read("east.log")


@side_by_side
def test_an_edge_that_keeps_crashing_is_named_and_left_out(site):
    def is_left_out():
        return "without finishing a round, and is left out" in site.read("cloud.log")

    def is_back_or_left_out(connections):
        return site.read("east.log").count("connected to") > connections or is_left_out()

    # With so long an `after`, east is always back in time, so only its restarts can move devices.
    site.configure(f"{TOPOLOGY}cloud: {{address: PORT}}\nfailover: {{after: 30}}")
    site.start("cloud", "east", "west", "pis", "b")
    site.wait_for_round(lambda line: line["quorum"] == {"east": 2, "west": 1})
    with site.halted():
        # One more than needed, since east may just have finished a round, which resets the count.
        for _ in range(MAX_RESTARTS + 2):
            if not is_left_out():
                before = site.read("east.log").count("connected to")
                site.kill("east")
                site.start("east")
                site.wait(partial(is_back_or_left_out, before))
        assert is_left_out(), site.read("cloud.log")
    site.wait_for_round(lambda line: line["quorum"] == {"west": 3})
    site.kill("east")
    site.finish()


@side_by_side
def test_with_repeat_the_devices_of_an_edge_without_an_uplink_are_not_their_own_twins(site):
    site.configure(
        f"{TOPOLOGY}cloud: {{address: PORT}}\nfailover: {{after: 3}}\nrepeat: {{every: 24h}}"
    )
    uplink, option = site.lay_cable("cloud")
    uplink.cut()
    site.start("east", options=[option])
    site.start("cloud", "west", "pis", "b")
    site.run = site.folder / "run" / "1"
    site.wait_for_round(lambda line: line["quorum"] == {"west": 3})
    assert "already connected" not in site.read("pis.log") + site.read("b.log")
