"""Edges die, hang and lose the cloud; their devices vote at other edges, with certificates."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest

from hierfl.runs.node_table import read_node_table
from tests.support.nodes.failover_site import PACED_TASK, WAIT_S, open_site
from tests.support.nodes.harness import TINY, hierfl, metrics, nodes, started, summary
from tests.support.waiting.events import LIMIT_S, line_with, wait_until
from tests.support.waiting.side_by_side import SideBySide

pytestmark = pytest.mark.system


def slow(test):
    return pytest.mark.slow(pytest.mark.timeout(4 * WAIT_S)(test))


side_by_side = SideBySide(at_once=3, set_up=open_site)


@slow
@pytest.mark.parametrize("victim", ["east", "east-0"])
@side_by_side
def test_secure_sums_go_on_when_an_edge_or_its_third_device_is_killed(site, victim):
    topology = site.folder / "tree.yaml"
    topology.write_text(
        "edges: [{name: east, devices: 3}, {name: west, devices: 3}]\nfailover: {after: 1}\n"
        "hosts: {rest: [east-1, east-2, west-0, west-1, west-2]}\nprivacy: {kind: secure-sum}\n"
        "evaluate: {at: devices, keep_best: true}\nsecurity: {certs: certs}\n"
        "algorithm: {name: ef-muon, rounds: 20}\ntask: paced:Paced\nrestart: never\n"
    )
    (site.folder / "paced.py").write_text(PACED_TASK)
    (site.folder / "slow").touch()
    assert hierfl("certs", str(topology), "--out", str(site.folder / "certs")).returncode == 0
    out = site.folder / "run"
    with started("run", str(topology), *TINY, "--out", str(out), cwd=site.folder) as run:
        line_with(run, "round  2/")
        pid = next(pid for pid, text in nodes(out).items() if f"--name {victim} " in text)
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: "east" not in metrics(out)[-1]["quorum"], WAIT_S)
        (site.folder / "slow").unlink()
        _, errors = run.communicate(timeout=WAIT_S)
    assert run.returncode == 0, errors
    first, *_, last = metrics(out)
    voters = 6 if victim == "east" else 3  # two devices never make a sum
    assert (first["quorum"], first["evaluated_on"]["devices"]) == ({"east": 3, "west": 3}, 6)
    assert (last["quorum"], last["evaluated_on"]["devices"]) == ({"west": voters}, voters)


@pytest.mark.medium
def test_hierfl_run_goes_on_when_an_edge_is_killed(tmp_path: Path) -> None:
    topology = tmp_path / "tree.yaml"
    topology.write_text(
        "edges: [{name: east, devices: [a]}, {name: west, devices: [b]}]\n"
        "failover: {after: 1}\nallowed_edges: {a: [west, east]}\nhosts: {both: [a, b]}\n"
        "algorithm: {name: ef-muon, rounds: 40}\ntask: paced:Paced\nrestart: never\n"
    )
    (tmp_path / "paced.py").write_text(PACED_TASK)
    (tmp_path / "slow").touch()
    assert hierfl("certs", str(topology), "--out", str(tmp_path / "certs")).returncode == 0
    out = tmp_path / "run"
    secure = ("--set", f"security.certs={tmp_path / 'certs'}")
    with started("run", str(topology), *TINY, *secure, "--out", str(out), cwd=tmp_path) as run:
        line_with(run, "round  2/")
        east = next(pid for pid, text in nodes(out).items() if "--name east " in text)
        os.kill(east, signal.SIGKILL)
        (tmp_path / "slow").unlink()
        _, errors = run.communicate(timeout=LIMIT_S)
    assert run.returncode == 0, errors
    first, *_, last = metrics(out)
    assert (first["quorum"], "away" in first) == ({"east": 1, "west": 1}, False)
    assert (last["quorum"], last["away"]) == ({"west": 2}, {"a": "west"})
    assert summary(out)["missed_rounds"]["a"] == 1
    parents = [row.parent for row in read_node_table(out / "nodes.csv") if row.node == "a"]
    assert (parents[0], parents[-1]) == ("east", "west")
    events = [json.loads(line) for line in (out / "events.jsonl").read_text().splitlines()]
    assert [(event["node"], event["what"]) for event in events if "moved" in event["what"]] == [
        ("a", "has moved from east to west")
    ]


ROUNDS = 60

THREE_EDGES = f"""
model: mlp
data: {{dataset: digits, partition: {{kind: disjoint}}}}
algorithm: {{name: ef-muon, rounds: {ROUNDS}, edge_steps: 5}}
quorum: {{heartbeat: 4}}
failover: {{after: 3}}
allowed_edges: {{e-1: [west, east]}}
notify: cat >> notified
hosts: {{pis: [e-0, e-1, n-0, n-1, w-0, w-1]}}
cloud: {{address: PORT}}
edges:
- {{name: east, address: PORT, devices: [e-0, e-1]}}
- {{name: north, address: PORT, devices: [n-0, n-1]}}
- {{name: west, address: PORT, devices: [w-0, w-1]}}
"""

AWAY = {"e-0": "north", "e-1": "west"}
AT_HOME = {"east": 2, "north": 2, "west": 2}


def run_undisturbed(site):
    """Return the summary of the site's topology in one process, without failover."""
    out = site.folder / "undisturbed"
    keys = ("--set=runtime=memory", "--set=failover=null", "--set=task=classification")
    done = hierfl("run", "t.yaml", *keys, f"--out={out}", cwd=site.folder, timeout=WAIT_S)
    assert done.returncode == 0, done.stderr
    return summary(out)


@slow
@pytest.mark.parametrize("fault", ["killed", "restarted", "stopped", "cut off"])
@side_by_side
def test_the_devices_of_a_lost_edge_vote_at_the_others(site, fault):
    site.configure(THREE_EDGES)
    cable, through_cable = site.lay_cable("cloud")
    site.start("cloud", "north", "west", "pis")
    site.start("east", options=[through_cable])
    site.wait_for_round(lambda line: line["round"] >= ROUNDS // 3)
    if fault == "stopped":
        site.send("east", signal.SIGSTOP)
    elif fault == "cut off":
        cable.cut()
    else:
        site.kill("east")
    site.wait_for_round(lambda line: line.get("away") == AWAY)
    if fault == "killed":
        with site.halted():
            site.wait(lambda: "e-1 has moved from east to west" in site.read("notified"))
            assert "at west" in hierfl("status", str(site.run)).stdout
    else:
        if fault == "restarted":
            site.restart("east")
        elif fault == "stopped":
            site.send("east", signal.SIGCONT)
        cable.mend()
        site.wait_for_round(lambda line: line["quorum"] == AT_HOME)
    site.finish()

    lines = metrics(site.run)
    assert all(sum(line["quorum"].values()) <= 6 for line in lines)
    assert lines[-1]["quorum"] == ({"north": 3, "west": 3} if fault == "killed" else AT_HOME)
    there_and_back = ["has moved from east to west", "has moved from west to east"]
    assert site.list_moves("e-1") == there_and_back[: 1 if fault == "killed" else 2]
    assert "e-1" in (site.run / "report.html").read_text()
    undisturbed = run_undisturbed(site)
    print(f"accuracy {summary(site.run)['accuracy']}, undisturbed {undisturbed['accuracy']}")
    assert summary(site.run)["accuracy"] >= undisturbed["accuracy"] - 0.02
    site.check_replay()


TWO_EDGES = """
model: mlp
data: {dataset: "tiny:load"}
quorum: {heartbeat: 4}
cloud: {address: PORT}
edges:
- {name: east, address: PORT, devices: [a, b]}
- {name: west, address: PORT, devices: [c]}
"""


@slow
@side_by_side
def test_quick_restarts_move_nobody_and_keep_the_hash(site):
    site.configure(
        f"{TWO_EDGES}algorithm: {{name: ef-muon, rounds: 30, edge_steps: 4}}\n"
        "failover: {after: 120}\nhosts: {pis: [a, b, c]}"
    )
    site.start("cloud", "east", "west", "pis")
    for name in ("east", "cloud"):
        site.wait_for_round(lambda line: True)
        site.kill(name)
        site.start(name)
    site.finish()
    undisturbed = run_undisturbed(site)
    assert summary(site.run)["model_sha256"] == undisturbed["model_sha256"]


@slow
@side_by_side
def test_a_round_begins_again_if_the_only_edge_with_devices_is_lost(site):
    """The cloud is restarted too, while an edge is dead and its devices are away."""
    site.configure(
        f"{TWO_EDGES}algorithm: {{name: dc-hier-signsgd, rounds: 50, edge_steps: 4}}\n"
        "failover: {after: 3}\nhosts: {pis: [a, b, c]}"
    )
    site.start("cloud", "east", "west", "pis")
    site.wait_for_round(lambda line: True)
    site.kill("east")
    site.wait_for_round(lambda line: line["quorum"] == {"west": 3})
    site.kill("cloud")
    site.start("cloud")
    site.wait_for_round(lambda line: line["quorum"] == {"west": 3})
    site.kill("west")
    site.start("east")
    site.wait_for_round(lambda line: line["quorum"] == {"east": 3})
    site.finish()
    assert [line["round"] for line in metrics(site.run)] == [*range(1, 51)]
    assert "begins again" in site.read("cloud.log") + site.read("run/logs/cloud.log")
    site.check_replay()


@slow
@side_by_side
def test_a_device_that_alone_cannot_reach_its_edge_stays_away_until_it_can(site):
    site.configure(
        f"{TWO_EDGES}algorithm: {{name: tally-corrected, rounds: 50, edge_steps: 4}}\n"
        "failover: {after: 3}\nhosts: {pis: [b, c]}"
    )
    cable, through_cable = site.lay_cable("east")
    site.start("cloud", "east", "west", "pis")
    site.start("a", options=[through_cable])
    site.wait_for_round(lambda line: True)
    cable.cut()
    for _ in range(3):
        site.wait_for_round(lambda line: line["quorum"] == {"east": 1, "west": 2})
    cable.mend()
    site.wait_for_round(lambda line: line["quorum"] == {"east": 2, "west": 1})
    site.finish()
    assert site.list_moves("a") == ["has moved from east to west", "has moved from west to east"]
    site.check_replay()


@slow
@side_by_side
def test_an_edge_whose_disk_fails_releases_its_devices(site):
    site.configure(
        f"{TWO_EDGES}algorithm: {{rounds: 30, edge_steps: 4}}\n"
        "failover: {after: 3}\nhosts: {pis: [a, b, c]}"
    )
    site.start("cloud", "west", "pis")
    site.start("east", options=["--state=card"])
    site.wait_for_round(lambda line: True)
    site.send("east", signal.SIGSTOP)
    (site.folder / "card").rename(site.folder / "dead-card")
    (site.folder / "card").touch()
    site.send("east", signal.SIGCONT)
    site.wait_for_round(lambda line: line["quorum"] == {"west": 3})
    assert "takes no part until it is started again" in site.read("east.log")
    site.kill("east")
    site.finish()


@slow
@side_by_side
def test_devices_move_within_their_region(site):
    site.configure(
        """
model: mlp
data: {dataset: "tiny:load"}
algorithm: {name: ef-muon, rounds: 20, edge_steps: 3}
failover: {after: 3}
hosts: {pis: [a, b, c]}
cloud: {address: PORT}
edges:
- {name: town, address: PORT, rounds: 2, edges: [
   {name: east, address: PORT, devices: [a]}, {name: west, address: PORT, devices: [b]}]}
- {name: farm, address: PORT, devices: [c]}
"""
    )
    site.start("cloud", "town", "farm", "east", "west", "pis")
    site.wait_for_round(lambda line: True)
    site.kill("east")
    site.wait_for_round(lambda line: line.get("away") == {"a": "west"})
    site.finish(devices=["c"])
    assert site.read_model_hash("a") == site.read_model_hash("west")  # as the region has sent it
    assert metrics(site.run)[-1]["quorum"] == {"town": 2, "farm": 1}
    site.check_replay()


NEAR_THE_END = """
model: linear
data: {dataset: "tiny:load"}
quorum: {edges: 0.5}
cloud: {address: PORT}
"""

EAST_AND_WEST = (
    "[{name: east, address: PORT, devices: [a]}, {name: west, address: PORT, devices: [b]}]"
)
TREES = {
    "cloud": EAST_AND_WEST,
    "region": f"[{{name: town, address: PORT, edges: {EAST_AND_WEST}}}]",
}


def lose_west(site, parent, keys="", rounds=20):
    """Start all nodes, and kill west after a round in which it has taken part."""
    algorithm = f"algorithm: {{name: ef-muon, rounds: {rounds}, edge_steps: 3}}\n"
    site.configure(f"{NEAR_THE_END}{algorithm}{keys}edges: {TREES[parent]}")
    site.start("cloud", *site.config.tree.names_below("cloud"))
    site.wait_for_round(lambda line: "absent" not in line)
    with site.halted():
        site.kill("west")


def list_model_warnings(site):
    return [line for line in summary(site.run).get("warnings", []) if "final model" in line]


@slow
@pytest.mark.parametrize("parent", TREES)
@side_by_side
def test_the_final_model_waits_for_the_device_of_a_lost_edge(site, parent):
    lose_west(site, parent, "failover: {after: 10}\n")
    site.finish()
    assert not list_model_warnings(site)
    site.check_replay()


@slow
@pytest.mark.parametrize("parent", TREES)
@side_by_side
def test_an_early_stop_waits_for_the_device_of_a_lost_edge(site, parent):
    evaluate = "evaluate: {at: devices, every: 15, metric: loss, stop_at: 10}\n"
    lose_west(site, parent, "failover: {after: 10}\n" + evaluate, rounds=60)
    site.finish()
    assert len(metrics(site.run)) < 60 and not list_model_warnings(site)
    site.check_replay()


@slow
@pytest.mark.parametrize("parent", TREES)
@side_by_side
def test_without_failover_the_result_names_the_device_of_a_lost_edge(site, parent):
    lose_west(site, parent)
    site.kill("b")  # it would call its edge until `round_timeout`
    site.finish(devices=["a"])
    (warning,) = list_model_warnings(site)
    assert warning.startswith("b had not received") and warning in site.read("cloud.log")


def write_own_data(folder, classes_by_device):
    """Give each device a table in which the column `x` tells its classes apart."""
    for device, classes in classes_by_device.items():
        rows = [f"{label + row / 100},c{label}" for row in range(30) for label in classes]
        (folder / "data" / device).mkdir(parents=True)
        (folder / "data" / device / "rows.csv").write_text("\n".join(["x,label", *rows]))


@slow
@side_by_side
def test_the_next_run_has_the_devices_and_classes_of_an_edge_that_is_still_dead(site):
    write_own_data(site.folder, {"a": [0, 1], "b": [1, 2], "c": [3, 4]})
    site.configure(
        """
model: mlp
data: {dataset: {csv: {files: rows.csv, target: label}}, root: "data/{name}",
       partition: {kind: own}, validation: 0.2}
algorithm: {name: ef-muon, rounds: 30, edge_steps: 3}
evaluate: {keep_best: false}
repeat: {every: 1s}
failover: {after: 3}
hosts: {pis: [a, b, c]}
cloud: {address: PORT}
edges:
- {name: east, address: PORT, devices: [a, b]}
- {name: west, address: PORT, devices: [c]}
"""
    )
    site.start("cloud", "east", "west", "pis")
    site.run = site.folder / "run" / "1"
    site.wait_for_round(lambda line: True)
    site.kill("east")
    (site.folder / "slow").unlink()
    site.run = site.folder / "run" / "2"
    site.wait((site.run / "summary.json").exists)
    assert metrics(site.run)[-1]["quorum"] == {"west": 3}
    facts = json.loads((site.run / "facts.json").read_text())
    assert facts["labels"] == ["c0", "c1", "c2", "c3", "c4"]
    first_facts = json.loads((site.folder / "run" / "1" / "facts.json").read_text())
    assert facts["examples"] == first_facts["examples"]


@slow
@side_by_side
def test_planned_moves_give_the_same_bits_in_processes_and_in_memory(site):
    site.configure(
        f"{TWO_EDGES}algorithm: {{name: ef-muon, rounds: 20, edge_steps: 3}}\n"
        "mobility: commuters:choose_edge\nhosts: {pis: [a, b, c]}"
    )
    site.start("cloud", "east", "west", "pis")
    site.finish()
    assert any("away" in line for line in metrics(site.run))
    in_memory = run_undisturbed(site)
    assert summary(site.run)["model_sha256"] == in_memory["model_sha256"]
    site.check_replay()
