"""What the owner of an app's run sees when a device hangs, nodes restart, or the run fails."""

from __future__ import annotations

import signal

import pytest

from hierfl.runs.node_table import read_node_table
from hierfl.runs.status import format_status, read_status
from tests.support.apps.flower_apps import write_app
from tests.support.apps.voting_app import APP, STEPS
from tests.support.nodes.failover_site import WAIT_S, open_site
from tests.support.nodes.harness import hierfl, started, summary
from tests.support.waiting.events import wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(2 * WAIT_S)]

RUN = ("flower", "run", "app", "--nodes=2", "--out=run")
EDGE = "{name: east, address: PORT, devices: [a, b]}"
REGION = f"{{name: north, address: PORT, edges: [{EDGE}]}}"
MODEL_BYTES = 128 + 4 * 4


@pytest.mark.slow(cases=2)
@pytest.mark.parametrize("options", ["--vote", "--edges=1", "", "--edges=1 --vote"])
def test_status_names_only_the_device_that_hangs(tmp_path, options):
    write_app(tmp_path / "app", APP, "torch")
    (tmp_path / "halt-b").touch()
    answer = "ballot for the vote" if "vote" in options else "reply"

    def is_named():
        head, *lines = format_status(read_status(tmp_path / "run"))
        waits = [line.split(" since")[0] for line in lines if line.startswith("waiting")]
        return "round 2" in head and waits == [f"waiting for node-1: no {answer}"]

    with started(*RUN, *options.split(), cwd=tmp_path) as run:
        wait_until((tmp_path / "halted-b").exists, WAIT_S)
        wait_until(is_named)
        (tmp_path / "halt-b").unlink()
        assert run.wait(WAIT_S) == 0
    assert read_status(tmp_path / "run")["awaited"] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ("name, voters =", "os._exit(7); name, voters =", "ended with exit code 7"),
        ("name, voters =", "1 / 0; name, voters =", "every node failed"),
        ("result =", "1 / 0; result =", "the ServerApp failed: ZeroDivisionError"),
    ],
)
def test_status_names_the_cause_of_a_failure(tmp_path, old, new, cause):
    write_app(tmp_path / "app", APP.replace(old, new), "torch")
    assert hierfl(*RUN, cwd=tmp_path, timeout=WAIT_S).returncode == 1
    line = hierfl("status", "run", cwd=tmp_path).stdout.splitlines()[1]
    assert line.startswith("the run has failed: ") and cause in line


def start_halted(site, child):
    """Start a run, and wait until the device `b` halts in round 2."""
    write_app(site.folder / "app", APP, "torch")
    (site.folder / "halt-b").touch()
    site.configure(
        "app: {path: app, edge_mode: relay, vote: true}\nquorum: {heartbeat: 3}\n"
        f"cloud: {{address: PORT}}\nedges: [{child}]",
        task="",
    )
    site.start(*site.config.tree.roles)
    site.wait((site.folder / "halted-b").exists)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "child"), [("east", EDGE), ("north", REGION)])
def test_a_round_that_ends_during_an_outage_is_counted_once(tmp_path, name, child):
    with open_site(tmp_path) as site:
        start_halted(site, child)
        site.send("cloud", signal.SIGSTOP)
        warnings = site.read(f"{name}.log").count(site.config.cloud.address)
        (tmp_path / "halt-b").unlink()
        site.wait(lambda: site.read(f"{name}.log").count(site.config.cloud.address) > warnings)
        site.send("cloud", signal.SIGCONT)
        assert site.running["cloud"].wait(WAIT_S) == 0
    found = summary(site.run)
    assert found["faults"]["reconnects"] and not found["faults"]["restarts"]
    assert found["optimizer_votes"]["steps"] == 6 * STEPS
    assert found["plain_bytes"]["device_up"] == 6 * MODEL_BYTES
    rows = [row for row in read_node_table(site.run / "nodes.csv") if row.role == "device"]
    assert [(row.round, row.vote_steps) for row in rows] == [(n, STEPS) for n in (1, 1, 2, 2, 3, 3)]


@pytest.mark.slow
@pytest.mark.parametrize("names", ["east", "cloud", "cloud east"])
def test_restarts_are_printed_and_counted(tmp_path, names):
    names = names.split()
    with open_site(tmp_path) as site:
        start_halted(site, EDGE)
        site.kill(*names)
        site.start(*names)
        (tmp_path / "halt-b").unlink()
        assert site.running["cloud"].wait(WAIT_S) == 0
    output = site.read("cloud.log")
    assert [name for name in ("cloud", "east") if f"{name} has restarted" in output] == names
    assert f"{len(names)} restarts" in output
    assert summary(site.run)["faults"]["restarts"] == len(names)
