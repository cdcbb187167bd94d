"""`--hosts` on three machines of namespaces, each with its own sshd, systemd and files."""

from __future__ import annotations

import csv
import json
import re
import shutil
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import yaml

from hierfl.learning.runtime.dataset_sources import IDX_STEMS
from hierfl.runs.node_table import read_node_table
from tests.support.machines.machines import INTERPRETER, NET, PATIENCE_S, PORT, PYTHON, Lab, why_not
from tests.support.nodes.harness import ROOT, TINY_DATASET, TINY_FOLDER, hierfl, summary

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
]

NODES = {"hub": ["cloud", "east", "fast"], "far": ["slow-link"], "weak": ["slow-cpu"]}
EDGES = [{"name": "east", "devices": ["fast", "slow-link", "slow-cpu"]}]
HOSTS = ("--hosts", "hosts.yaml")
TINY_DATA = {
    "dataset": yaml.safe_load(TINY_DATASET),
    "root": f"/srv/hierfl/{TINY_FOLDER.relative_to(ROOT)}",
}


@pytest.fixture
def lab(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Lab]:
    """The machines; `tmp_path` has their hosts.yaml."""
    with Lab(tmp_path, [*NODES], is_warm="cold_start" not in request.keywords) as lab:
        login = {"port": PORT, "identity": str(lab.key), "python": PYTHON}
        hosts = [
            {"name": name, "ssh": f"root@{machine.address}", "nodes": NODES[name], **login}
            for name, machine in lab.machines.items()
        ]
        content = {"ssh_config": str(lab.ssh_config), "hosts": hosts}
        (tmp_path / "hosts.yaml").write_text(yaml.dump(content))
        yield lab


def write_topology(file: Path, **keys: object) -> None:
    file.write_text(yaml.dump({"name": file.stem, "edges": EDGES, **keys}))


def check_nothing_is_left(lab: Lab) -> None:
    for machine in lab.machines.values():
        assert not machine.run("systemctl", "list-units", "-a", "--no-legend", "hierfl*").stdout
        assert not machine.run("pgrep", "--uid", "hierfl").stdout
        assert not [*machine.root.glob("etc/systemd/system/**/hierfl*")]
        assert not [*machine.root.glob("var/lib/hierfl-trials/*")]
        assert not [*machine.root.glob("etc/hierfl-trials/**/*.key")]


def check_slow_nodes_are_named(experiment: Path) -> None:
    """Check the table, and the rows from which each run's timeline is drawn."""
    rows = [*csv.DictReader((experiment / "table.csv").read_text().splitlines())]
    assert len(rows) == 2
    for row in rows:
        assert row["longest_compute_node"] == "slow-cpu"
        assert row["longest_transfer_node"] == "slow-link"
        assert float(row["wall_s"]) > float(row["longest_compute_s"]) > 0
        assert float(row["network_bytes"]) > float(row["bytes"]) and float(row["joules"]) > 0
    for file in experiment.glob("*/nodes.csv"):
        transfer = Counter[str]()
        for node_row in read_node_table(file):
            transfer[node_row.node] += node_row.transfer_s or 0
        assert transfer.most_common(1)[0][0] == "slow-link"
        assert {log.stem for log in file.parent.glob("logs/*")} >= {*transfer}


def test_a_comparison_and_an_apps_sweep_show_the_slow_link_and_the_slow_cpu(lab, tmp_path) -> None:
    lab.limit_link("far", "200kbit")
    for name, cores in (("hub", 2), ("far", 1), ("weak", 0.25)):
        if not lab.machines[name].limit_cpu(cores):
            pytest.skip("control groups cannot limit the CPU")
    write_topology(
        tmp_path / "study.yaml",
        model="cnn",
        data={"dataset": "digits"},
        algorithm={"rounds": 2, "edge_steps": 10, "batch_size": 256},
        watts={"*": 4},
    )
    choices = ["--algorithms", "hier-signsgd,ef-lion", "--splits", "iid", "--seeds", "1,2"]
    command = ["compare", "study.yaml", *choices, "--target", "50%", *HOSTS, "--out", "compare"]
    done = lab.hierfl(*command, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    print(done.stdout)
    check_slow_nodes_are_named(tmp_path / "compare")

    shutil.copytree(ROOT / "examples/flower-app", tmp_path / "app")
    run_config = {"num-server-rounds": 2, "local-epochs": 3, "results": "rounds.json"}
    app = {"path": "app", "run_config": run_config}
    write_topology(tmp_path / "app.yaml", app=app, watts={"*": 4})
    grid = ["--grid", "app.run_config.learning-rate=0.02,0.1", "--target", "50%"]
    done = lab.hierfl("sweep", "app.yaml", *grid, *HOSTS, "--out", "sweep", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    print(done.stdout)
    check_slow_nodes_are_named(tmp_path / "sweep")
    saved = [file.read_text() for file in tmp_path.glob("sweep/*/app-files/rounds.json")]
    assert len({*saved}) == 2
    assert len({file.read_bytes() for file in tmp_path.glob("sweep/*/app-model.safetensors")}) == 2
    check_nothing_is_left(lab)


def test_a_comparison_by_time_gives_shorter_rounds_more_often(lab, tmp_path) -> None:
    lab.limit_link("far", "100kbit")
    write_topology(tmp_path / "tree.yaml", model="mlp", data=TINY_DATA)
    algorithms = "ef-lion{edge_steps=2},ef-lion{edge_steps=10}"
    choices = ["--algorithms", algorithms, "--splits", "iid", "--seeds", "1", "--time", "10s"]
    done = lab.hierfl("compare", "tree.yaml", *choices, *HOSTS, "--out", "out", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    print(done.stdout)
    short, long = json.loads((tmp_path / "out/table.json").read_text())["algorithms"].values()
    assert short["rounds"] > long["rounds"]
    check_nothing_is_left(lab)


def test_an_apps_nodes_vote_across_machines(lab, tmp_path) -> None:
    shutil.copytree(ROOT / "examples/flower-app", tmp_path / "app")
    app = {"path": "app", "run_config": {"num-server-rounds": 2}, "vote": True}
    write_topology(tmp_path / "app.yaml", app=app)
    done = lab.hierfl("run", "app.yaml", *HOSTS, "--out", "run", cwd=tmp_path)
    assert done.returncode == 0 and "alone" not in done.stdout, done.stdout + done.stderr
    steps = read_node_table(tmp_path / "run/nodes.csv").column("vote_steps")
    assert [*filter(None, steps)] == [30] * 6


def test_a_run_survives_ctrl_c_and_a_killed_command_and_has_the_local_model(lab, tmp_path) -> None:
    hub, far, _ = lab.machines.values()
    algorithm = {"rounds": 8, "edge_steps": 10, "batch_size": {"*": 48, "slow-*": 7}}
    write_topology(tmp_path / "tree.yaml", model="mlp", data=TINY_DATA, algorithm=algorithm)
    lab.limit_link("far", "100kbit")
    command = ["run", "tree.yaml", *HOSTS, "--out", "one"]

    def start_until_a_round_ends():
        process = lab.start_hierfl(*command, cwd=tmp_path)
        assert any(line.startswith("round") for line in process.stdout)
        return process

    with start_until_a_round_ends() as first:
        first.send_signal(signal.SIGINT)
        assert first.wait(PATIENCE_S) == 130
    assert not far.run("pgrep", "--uid", "hierfl").stdout

    with start_until_a_round_ends() as second:
        second.kill()
    other = lab.hierfl(*command, "--out", "other", cwd=tmp_path)
    assert other.returncode == 1 and "in use by a command of" in other.stderr
    for machine in lab.machines.values():
        machine.wait("sh", "-c", "! ls -d /run/hierfl-trial-*")
    (file,) = hub.root.glob("var/lib/hierfl-trials/*/runs/one/summary.json")
    finished = json.loads(file.read_text())

    last = lab.hierfl(*command, cwd=tmp_path)
    assert last.returncode == 0, last.stderr
    assert summary(tmp_path / "one") == finished
    check_nothing_is_left(lab)
    sets = ["--set", "runtime=memory", "--set", f"data.root={TINY_FOLDER}"]
    assert hierfl("run", "tree.yaml", *sets, "--out", "here", cwd=tmp_path).returncode == 0
    assert summary(tmp_path / "here")["model_sha256"] == finished["model_sha256"]


NETWORK = """
import os
import time

import torch

HIDDEN = 8


class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Linear(4, HIDDEN), torch.nn.ReLU(), torch.nn.Linear(HIDDEN, 2))

    def forward(self, inputs):
        if self.training and torch.is_grad_enabled() and "INVOCATION_ID" in os.environ:
            time.sleep(0.5)  # as a service, long enough for several readings of the meter
            while os.path.exists("/run/halt"):
                time.sleep(0.1)
        return super().forward(inputs)
"""
PLUG = "cd /var/lib/hierfl; echo >> readings; [ $(($(wc -l < readings) % 3)) != 0 ] && echo 5"
"""A meter of 5 W that misses each third reading."""


def change_hosts(lab: Lab, **keys: object) -> None:
    """Set keys of all hosts."""
    file = lab.folder / "hosts.yaml"
    content = yaml.safe_load(file.read_text())
    content["hosts"] = [host | keys for host in content["hosts"]]
    file.write_text(yaml.dump(content))


def write_own_project(lab: Lab, **keys: object) -> None:
    """Write tree.yaml with a model and data that only this machine has."""
    random = np.random.default_rng(1)
    for device in EDGES[0]["devices"]:
        (lab.folder / "sites" / device).mkdir(parents=True)
        inputs = random.normal(size=(200, 4)).astype("float32")
        np.savez(lab.folder / "sites" / device / "rows.npz", x=inputs, y=(inputs[:, 0] > 0) * 1)
    (lab.folder / "nets.py").write_text(NETWORK)
    data = {"root": "sites/{name}", "dataset": {"npz": {"inputs": "x", "target": "y"}}}
    data |= {"partition": {"kind": "own"}, "validation": 0.2}
    usual = {"model": "nets:Net", "data": data, "algorithm": {"rounds": 4, "edge_steps": 4}}
    write_topology(lab.folder / "tree.yaml", **usual | keys)
    change_hosts(lab, copy_data=True)


def read_until(process, pattern: str) -> str:
    lines = []
    for line in process.stdout:
        lines.append(line)
        if re.search(pattern, line):
            return "".join(lines)
    raise AssertionError(f"no {pattern!r} in:\n{''.join(lines)}")


def test_a_sweep_of_eight_trials_survives_the_night_and_has_a_true_table(lab, tmp_path) -> None:
    hub, far, weak = lab.machines.values()
    write_own_project(lab, meter={"slow-link": PLUG})
    sweep = ["sweep", "tree.yaml", "--grid", "algorithm.lr=0.002,0.02", "--grid", "seed=1,2,3,4"]
    with lab.start_hierfl(*sweep, *HOSTS, "--out", "night", cwd=tmp_path) as process:
        output = read_until(process, "^1/8")
        (tmp_path / "nets.py").write_text(NETWORK.replace("HIDDEN = 8", "HIDDEN = 2"))
        far.run("systemctl", "stop", "lab-sshd")
        output += read_until(process, "far cannot be reached")
        far.run("systemctl", "start", "lab-sshd")
        output += read_until(process, "^3/8")
        hub.wait("sh", "-c", "test -s /var/lib/hierfl-trials/*/runs/*seed=4/metrics.jsonl")
        weak.switch_off()
        weak.switch_on()
        output += process.stdout.read()
    print(output)
    assert process.returncode == 0 and "incomplete" not in output.lower()
    assert len(re.findall(r"weak .*restart.* trying \S+seed=4 once more", output)) == 1
    for name, machine in lab.machines.items():
        copies = machine.root.glob("var/lib/hierfl-trials/**/rows.npz")
        assert [file.parent.name for file in copies] == NODES[name][-1:]
        assert output.count(f"{name}: copying data") == 1
    assert len((far.root / "var/lib/hierfl/readings").read_text()) >= 3 * 8

    (tmp_path / "nets.py").write_text(NETWORK)
    assert hierfl(*sweep, "--out", "calm", cwd=tmp_path, timeout=PATIENCE_S).returncode == 0
    rows = [*csv.DictReader((tmp_path / "night/table.csv").read_text().splitlines())]
    for rate, row in zip(("0.002", "0.02"), rows, strict=True):
        names = [f"algorithm.lr={rate}-seed={seed}" for seed in (1, 2, 3, 4)]
        calm = [summary(tmp_path / "calm" / name) for name in names]
        hashes = [summary(tmp_path / "night" / name)["model_sha256"] for name in names]
        assert hashes == [calm_summary["model_sha256"] for calm_summary in calm]
        assert float(row["accuracy"]) == pytest.approx(
            np.mean([calm_summary["accuracy"] for calm_summary in calm])
        )
        assert float(row["joules"]) == pytest.approx(5 * float(row["wall_s"]), rel=0.15)


def test_a_run_resumes_after_an_orderly_reboot_of_a_hub_behind_a_router(lab, tmp_path) -> None:
    hub = lab.machines["hub"]
    public = f"{NET}.200"
    write_own_project(
        lab, edges=[EDGES[0] | {"address": f"{public}:4800"}], security={"certs": "certs"}
    )
    command = ["run", "tree.yaml", *HOSTS, "--out", "one"]
    refused = lab.hierfl(*command, cwd=tmp_path)
    assert f"far: slow-link cannot reach east on hub at {public}:4800" in refused.stderr
    assert refused.returncode == 1 and not (tmp_path / "one/config.yaml").exists()

    lab.forward_port(public, 4800, hub)
    lab.forward_port(f"{NET}.201", 4801, hub)
    with lab.start_hierfl(*command, f"--set=cloud.address={NET}.201:4801", cwd=tmp_path) as process:
        read_until(process, "^round")
        hub.switch_off(is_orderly=True)
        hub.switch_on()
        output = process.stdout.read()
    print(output)
    assert process.returncode == 0 and "restart" in output and "once more" in output
    assert summary(tmp_path / "one")["steps"] == 16


LOADER = """
import numpy as np

import hierfl


def load(root):
    rows = np.load(root / "rows.npz")
    print("reading", root)
    return hierfl.Data((rows["x"], rows["y"]))
"""


def test_a_loader_reads_the_data_that_were_sent_in_its_package(lab, tmp_path) -> None:
    hub = lab.machines["hub"]
    data = {"root": "sites/{name}", "dataset": "sites:load", "partition": {"kind": "own"}}
    write_own_project(lab, data=data, algorithm={"rounds": 1, "edge_steps": 4})
    (tmp_path / "sites/__init__.py").write_text(LOADER)
    hosts = tmp_path / "hosts.yaml"  # only the last host keeps copy_data
    hosts.write_text(hosts.read_text().replace("copy_data: true", "copy_data: false", 2))
    done = hierfl("run", "tree.yaml", "--set", "runtime=memory", "--out", "here", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    expected = summary(tmp_path / "here")["model_sha256"]

    done = lab.hierfl("run", "tree.yaml", *HOSTS, "--out", "one", cwd=tmp_path)
    assert done.returncode == 0 and "On hub, far, data.root leads" in done.stderr, done.stderr
    assert summary(tmp_path / "one")["model_sha256"] == expected
    logs = tmp_path / "one/logs"
    assert "reading /etc/hierfl-trials/code/" in (logs / "slow-link.log").read_text()
    assert "reading /var/lib/hierfl-trials/copied-data/" in (logs / "slow-cpu.log").read_text()

    sets = [f"cloud.address={hub.address}:4900", f"edges.0.address={hub.address}:4901"]
    options = [f"--set={text}" for text in (*sets, "security.insecure=true")]
    done = lab.hierfl("deploy", "tree.yaml", *HOSTS, *options, "--apply", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    hub.wait("sh", "-c", "ls /var/lib/hierfl/runs/*/summary.json")
    (file,) = hub.root.glob("var/lib/hierfl/runs/*/summary.json")
    assert summary(file.parent)["model_sha256"] == expected
    for name, machine in lab.machines.items():
        copies = machine.root.glob("etc/hierfl/code/**/rows.npz")
        assert [copy.parent.name for copy in copies] == NODES[name][-1:]


def test_a_full_disk_is_named(lab, tmp_path) -> None:
    hub = lab.machines["hub"]
    write_own_project(lab)
    folder = "/var/lib/hierfl-trials"
    hub.run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=8m", "tmpfs", folder).check_returncode()
    with lab.start_hierfl("run", "tree.yaml", *HOSTS, cwd=tmp_path) as process:
        read_until(process, "^round")
        hub.run("dd", "if=/dev/zero", f"of={folder}/filler", "bs=4k")
        output = process.stdout.read()
    print(output)
    assert process.returncode == 1 and "disk is full" in output
    assert "restarted" not in output and "once more" not in output
    assert lab.hierfl("clean", *HOSTS, cwd=tmp_path).returncode == 0
    assert hub.run("ls", folder).stdout == "filler\n"


def test_a_host_without_internet_is_named(lab, tmp_path) -> None:
    write_own_project(lab)
    change_hosts(lab, python=None)
    index = f"index-url = https://{NET}.254/"
    for machine in lab.machines.values():
        (machine.root / "usr/local/bin/python3").write_text(f'#!/bin/sh\nexec {INTERPRETER} "$@"')
        (machine.root / "opt/hierfl-trials").mkdir()
        settings = f"[install]\n{index}\nextra-{index}\nretries = 1\n"
        (machine.root / "opt/hierfl-trials/pip.conf").write_text(settings)
    done = lab.hierfl("run", "tree.yaml", *HOSTS, cwd=tmp_path)
    print(done.stdout, done.stderr)
    assert "far: installing hierfl" in done.stdout
    assert "far: pip cannot reach its package index" in done.stderr
    assert done.returncode == 1 and "conflict" not in done.stderr


def test_clean_removes_an_abandoned_run_and_leaves_a_deployment_alone(lab, tmp_path) -> None:
    hub, far, _ = lab.machines.values()
    write_own_project(lab, algorithm={"rounds": 1000})
    with lab.start_hierfl("run", "tree.yaml", *HOSTS, cwd=tmp_path) as process:
        for machine in lab.machines.values():
            machine.wait("test", "-e", "/run/hierfl-claim.started")
        refused = lab.hierfl("clean", *HOSTS, cwd=tmp_path)
        process.kill()
    assert refused.returncode == 1 and refused.stderr.count("in use by a command") == 3

    sets = [f"cloud.address={hub.address}:4900", f"edges.0.address={hub.address}:4901"]
    options = [f"--set={text}" for text in (*sets, "security.insecure=true")]
    write_topology(tmp_path / "garden.yaml", model="mlp", data=TINY_DATA, algorithm={"rounds": 1})
    deployed = lab.hierfl("deploy", "garden.yaml", *HOSTS, *options, "--apply", cwd=tmp_path)
    assert deployed.returncode == 0, deployed.stderr
    pid = hub.show("hierfl-edge@east", "MainPID")
    (far.root / "opt/hierfl-trials/bin").mkdir(parents=True)
    (far.root / "var/lib/hierfl/own.csv").touch()
    for machine in lab.machines.values():  # as if the claims had expired
        machine.wait("sh", "-c", "! pgrep -f 'head -[c]'")
        (machine.root / "run/hierfl-claim").write_text("0123abcd -100 a killed command\n")

    done = lab.hierfl("clean", *HOSTS, cwd=tmp_path)
    print(done.stdout)
    assert done.returncode == 0 and "far: stopped slow-link of an abandoned run" in done.stdout
    for machine in lab.machines.values():
        assert not machine.run("systemctl", "list-units", "--no-legend", "hierfl-trial*").stdout
        for folder in ("opt", "etc", "var/lib"):
            assert not (machine.root / folder / "hierfl-trials").exists()
        assert (machine.root / "etc/hierfl/topology.yaml").exists()
    assert hub.show("hierfl-edge@east", "MainPID") == pid != "0"
    assert (far.root / "var/lib/hierfl/own.csv").exists()

    (far.root / "opt/hierfl-trials/bin").mkdir(parents=True)
    change_hosts(lab, python="/opt/hierfl-trials/bin/python")
    again = lab.hierfl("clean", *HOSTS, cwd=tmp_path).stdout
    assert "hub: nothing to remove" in again and "far: kept /opt/hierfl-trials" in again


@pytest.mark.cold_start  # one trial's nodes import their packages within the sandbox
def test_a_built_in_data_set_reaches_hosts_without_internet(lab, tmp_path) -> None:
    random = np.random.default_rng(1)
    (tmp_path / "sets/mnist").mkdir(parents=True)
    for stem in IDX_STEMS:
        shape = (300, 28, 28) if "images" in stem else (300,)
        header = bytes([0, 0, 8, len(shape)]) + np.array(shape, ">u4").tobytes()
        values = random.integers(10, size=shape, dtype="uint8")
        (tmp_path / "sets/mnist" / stem).write_bytes(header + values.tobytes())
    data = {"dataset": "mnist", "root": "sets"}
    write_topology(tmp_path / "tree.yaml", model="mlp", data=data, algorithm={"rounds": 1})
    done = lab.hierfl("run", "tree.yaml", *HOSTS, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("copying data: 4 files") == 3


def test_a_sweep_survives_reboots_that_erase_data_beside_a_stopped_deployment(lab, tmp_path):
    hub, far, weak = lab.machines.values()
    sets = [f"cloud.address={hub.address}:4900", f"edges.0.address={hub.address}:4901"]
    options = [f"--set={text}" for text in (*sets, "security.insecure=true")]
    write_topology(tmp_path / "garden.yaml", model="mlp", data=TINY_DATA, algorithm={"rounds": 999})
    garden = ["garden.yaml", *HOSTS, *options]
    for action in ("--apply", "stop"):
        lab.hierfl("deploy", action, *garden, cwd=tmp_path).check_returncode()
    far.run("systemctl", "enable", "hierfl-device@slow-link")  # as if it was stopped by hand
    weak.run(
        "mount", "--mkdir", "-t", "tmpfs", "tmpfs", "/var/lib/hierfl-trials"
    ).check_returncode()

    write_own_project(lab, algorithm={"rounds": 1, "edge_steps": 4})
    (far.root / "run/halt").touch()  # the trial cannot end before the reboot, which empties /run
    sweep = ["sweep", "tree.yaml", "--grid", "seed=1", *HOSTS, "--out", "night"]
    with lab.start_hierfl(*sweep, cwd=tmp_path) as process:
        for machine in lab.machines.values():
            machine.wait("test", "-e", "/run/hierfl-claim.started")
        for machine in (far, weak):
            machine.switch_off()
        for machine in (far, weak):
            machine.switch_on()
        output = process.stdout.read()
    print(output)
    assert process.returncode == 0 and "incomplete" not in output.lower()
    (run,) = tmp_path.glob("night/*/summary.json")
    assert summary(run.parent)["steps"] == 4
    assert [output.count(f"{name}: copying data") for name in NODES] == [1, 1, 2]
    assert re.findall(r"(\w+)'s boot started garden", output) == ["far"]
    lab.hierfl("deploy", *garden, "--apply", cwd=tmp_path).check_returncode()
    assert weak.show("hierfl-device@slow-cpu", "ActiveState") == "active"
    assert weak.show("hierfl-device@slow-cpu", "UnitFileState") == "enabled"
