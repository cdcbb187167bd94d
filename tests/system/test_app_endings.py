"""However and whenever the run of a Flower app ends, it says so truly, and its advice works."""

from __future__ import annotations

import os
import re
import shlex
import signal
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from hierfl import load_node_state
from tests.support.apps import ending_app
from tests.support.apps.ending_app import FAULTY_ROUND, ROUNDS
from tests.support.apps.flower_apps import write_app
from tests.support.machines.small_disk import mount_disk
from tests.support.nodes.harness import hierfl, metrics, nodes, started, summary
from tests.support.waiting.events import LIMIT_S, wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(4 * LIMIT_S)]

SHORT_RETRIES = "\nfrom hierfl.process import retry\nretry.RETRY_TIMEOUT_S = 1\n"
SOURCE = Path(ending_app.__file__).read_text() + SHORT_RETRIES
RUN = ["flower", "run", "app", "--nodes=2", "--set=restart=never"]

SAVED_ROUNDS = {"before": 0, "during": FAULTY_ROUND - 1, "after": ROUNDS}
CODES_AND_CAUSES = {
    "ctrl-c": (130, "interrupted"),
    "kill": (1, "node-1 ended with signal SIGKILL"),
    "server": (1, "the ServerApp failed: ValueError: a bug of the server"),
    "client": (1, "ValueError: a bug of the client"),
    "disk": (1, "No space left on device"),
}


def end_run(folder, out, command, way, moment, disk=None):
    """Return the exit code and the error output of a run that ends early, and remove the cause."""
    waits = way not in ("server", "client")
    (folder / "fault").write_text(f"{'wait' if waits else way} {moment}")
    with started(*command, cwd=folder) as run:
        if waits:
            wait_until((folder / "waiting").exists)
        if way == "ctrl-c":
            run.send_signal(signal.SIGINT)
        elif way == "kill":
            (pid,) = (pid for pid, line in nodes(out).items() if "--name node-1 " in line)
            os.kill(pid, signal.SIGKILL)
        elif way == "disk":
            disk.fill()
            (folder / "fault").write_text("")
        _, said = run.communicate(timeout=LIMIT_S)
    (folder / "fault").unlink()
    if disk:
        disk.make_room()
    assert not nodes(out) and not (out / "summary.json").exists()
    return run.returncode, said


def follow_advice(folder, command, said):
    """Run the command that a message advises; return the rounds that the nodes train in it."""
    for mark in folder.glob("trained-*"):
        mark.unlink()
    if "repeat your command." not in said:
        (advised,) = re.findall(r"hierfl (.*--resume.*)", said)
        command = shlex.split(advised)
    done = hierfl(*command, cwd=folder)
    assert done.returncode == 0, done.stdout + done.stderr
    return sorted(int(mark.name.partition("-")[2]) for mark in folder.glob("trained-*"))


def check_undisturbed_result(out):
    sums = np.cumsum(range(1, ROUNDS + 1))
    np.testing.assert_allclose(load_file(out / "app-model.safetensors")["w"], sums[-1], rtol=1e-6)
    assert [line["server_mean"] for line in metrics(out)] == pytest.approx(sums)
    assert [load_node_state(out, f"node-{n}")["own"]["rounds"] for n in (0, 1)] == [ROUNDS] * 2
    assert not summary(out).get("warnings")


@pytest.mark.parametrize(
    "moment",
    ["during", *(pytest.param(name, marks=pytest.mark.medium) for name in ("before", "after"))],
)
@pytest.mark.parametrize("way", CODES_AND_CAUSES)
def test_each_ending_says_what_is_saved_and_how_to_go_on(tmp_path, way, moment):
    write_app(tmp_path / "app", SOURCE)
    out = tmp_path / "a disk" / "run"
    out.parent.mkdir()
    command = [*RUN, f"--out={out}"]
    with mount_disk(out.parent, "40m") if way == "disk" else nullcontext() as disk:
        code, said = end_run(tmp_path, out, command, way, moment, disk)
        expected_code, cause = CODES_AND_CAUSES[way]
        if (way, moment) == ("client", "before"):
            expected_code = 2  # the app cannot be imported
        assert code == expected_code and cause in said and "Traceback" not in said, said
        saved = SAVED_ROUNDS[moment]
        assert (f"{saved} rounds are saved in {out}." if saved else "No round is saved.") in said
        assert follow_advice(tmp_path, command, said) == [*range(saved + 1, ROUNDS + 1)]
        check_undisturbed_result(out)


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["during", "after"])
@pytest.mark.parametrize("edge_mode", ["relay", "average"])
def test_corrected_nodes_go_on_behind_an_edge_with_compression(tmp_path, edge_mode, moment):
    write_app(tmp_path / "app", SOURCE)
    out = tmp_path / "run"
    command = [*RUN, f"--out={out}", "--edges=1", f"--edge-mode={edge_mode}", "--compress"]
    code, said = end_run(tmp_path, out, command, "client", moment)
    assert code == 1 and "a bug of the client" in said and "--exact-array" not in said, said
    assert follow_advice(tmp_path, command, said) == [*range(SAVED_ROUNDS[moment] + 1, ROUNDS + 1)]
    check_undisturbed_result(out)


@pytest.mark.medium
@pytest.mark.parametrize("node_count", [2, pytest.param(6, marks=pytest.mark.slow)])
def test_sampled_nodes_that_never_train_fail_the_run_and_cost_no_round(tmp_path, node_count):
    """Two nodes have soon both failed; of six, some are never asked."""
    source = SOURCE.replace("FedAvg()", "FedAvg(fraction_train=0.1, min_train_nodes=1)")
    source = source.replace("number == FAULTY_ROUND:", "number:")
    write_app(
        tmp_path / "app", source.replace('context.state["own"]', "MetricRecord({'rounds': 0})")
    )
    out = tmp_path / "run"
    command = ["flower", "run", "app", f"--nodes={node_count}", f"--out={out}"]
    code, said = end_run(tmp_path, out, command, "client", "during")
    assert code == 1 and "a bug of the client" in said and "No round is saved." in said, said
    assert follow_advice(tmp_path, command, said) == [*range(1, ROUNDS + 1)]
    assert len(metrics(out)) == ROUNDS and not summary(out).get("warnings")


@pytest.mark.medium
def test_corrected_nodes_train_again_if_their_model_has_failed_the_evaluation(tmp_path):
    spoil = "number += np.nan if has_fault('client during') else 0"
    source = SOURCE.replace('meet_fault("client", "during")', spoil)
    check = "np.asarray_chkfinite(arrays['w'].numpy())"
    write_app(
        tmp_path / "app", source.replace("if number == FAULTY_ROUND - 1:", f"if {check}.size:")
    )
    out = tmp_path / "run"
    code, said = end_run(tmp_path, out, [*RUN, f"--out={out}"], "client", "during")
    assert code == 1 and "infs or NaNs" in said and "2 rounds are saved" in said, said
    assert follow_advice(tmp_path, [], said) == [FAULTY_ROUND, ROUNDS]
    check_undisturbed_result(out)


@pytest.mark.medium
def test_a_result_keeps_that_a_server_app_has_not_replayed_and_has_other_code(tmp_path):
    write_app(tmp_path / "app", SOURCE)
    out = tmp_path / "run"
    _, said = end_run(tmp_path, out, [*RUN, f"--out={out}"], "server", "during")
    (tmp_path / "app" / "parts.py").write_text(SOURCE.replace("np.zeros", "np.ones"))
    assert follow_advice(tmp_path, [], said) == [*range(1, ROUNDS + 1)]
    restart, code = summary(out)["warnings"]
    assert (
        "starts again at round 1" in restart and "context.state" in restart and "node-0" in restart
    )
    assert code.startswith("the code has changed since this run began (parts.py)")
    assert summary(out)["faults"]["lost"] == 2
