"""What the containers say when the topology no longer fits their compose file or their volumes."""

import json
import os
import re
import shutil
import subprocess
from contextlib import nullcontext
from pathlib import Path
from string import Template

import pytest
import yaml

from hierfl.config import load_config
from hierfl.deploy.containers import layout
from hierfl.deploy.containers.changes import (
    OutdatedProjectError,
    check_project_unchanged,
    format_restart_commands,
)
from hierfl.deploy.containers.compose import render_compose_file
from hierfl.planning.plan import resolve_config
from hierfl.process.compose_origin import ORIGIN_VARIABLE, hash_text
from hierfl.process.container_advice import NODE_VARIABLE
from hierfl.runs.folder import claim_run_folder

TOPOLOGY = Path("tree.yaml")
EDGES = "edges: [{name: east, devices: [a, b]}, {name: west, devices: [c]}]\n"


@pytest.fixture(autouse=True)
def compose(tmp_path, monkeypatch):
    """A function that makes the compose file, and gives this process a service's origin."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(layout, "STATE_PATH", "state")
    TOPOLOGY.write_text(EDGES)

    def enter_service(*overrides, name="setup", **options):
        tree = yaml.safe_load(render_compose_file(TOPOLOGY, overrides, **options))
        text = tree["services"][name]["environment"][ORIGIN_VARIABLE]
        monkeypatch.setenv(ORIGIN_VARIABLE, Template(text).substitute())

    return enter_service


def store_run():
    with claim_run_folder(resolve_config(load_config(TOPOLOGY)), Path("state/demo")) as (run, _):
        (run / "metrics.jsonl").write_text('{"round": 1}\n')


def find_refusal(text, *overrides):
    TOPOLOGY.write_text(text)
    with pytest.raises(OutdatedProjectError) as caught:
        check_project_unchanged(TOPOLOGY, overrides)
    return caught.value


@pytest.mark.parametrize(
    ("text", "setting"),
    [
        (EDGES.replace("[c]", "[c, d]"), "nodes"),
        (EDGES.replace("a, b", "a"), "nodes"),
        (EDGES.replace("west", "north"), "nodes"),
        (EDGES.replace("a, b", "a").replace("[c]", "[b, c]"), "nodes"),
        ("edges: [{name: west, devices: [c]}, {name: east, devices: [a, b]}]", "nodes"),
        (EDGES.replace("a, b", "b, a"), "nodes"),
        (EDGES + "failover: {after: 5}", "nodes"),
        (EDGES + "model: nets:Net", "modules"),
        (EDGES + "data: {dataset: mnist}", "data.dataset"),
        (EDGES + "data: {root: sets}", "data.root"),
        (EDGES + "links: {device: {up: 1mbit}}", "links"),
        (EDGES + "threads: auto", "threads"),
        (EDGES + "notify: echo", "private settings"),
        (EDGES + "metrics: {tensorboard: true}", "packages"),
        (EDGES + "start_from: run", "start_from"),
        (EDGES + "app: shop", "app.path"),
    ],
)
def test_a_change_that_needs_another_file_names_the_command(compose, text, setting):
    compose(stay=True)
    error = find_refusal(text)
    assert error.message.endswith(f"the topology's {setting}")
    assert error.hint.splitlines()[1:] == [
        "  docker compose down --remove-orphans",
        "  hierfl compose tree.yaml --stay > compose.yaml",
        "  docker compose up",
    ]


@pytest.mark.parametrize("key", ["model: mlp", "data: {dataset: digits}", "algorithm: {rounds: 3}"])
def test_other_training_needs_only_a_new_run(compose, key):
    compose()
    TOPOLOGY.write_text(EDGES + key)
    check_project_unchanged(TOPOLOGY, [])
    store_run()
    check_project_unchanged(TOPOLOGY, [])
    hint = find_refusal(EDGES).hint
    assert re.search(r"--entrypoint mv cloud -T state/demo state/demo-[\d-]+\n", hint)
    assert " -v" not in hint
    assert "hierfl compose" not in hint


@pytest.mark.parametrize(
    ("keys", "old", "new", "setting"),
    [
        (
            "hosts: {box: [a, b, c]}",
            EDGES,
            EDGES.replace(", b", "").replace("[c", "[b, c"),
            "nodes",
        ),
        ("model: own:Net\ndata: {root: sets, dataset: mnist}", "mnist", "own:load", "data files"),
        (
            "model: own:Net\ndata: {dataset: {csv: {files: x1, target: y}}}",
            "x1",
            "x2",
            "data files",
        ),
    ],
)
def test_a_change_of_who_gets_a_file_is_noticed(compose, keys, old, new, setting):
    Path("own.py").write_text("Net = load = print")
    TOPOLOGY.write_text(EDGES + keys)
    compose()
    assert find_refusal((EDGES + keys).replace(old, new)).message.endswith(f"topology's {setting}")


def test_another_name_keeps_the_volumes(compose):
    compose()
    store_run()
    error = find_refusal(EDGES + "name: other\nmodel: mlp")
    assert error.message.endswith("topology's name")
    assert " -v" not in error.hint


@pytest.mark.medium
@pytest.mark.parametrize("copy_code", [0, 1])
def test_an_app_begins_anew_only_after_a_copy_of_its_files(monkeypatch, copy_code):
    monkeypatch.setenv(ORIGIN_VARIABLE, '{"name": "demo", "has_app": true}')
    commands = format_restart_commands(Path("state/demo")).splitlines()
    docker = f'docker() {{ echo "$@"; [ $1 != cp ] || return {copy_code}; }}'
    calls = subprocess.check_output(["sh", "-c", "\n".join([docker, *commands, ":"])], text=True)
    assert ("compose up" in calls) == (copy_code == 0)


def test_the_setup_looks_for_no_module_in_a_volume():
    setup = yaml.safe_load(render_compose_file(TOPOLOGY, []))["services"]["setup"]
    assert setup["working_dir"] not in [mount.split(":")[1] for mount in setup["volumes"]]


def test_a_node_ignores_its_own_paths_and_options(compose):
    TOPOLOGY.write_text(EDGES + "data: {root: sets}")
    compose("security.insecure=true", name="a")
    Path("inside").mkdir()
    overrides = ["security.insecure=true", "data.root=/data"]
    check_project_unchanged(Path(shutil.copy(TOPOLOGY, "inside")), overrides)
    assert find_refusal(EDGES, *overrides).message.endswith("topology's data.root")


def test_the_commands_for_a_second_copy_leave_the_first_alone(compose):
    compose(project_name="second")
    store_run()
    hint = find_refusal(EDGES.replace("west", "north")).hint
    assert "--project-name second > compose.second.yaml" in hint
    assert hint.count("docker compose") == hint.count("docker compose -f compose.second.yaml") == 3


def test_a_command_with_a_secret_is_not_printed(compose):
    compose("notify=send MARK")
    hint = find_refusal(EDGES + "threads: 2", "notify=send MARK").hint
    assert "line 1 of compose.yaml" in hint
    assert "MARK" not in hint


@pytest.mark.parametrize(
    ("more", "extras"),
    [("", ["sound"]), ("metrics: {tensorboard: true}", ["sound", "tensorboard"])],
)
def test_a_file_with_the_extra_for_sound_still_fits(compose, monkeypatch, more, extras):
    TOPOLOGY.write_text(EDGES + more)
    compose()
    origin = json.loads(os.environ[ORIGIN_VARIABLE])
    origin["hashes"]["packages"] = hash_text(json.dumps(extras))
    monkeypatch.setenv(ORIGIN_VARIABLE, json.dumps(origin))
    check_project_unchanged(TOPOLOGY, [])
    assert "packages" in find_refusal(EDGES + "metrics: {prometheus: '127.0.0.1:9000'}").message


@pytest.mark.medium
def test_the_cloud_of_a_compose_file_advises_no_option(hierfl, monkeypatch):
    monkeypatch.setenv(ORIGIN_VARIABLE, '{"name": "demo"}')
    monkeypatch.setattr("hierfl.cli.container_nodes._wait_if_outdated", nullcontext)
    message = start_cloud_with_other_model(hierfl, monkeypatch)
    assert "--entrypoint mv cloud" in message
    assert "--out" not in message


@pytest.mark.medium
def test_a_cloud_of_docker_run_is_advised_to_change_its_options(hierfl, monkeypatch):
    message = start_cloud_with_other_model(hierfl, monkeypatch)
    assert "--out" in message
    assert not re.search(r"\bcompose\b", message, re.IGNORECASE)


def start_cloud_with_other_model(hierfl, monkeypatch):
    """Return the error of a cloud in a container, whose stored run has another model."""
    store_run()
    monkeypatch.setenv("HIERFL_CONTAINER", "1")
    monkeypatch.setenv(NODE_VARIABLE, "1")
    options = ["--set", "model=mlp", "--set", "cloud.address=[::1]:9400", "--out", "state/demo"]
    result = hierfl("cloud", "tree.yaml", *options)
    assert result.code == 2
    assert 'model is "mlp"' in result.err
    return result.err


def test_the_advised_command_has_the_user_s_image_and_no_removed_node(compose, monkeypatch):
    monkeypatch.setenv("HIERFL_CONTAINER", "1")
    compose(cpus=["0.5", "a=1"], memory=["b=100M"])
    hint = find_refusal(EDGES.replace("a, b", "a")).hint
    assert "${HIERFL_IMAGE:-hierfl} compose tree.yaml --cpus 0.5 --cpus a=1 > compose.yaml" in hint
