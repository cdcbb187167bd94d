"""The devices of a Flower app keep their personal layers, whichever node is killed."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from hierfl import load_node_state
from tests.released.history import unpack_release
from tests.support.apps import personal_app, secagg_app
from tests.support.apps.flower_apps import write_app
from tests.support.apps.personal_app import ROUNDS
from tests.support.nodes.failover_site import WAIT_S, open_site
from tests.support.nodes.harness import hierfl, nodes, started, summary
from tests.support.waiting.events import wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(4 * WAIT_S)]

SOURCE = Path(personal_app.__file__).read_text()
OLDER_SOURCE = f"{SOURCE}\nclient = older_client\nserver = older_server\n"
ONE_EDGE = "edges: [{name: east, address: PORT, devices: [a, b]}]"


def hold(folder, *numbers):
    for number in numbers:
        (folder / f"hold-{number}").touch()


def wait_for_round(folder, number):
    wait_until(
        lambda: all((folder / f"trained-{partition}-{number}").exists() for partition in (0, 1)),
        WAIT_S,
    )


def read_results(folder):
    names = ("shared", "personal-0", "personal-1")
    return [json.loads((folder / f"{name}.json").read_text()) for name in names]


def train_without_flower():
    shared = personal_app.FIRST_SHARED
    heads = [personal_app.FIRST_HEAD] * 2
    for number in range(1, ROUNDS + 1):
        steps = [
            personal_app.take_step(shared, heads[partition], partition, number)
            for partition in (0, 1)
        ]
        shared = np.mean([layer for layer, _ in steps], axis=0)
        heads = [head for _, head in steps]
    return shared, heads


@pytest.mark.medium
def test_personal_layers_end_with_the_same_bits_after_kills_and_ctrl_c(tmp_path):
    write_app(tmp_path / "app", SOURCE)
    (tmp_path / "t.yaml").write_text(
        "app: {path: app, edge_mode: relay}\nrestart: always\n"
        "edges: [{name: east, devices: [a, b]}]"
    )
    done = hierfl("run", "t.yaml", "--out=calm", cwd=tmp_path, timeout=WAIT_S)
    assert done.returncode == 0, done.stderr
    undisturbed = read_results(tmp_path)
    shared, heads = train_without_flower()
    np.testing.assert_allclose(undisturbed[0], shared)
    np.testing.assert_allclose([node_state["head"] for node_state in undisturbed[1:]], heads)
    for file in [*tmp_path.glob("trained-*"), *tmp_path.glob("*.json")]:
        file.unlink()

    out = tmp_path / "run"
    victims = {2: "--name b ", 4: "--name east ", 5: " cloud "}
    hold(tmp_path, *victims, 7)
    with started("run", "t.yaml", f"--out={out}", cwd=tmp_path) as run:
        for number, words in victims.items():
            wait_for_round(tmp_path, number)
            (pid,) = (pid for pid, line in nodes(out).items() if words in line)
            os.kill(pid, signal.SIGKILL)
            (tmp_path / f"hold-{number}").unlink()
        wait_for_round(tmp_path, 7)
        run.send_signal(signal.SIGINT)
        run.communicate(timeout=WAIT_S)
    (tmp_path / "hold-7").unlink()
    done = hierfl("run", "--resume", f"--out={out}", cwd=tmp_path, timeout=WAIT_S)
    assert "the run continues at round" in done.stdout, done.stdout + done.stderr
    assert read_results(tmp_path) == undisturbed
    assert summary(out)["faults"]["lost"] == 0
    assert len([*out.rglob("*.state")]) == 2

    # The saved model and each node's state give the score that the node has reported.
    (saved,) = load_file(out / "app-model.safetensors").values()
    scores = []
    for device, name in enumerate("ab"):
        (head,) = load_node_state(out, name)["head"].to_numpy_ndarrays()
        scores.append(personal_app.compute_score(saved, head, device))
        assert scores[-1] == float((tmp_path / f"score-{device}.txt").read_text())
    assert summary(out)["mse"] == pytest.approx(np.mean(scores))


@pytest.mark.slow(cases=None)
@pytest.mark.parametrize("options", [[], ["--edges=1", "--edge-mode=relay"]])
def test_an_interrupted_round_of_secure_aggregation_begins_with_new_keys(tmp_path, options):
    write_app(tmp_path / "app", Path(secagg_app.__file__).read_text())
    (tmp_path / "hold").touch()
    with started("flower", "run", "app", "--nodes=3", "--out=run", *options, cwd=tmp_path) as run:
        wait_until((tmp_path / "held").exists, WAIT_S)
        run.send_signal(signal.SIGINT)
        run.communicate(timeout=WAIT_S)
    (tmp_path / "hold").unlink()
    done = hierfl("flower", "run", "--resume", "--out=run", cwd=tmp_path, timeout=WAIT_S)
    assert "continues at round 2" in done.stdout and not done.returncode, done.stdout + done.stderr
    (model,) = load_file(tmp_path / "run/app-model.safetensors").values()
    np.testing.assert_allclose(model, 1 + 2 + 3, atol=0.01)
    states = [file.read_bytes() for file in tmp_path.rglob("*.state")]
    assert len(states) == 3 and not any(b"secagg" in state for state in states)


@pytest.fixture
def site(tmp_path):
    with open_site(tmp_path) as site:
        yield site


def start(site, app, tree=ONE_EDGE, source=SOURCE, held=()):
    write_app(site.folder / "app", source)
    site.configure(f"app: {{path: app, {app}}}\ncloud: {{address: PORT}}\n{tree}", task=None)
    hold(site.folder, *held)
    site.start(*site.config.tree.roles)


def restart_in_round(site, number, *names, meanwhile=lambda: None):
    wait_for_round(site.folder, number)
    site.kill(*names)
    meanwhile()
    (site.folder / f"hold-{number}").unlink()
    site.start(*names)


def finish(site):
    """Wait for the end of the run, and return the number of lost states."""
    assert site.running["cloud"].wait(WAIT_S) == 0, site.read("cloud.log")
    return summary(site.run)["faults"]["lost"]


WAYS = {
    "no-edges": ("", "edges: [{name: a}, {name: b}]", SOURCE, 1),
    "older-interface": ("", ONE_EDGE, OLDER_SOURCE, 1),
    "failover": ("", f"failover: {{after: 60}}\n{ONE_EDGE}", SOURCE, 1),
    "compressed-mean": ("edge_mode: average, compress: true", ONE_EDGE, SOURCE, 1),
    "rounds-of-region-and-edge": (
        "edge_rounds: 2, one_bit: true",
        f"edges: [{{name: land, address: PORT, rounds: 2, {ONE_EDGE}}}]",
        SOURCE,
        4,
    ),
}


@pytest.mark.slow(cases=2)
@pytest.mark.parametrize("way", WAYS)
def test_each_round_counts_once(site, way):
    app, tree, source, steps = WAYS[way]
    start(site, app, tree, source, held=[2 * steps, 4 * steps, 6 * steps])

    def forget_last_batch():
        # Train and evaluate of five rounds are over; a power cut may lose the last one.
        (site.run / "checkpoints/replies/000010.replies").unlink(missing_ok=True)

    restart_in_round(site, 2 * steps, "a", "b")
    restart_in_round(site, 4 * steps, site.config.tree.parent_of("a"))
    restart_in_round(site, 6 * steps, "cloud", meanwhile=forget_last_batch)
    assert finish(site) == 0
    for personal in read_results(site.folder)[1:]:
        assert personal["rounds"] == [*range(1, ROUNDS * steps + 1)]
        assert personal["evaluations"] == ROUNDS - 1


@pytest.mark.slow
def test_a_resumed_run_of_release_0_9_says_that_its_states_are_lost(tmp_path, tmp_path_factory):
    write_app(tmp_path / "app", SOURCE)
    hold(tmp_path, 3)
    python = unpack_release("d77c58e0", tmp_path_factory).python
    command = [python, "-m", "hierfl", "flower", "run", "app", "--nodes=2", "--out=run"]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": ""}) as run:
        try:
            wait_for_round(tmp_path, 3)
        finally:
            run.terminate()
    (tmp_path / "hold-3").unlink()
    done = hierfl("run", "--resume", "--out=run", cwd=tmp_path, timeout=WAIT_S)
    assert "the run continues at round" in done.stdout, done.stdout + done.stderr
    assert done.stdout.count("has lost its context.state, if it had one") == 2
    assert summary(tmp_path / "run")["faults"]["lost"] == 2


@pytest.mark.slow
def test_another_card_and_a_restarted_strategy_are_reported(site):
    start(site, "edge_strategy: 'flwr.serverapp.strategy:FedAdam'", held=[3, 5])

    def replace_card():
        for file in site.folder.glob("state/*/b.*"):
            file.unlink()

    restart_in_round(site, 3, "b", meanwhile=replace_card)
    restart_in_round(site, 5, "east")
    assert finish(site) == 2
    assert "warning: b has lost its context.state" in site.read("cloud.log")
    assert "warning: east has lost the state of its strategy" in site.read("cloud.log")
