"""Whoever is killed, at whatever moment: what comes out is what would have come out."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.nodes.harness import (
    TINY_DATA,
    hierfl,
    kill_all,
    metrics,
    nodes,
    started,
    summary,
)
from tests.support.nodes.killed_run import run_sabotaged
from tests.support.waiting.events import line_with

pytestmark = pytest.mark.system

SETS = [
    *TINY_DATA,
    "model=mlp",
    "algorithm.edge_steps=4",
    "algorithm.rounds=4",
    "restart=always",
    "edges.0.devices=2",
    "edges.1.devices=1",
]
ARGUMENTS = [part for text in SETS for part in ("--set", text)]


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The hash of the run in which nothing happens."""
    out = tmp_path_factory.mktemp("undisturbed") / "run"
    done = hierfl("run", *ARGUMENTS, "--set", "runtime=memory", "--out", str(out))
    assert done.returncode == 0, done.stderr
    return str(summary(out)["model_sha256"])


# Where each moment is seen: a node, and the Nth call of a function in it, counted from the start of
# its process. East has 2 devices; a round has 4 steps.
MOMENTS = {
    "within a step": ("east", "hierfl.edge.voting:VotingRound._count_ballot@11:after"),
    "between majority and tally": ("east", "hierfl.numerics.tally:MajorityTally.add@7:before"),
    # The eighth stores the measured rate. Before it, a device need not have connected yet; later
    # ones may come from the thread that evaluates, which the rounds do not wait for.
    "while the cloud writes": ("cloud", "os:fsync@8:before"),
    "between rounds": ("cloud", "hierfl.cloud.training:CloudTraining._on_round_trained@2:after"),
}
VICTIMS = {"device": "east-1", "edge": "east", "cloud": "cloud"}

# Moments in the life of the node itself.
OWN = {
    ("device", "before hello"): ("east-1", "hierfl.link.frames:encode_hello@1:before"),
    ("edge", "before hello"): ("east", "hierfl.link.frames:encode_hello@1:before"),
    ("cloud", "before hello"): ("cloud", "hierfl.link.link_grid:LinkGrid.start_listening@1:after"),
    ("device", "with its vote unsent"): (
        "west-0",
        "hierfl.clients.device:TrainingDevice._compute_ballot@7:after",
    ),
    ("device", "while it writes"): ("east-0", "os:fsync@5:before"),
    ("device", "at the new base"): (
        "west-0",
        "hierfl.clients.device:TrainingDevice.apply_base@3:after",
    ),
    ("edge", "after its last decision"): (
        "west",
        "hierfl.edge.voting:VotingRound.make_report@2:after",
    ),
    ("edge", "while it writes"): ("west", "os:fsync@5:before"),
    ("edge", "before its devices are at the base"): (
        "east",
        "hierfl.rounds.coordinator:RoundCoordinator.make_base_messages@3:before",
    ),
    ("cloud", "before its edges are at the base"): (
        "cloud",
        "hierfl.rounds.coordinator:RoundCoordinator.make_base_messages@3:before",
    ),
    ("cloud", "at the end"): (
        "cloud",
        "hierfl.cloud.strategy:HierarchicalStrategy.finish@1:before",
    ),
}

TABLE = {
    (kind, moment): (*where, victim)
    for kind, victim in VICTIMS.items()
    for moment, where in MOMENTS.items()
} | {case: (*where, where[0]) for case, where in OWN.items()}


OFTEN = {
    (kind, moment)
    for i, kind in enumerate(VICTIMS)
    for j, moment in enumerate(MOMENTS)
    if (i + j) % 2 == 0
}
"""Every kind of node and every moment is in it; the rest of the table is in the slower tiers."""

CASES = [
    pytest.param(
        case,
        id="-".join(case).replace(" ", "_"),
        marks=[] if case in OFTEN or case[1] == "before hello" else [pytest.mark.slow],
    )
    for case in TABLE
]


@pytest.mark.some(1)
@pytest.mark.parametrize("case", CASES)
def test_a_kill_at_any_moment_changes_no_bit(
    case: tuple[str, str], undisturbed: str, tmp_path: Path
) -> None:
    run_sabotaged(tmp_path, TABLE[case], SETS)
    assert summary(tmp_path)["model_sha256"] == undisturbed
    assert [line["round"] for line in metrics(tmp_path)] == [1, 2, 3, 4]
    if case[1] != "before hello":
        assert summary(tmp_path)["faults"]["restarts"] == 1
    assert not nodes(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    "moment",
    [
        "hierfl.cloud.run_writer:write_summary@1:before",
        "hierfl.link.link_grid:LinkGrid._close@1:before",
    ],
)
def test_a_cloud_that_is_killed_after_its_last_round_has_finished_the_run(
    moment: str, undisturbed: str, tmp_path: Path
) -> None:
    """Its edges do not know yet that the run is over."""
    run_sabotaged(tmp_path, ("cloud", moment, "cloud"), SETS)
    assert summary(tmp_path)["model_sha256"] == undisturbed
    assert (tmp_path / "report.html").exists()
    assert not nodes(tmp_path)


@pytest.mark.slow
def test_a_whole_tree_that_was_killed_goes_on(undisturbed: str, tmp_path: Path) -> None:
    out = tmp_path / "run"
    with started("run", *ARGUMENTS, "--out", str(out)) as run:
        line_with(run, "round 2/")
        kill_all(run, out)
    assert not (out / "summary.json").exists()
    refused = hierfl("run", *ARGUMENTS, "--out", str(out))
    assert refused.returncode == 2 and "unfinished run" in refused.stderr
    done = hierfl("run", "--resume", "--out", str(out))
    assert done.returncode == 0, done.stderr
    assert summary(out)["model_sha256"] == undisturbed
    assert [line["round"] for line in metrics(out)] == [1, 2, 3, 4]
