"""`hierfl deploy train` starts a run, or follows one, and ends as the run does."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from hierfl.config import make_config
from hierfl.deploy.ssh import node_failures, survey
from hierfl.deploy.ssh.train import RunProgress
from hierfl.membership.policy import can_train_without
from hierfl.runs.locks import hold_lock
from hierfl.runs.run_request import RunRequest, read_run_request, take_accepted_loss
from tests.unit.deploy.ssh.shelf import TREE, describe_model, write_file, write_program

TRAIN = ("deploy", "train", "tree.yaml")


@pytest.fixture
def play(monkeypatch) -> Callable[..., None]:
    """Takes what the cloud does: one step after each look of the watching command."""
    steps = []
    update = RunProgress.update

    def update_and_step(*arguments) -> bool:
        is_over = update(*arguments)
        if steps:
            steps.pop(0)()
        return is_over

    monkeypatch.setattr(survey, "WATCH_INTERVAL_S", 0.01)
    monkeypatch.setattr(RunProgress, "update", update_and_step)
    return lambda *given: steps.extend(given)


@pytest.fixture
def trained(shelf):
    shelf.finish_run(1, describe_model("a"))
    shelf.write_pause(1)
    return shelf


def test_a_run_is_requested_and_ends_with_its_own_summary(trained, play, hierfl) -> None:
    requests = []

    def train() -> None:
        requests.append(read_run_request(trained.runs))
        trained.finish_run(2, describe_model("b", "a"), best=0.95, warnings=["pi-2 was late"])

    play(train)
    done = hierfl(*TRAIN)
    assert requests == [RunRequest(after_run=1)] and done.code == 0
    assert "It reaches accuracy 95.00% in its best round (7)" in done.out
    assert "warning: pi-2 was late" in done.out
    assert "hierfl deploy fetch tree.yaml --out results" in done.out
    assert "/tmp" not in done.out and not trained.read_systemctl_calls("hub")
    assert read_run_request(trained.runs) is None  # so it starts no third run


def test_a_run_under_way_is_followed(trained, play, hierfl) -> None:
    run = trained.begin_run(2, 12)
    play(lambda: trained.finish_run(2, describe_model("b", "a")))
    with hold_lock(run / ".lock", "the run"):
        done = hierfl(*TRAIN)
    assert done.code == 0 and "run 2: round 12 of 40  accuracy 50.00%" in done.out
    assert not (trained.runs / ".run-request.json").exists()


def test_only_a_new_failure_ends_the_command(shelf, play, hierfl) -> None:
    run = shelf.begin_run(1)
    former = write_file(run / "logs/failure.txt", "old")
    os.utime(former, (1, 1))
    play(
        lambda: former.rename(run / "logs/former-failure.txt"),
        *[lambda: None] * 6,
        lambda: write_file(former, "log.csv is empty\nAdd rows."),
    )
    done = hierfl(*TRAIN, "--accept-loss")
    assert done.code == 1 and "the run has failed: log.csv is empty\n  Add rows." in done.err
    assert shelf.read_systemctl_calls("hub") == ["restart hierfl-cloud.service"]
    assert take_accepted_loss(shelf.runs) and not take_accepted_loss(shelf.runs)


def test_a_wrong_configuration_has_its_exit_code(shelf, play, hierfl) -> None:
    log = "error: start_from: is no model\n  Give another.\nFailed with result 'exit-code'."
    failed = {"ActiveState": "failed", "Result": "exit-code", "ExecMainStatus": 2}
    play(lambda: shelf.set_unit("hub", "hierfl-cloud", log, **failed))
    done = hierfl(*TRAIN)
    assert done.code == 2 and "start_from: is no model\n  Give another." in done.err


def test_a_score_of_an_earlier_round_names_that_round(trained, play, hierfl) -> None:
    run = trained.begin_run(2)
    trained.write_status(2, 12, figures_round=11)
    play(lambda: trained.finish_run(2, describe_model("b", "a")))
    with hold_lock(run / ".lock", "the run"):
        for command in (("deploy", "status", "tree.yaml"), ("status", str(run)), TRAIN):
            assert "accuracy 50.00% after round 11" in hierfl(*command).out


def fail_device(shelf, name: str, **properties: object) -> None:
    log = "error: /srv/rows: there is no such folder\n  Copy it.\nFailed with result 'exit-code'."
    failed = {"ActiveState": "failed", "Result": "exit-code", "ExecMainStatus": 2}
    shelf.set_unit(name, f"hierfl-device@{name}", log, **failed | properties)


@pytest.fixture
def hurried(play, monkeypatch) -> None:
    monkeypatch.setattr(node_failures, "ASKING_INTERVAL_S", 0.01)


def test_a_needed_device_that_fails_again_ends_the_command(shelf, hurried, hierfl) -> None:
    shelf.run_once_only()
    fail_device(shelf, "pi-2")
    with hold_lock(shelf.begin_run(".") / ".lock", "the run"):
        done = hierfl(*TRAIN)
    assert done.code == 2
    assert "since pi-2 failed: /srv/rows: there is no such folder\n  Copy it." in done.err
    assert shelf.read_systemctl_calls("pi-2") == ["start hierfl-device@pi-2.service"]


def test_fresh_starts_a_failed_device_between_two_runs(trained, play, hierfl) -> None:
    fail_device(trained, "pi-2")
    play(lambda: trained.finish_run(2, describe_model("b", "a")))
    hierfl(*TRAIN, "--fresh")
    assert trained.read_systemctl_calls("pi-2") == ["start hierfl-device@pi-2.service"]


def test_the_devices_of_a_failed_edge_count_at_their_next_edge() -> None:
    edges = [{"name": "east", "devices": ["a"]}, {"name": "west", "devices": ["b"]}]
    config = make_config({"edges": edges, "failover": {"after": 5}})
    assert can_train_without(config, {"east", "b"})
    assert not can_train_without(config, {"a", "b"})


def test_a_device_that_keeps_failing_ends_the_command(shelf, hurried, hierfl) -> None:
    shelf.run_once_only()
    fail_device(shelf, "pi-2", ActiveState="activating", SubState="auto-restart", ExecMainStatus=1)
    count_restart = 'echo >> "$PI/restarts"; echo "NRestarts=$(wc -l < "$PI/restarts")"'
    write_program(
        shelf.folder / "pi-2/bin/systemctl",
        f'{shelf.folder}/bin/systemctl "$@"\ncase "$*" in *NRestarts*) {count_restart} ;; esac',
    )
    with hold_lock(shelf.begin_run(".") / ".lock", "the run"):
        done = hierfl(*TRAIN)
    assert done.code == 1 and "since pi-2 failed: /srv/rows" in done.err


def test_a_device_that_the_run_can_spare_is_only_named(shelf, hurried, hierfl, monkeypatch) -> None:
    print_once = RunProgress._print_once

    def finish_after_the_line(progress: RunProgress, line: str) -> None:
        print_once(progress, line)
        if "pi-2 failed" in line:
            shelf.finish_run(1, describe_model("a"))

    monkeypatch.setattr(RunProgress, "_print_once", finish_after_the_line)
    fail_device(shelf, "pi-2")
    run = shelf.begin_run(1)
    shelf.write_status(1, 3, absent={"pi-2": ""})
    with hold_lock(run / ".lock", "the run"):
        done = hierfl(*TRAIN)
    assert done.code == 0
    assert "can go on, but pi-2 failed: /srv/rows: there is no such folder\n  Copy it." in done.out


def test_ctrl_c_stops_only_the_watching(trained, play, hierfl) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    play(interrupt)
    done = hierfl(*TRAIN)
    assert done.code == 130 and "Only the watching has stopped" in done.err
    assert read_run_request(trained.runs) and not trained.read_systemctl_calls("hub")


def test_a_lost_connection_stops_only_the_watching(trained, play, hierfl) -> None:
    write_program(trained.folder / "hub/bin/sleep", "exit 255")
    done = hierfl(*TRAIN)
    assert done.code == 1 and "is lost, which stops only the watching" in done.err
    assert "To follow it again: hierfl deploy train tree.yaml" in done.err


def test_a_machine_with_another_release_is_named(trained, hierfl) -> None:
    trained.set_release("pi-1", "0.12.0")
    done = hierfl(*TRAIN)
    assert done.code == 2 and "hierfl 0.12.0 is on pi-1" in done.err
    assert "Upgrade: hierfl deploy train tree.yaml --apply" in done.err
    assert not (trained.runs / ".run-request.json").exists()


def test_a_stopped_cloud_is_named(trained, hierfl) -> None:
    trained.set_unit("hub", "hierfl-cloud", ActiveState="inactive")
    assert "Start the nodes: hierfl deploy start tree.yaml" in hierfl(*TRAIN).err
    assert not (trained.runs / ".run-request.json").exists()


def test_a_single_run_is_kept_when_it_is_trained_again(shelf, play, hierfl) -> None:
    shelf.run_once_only()
    shelf.finish_run(".", describe_model("a"), best=0.7)
    play(lambda: shelf.finish_run(".", describe_model("b"), best=0.8))
    done = hierfl(*TRAIN)
    assert done.code == 0 and "accuracy 80.00%" in done.out
    assert "a0000" in (shelf.runs.with_name("site.earlier-1") / "best.safetensors").read_text()
    assert shelf.read_systemctl_calls("pi-2") == [
        "stop hierfl-device@pi-2.service",
        "enable --quiet hierfl-device@pi-2.service",
        "start hierfl-device@pi-2.service",
    ]


@pytest.mark.parametrize(
    ("run", "aside", "next_run"), [(".", "site.earlier-1", "."), (1, "site/1", 2)]
)
def test_an_unfinished_run_is_set_aside_whole(shelf, play, hierfl, run, aside, next_run) -> None:
    if run == ".":
        shelf.run_once_only()
    write_file(shelf.begin_run(run, 12) / "checkpoints/cloud.12.state", "so far")
    shelf.set_unit("hub", "hierfl-cloud", ActiveState="inactive")  # the owner has stopped it

    def train() -> None:
        assert [path.name for path in (shelf.runs / str(next_run)).glob("[!.]*")] == []
        shelf.finish_run(next_run, describe_model("b"), best=0.8)

    systemctl = shelf.folder / "bin/systemctl"
    start = 'if [ "$1" = start ]; then sed -i s/inactive/active/ "$PI"/systemd/*; fi'
    write_program(systemctl, f"{start}\n{systemctl.read_text()}")
    play(train)
    done = hierfl(*TRAIN, "--fresh")
    assert done.code == 0 and "accuracy 80.00%" in done.out
    assert f"The last run stays in {shelf.runs.parent / aside} on hub" in done.out
    assert (shelf.runs.parent / aside / "checkpoints/cloud.12.state").read_text() == "so far"


def test_a_device_that_has_missed_the_start_is_started(shelf, play, hierfl) -> None:
    shelf.run_once_only()
    run = shelf.begin_run(".")
    shelf.set_unit("pi-1", "hierfl-device@pi-1", ActiveState="inactive", ExecMainStatus=0)
    play(lambda: shelf.finish_run(".", describe_model("a")))
    with hold_lock(run / ".lock", "the run"):
        assert hierfl(*TRAIN).code == 0
    assert shelf.read_systemctl_calls("pi-1") == ["start hierfl-device@pi-1.service"]
    assert not shelf.read_systemctl_calls("pi-2")


@pytest.mark.parametrize(
    ("option", "difference"),
    [
        ("algorithm.lr=0.05", "algorithm.lr is 0.05, was "),
        ("quorum.step_timeout=7", "quorum.step_timeout is 7.0, was "),
        ("repeat=null", "repeat is null, was absent"),
        ("edges.hall.devices=[pi-1, pi-2, pi-3]", '"pi-3"], was ["pi-1", "pi-2"]'),
    ],
)
def test_other_settings_are_named_and_not_ignored(trained, hierfl, option, difference) -> None:
    done = hierfl(*TRAIN, "--set", option)
    assert done.code == 2 and difference in done.err
    assert f"{shlex.join(['hierfl', *TRAIN, '--set', option, '--apply'])}\n" in done.err
    assert not (trained.runs / ".run-request.json").exists()


def test_other_code_is_named_also_on_a_single_machine(trained, play, hierfl, monkeypatch) -> None:
    monkeypatch.syspath_prepend(Path.cwd())
    Path("shelf_net.py").write_text("import shelf_layers\n")
    Path("shelf_layers.py").write_text("WIDTH = 8\n")
    Path("tree.yaml").write_text(Path("tree.yaml").read_text().replace("mlp", "shelf_net:build"))
    trained.install_topology()
    write_file(trained.folder / "pi-2/config/code/shelf_layers.py", "WIDTH = 4\n")
    done = hierfl(*TRAIN)
    assert done.code == 2 and "installed on pi-2:\n  shelf_layers.py has changed\n" in done.err

    Path("shelf_net.py").write_text("import shelf_layers (\n")
    done = hierfl(*TRAIN)
    assert done.code == 2 and "shelf_net.py" in done.err

    Path("shelf_net.py").unlink()  # as on a computer that has only the two YAML files
    play(lambda: trained.finish_run(2, describe_model("b", "a")))
    done = hierfl(*TRAIN)
    assert done.code == 0 and "code is not compared" in done.err


def test_a_start_model_counts_only_if_the_hub_would_use_it(trained, play, hierfl) -> None:
    hierfl("deploy", "fetch", "tree.yaml", "--out", "own")
    other = trained.store_model("pi-1", "other.model", describe_model("z", "y"))
    done = hierfl(*TRAIN, "--set", f"start_from={other}")
    assert done.code == 2 and "whose model the hub does not have" in done.err
    play(lambda: trained.finish_run(2, describe_model("b", "a")))
    assert hierfl(*TRAIN, "--set", "start_from=own").code == 0


def test_a_flower_app_starts_over_only_with_a_copy_of_its_files(shelf, play, hierfl) -> None:
    app = Path(__file__).parents[4] / "examples/flower-app"
    tree = TREE.replace("model: mlp\ndata: {dataset: digits}", f"app: {{path: {app}}}")
    Path("tree.yaml").write_text(tree)
    shelf.install_topology()
    play(lambda: shelf.finish_run(".", describe_model("a")))
    done = hierfl(*TRAIN)
    assert done.code == 0 and "The run is finished. accuracy 50.00%" in done.out
    saved = write_file(shelf.folder / "hub/state/work/cloud/out/final.pt", "first")
    for time, file in enumerate([shelf.runs / "config.yaml", saved, shelf.runs / "summary.json"]):
        os.utime(file, (time + 1, time + 1))
    done = hierfl(*TRAIN)
    assert done.code == 2 and "the Flower app's run is finished" in done.err
    play(lambda: shelf.finish_run(".", describe_model("b")))
    assert hierfl(*done.err.split("hierfl ")[-1].split()).code == 0
    assert shelf.runs.with_name("site.earlier-1").joinpath("app-files/out/final.pt").exists()
