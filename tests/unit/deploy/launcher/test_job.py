"""Who runs on which machine of a batch job, and which run a requeued job continues."""

from __future__ import annotations

import os
import subprocess
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hierfl.config import Config, load_config, make_config
from hierfl.config.hosts import list_process_roles
from hierfl.deploy.launcher.job import (
    assign_gpus,
    assign_processes_to_machines,
    find_requeued_run,
    write_job_marker,
)
from hierfl.errors import ConfigError
from hierfl.process import slurm
from hierfl.process.slurm import SlurmMachine


def machines(*cores: int) -> list[SlurmMachine]:
    return [SlurmMachine(f"n{i}", f"192.0.2.{i}", number) for i, number in enumerate(cores)]


def tree(*sizes: int, **keys: Any) -> Config:
    edges = [{"name": "abcdef"[i], "devices": size} for i, size in enumerate(sizes)]
    return make_config({"edges": edges, **keys})


def placed(config: Config, *cores: int) -> dict[str, str]:
    """Return the machine of each node."""
    hosts, where = assign_processes_to_machines(config, machines(*cores))
    return {node: there.name for name, there in where.items() for node in hosts.get(name, [name])}


@given(
    st.lists(st.integers(1, 20), min_size=1, max_size=6),
    st.lists(st.integers(1, 9), min_size=1, max_size=5),
)
def test_each_node_runs_once_and_no_core_has_two_processes(sizes, cores) -> None:
    config, job = tree(*sizes), machines(*cores)
    hosts, where = assign_processes_to_machines(config, job)
    processes = list_process_roles(tree(*sizes, hosts=hosts))
    assert where.keys() == processes.keys() - {"cloud"}
    used = Counter(where[name] for name, role in processes.items() if role == "device")
    assert all(used[machine] <= machine.cores for machine in job)
    if sum(sizes) >= sum(cores):
        assert used.total() == sum(cores)
    nodes = placed(config, *cores)
    for edge, devices in config.tree.clusters.items():
        beside = Counter(nodes[name] for name in devices)
        assert beside[nodes[edge]] == max(beside.values())


def test_a_region_is_beside_its_edges() -> None:
    edges = [{"name": name, "devices": 2} for name in "ab"]
    config = make_config({"edges": [{"name": "c", "devices": 4}, {"name": "r", "edges": edges}]})
    nodes = placed(config, 4, 4)
    assert [nodes[name] for name in "crab"] == ["n0", "n1", "n1", "n1"]


def test_the_topology_can_choose_the_machines() -> None:
    nodes = placed(tree(2, 2, machines={"a": 2, "a-1": 1}), 2, 2, 2)
    assert nodes == {"a": "n2", "a-0": "n2", "a-1": "n1", "b": "n0", "b-0": "n0", "b-1": "n0"}
    with pytest.raises(ConfigError, match=r"machines\.a: the job has machines 0 to 1"):
        placed(tree(2, machines={"a": 2}), 1, 1)
    with pytest.raises(ConfigError, match=r"machines\.z"):
        tree(2, machines={"z": 0})


def test_hosts_stay_as_they_are_or_are_refused() -> None:
    config = tree(3, hosts={"pair": ["a-0", "a-1"]})
    assert assign_processes_to_machines(config, machines(1, 1))[0] == config.hosts
    with pytest.raises(ConfigError, match="need 2 processes, but the job has 1 core"):
        assign_processes_to_machines(config, machines(1))


@pytest.fixture
def in_job(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_JOB_CPUS_PER_NODE", "8(x2),4")
    for name in ("STEP_NUM_NODES", "RESTART_COUNT", "PTY_PORT", "TASK_PID", "NNODES"):
        monkeypatch.delenv(f"SLURM_{name}", raising=False)


@pytest.mark.usefixtures("in_job")
def test_a_command_started_by_srun_stays_on_its_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    assert (slurm.get_job_id(), slurm.list_cores_per_machine()) == ("7", [8, 8, 4])
    monkeypatch.setenv("SLURM_STEP_NUM_NODES", "1")
    assert (slurm.get_job_id(), slurm.list_cores_per_machine(), slurm.list_job_machines()) == (
        "",
        [],
        [],
    )
    monkeypatch.setenv("SLURM_STEP_NUM_NODES", "3")
    with pytest.raises(ConfigError, match="on 3 machines of job 7"):
        slurm.list_job_machines()


@pytest.mark.usefixtures("in_job")
def test_a_job_continues_only_its_own_run(monkeypatch: pytest.MonkeyPatch) -> None:
    config, out = load_config(None), Path("runs", "demo-20261225-120000")
    out.mkdir(parents=True)
    (out / "config.yaml").write_text(config.to_yaml())
    write_job_marker(out)
    assert find_requeued_run(config, out) is None, "it has not been requeued"
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert find_requeued_run(config, out) == find_requeued_run(config, None) == out
    assert find_requeued_run(load_config(None, ["seed=2"]), None) is None
    (out / ".job").write_text(f"7 {'0' * 64}\n")  # as up to 0.12.0
    assert find_requeued_run(config, out) == out
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    assert find_requeued_run(config, out) is None


@pytest.mark.usefixtures("in_job")
@pytest.mark.parametrize(
    ("parent", "job_machines", "job_id"),
    [
        ("slurmstepd: [7.batch]", "1", "7"),
        ("slurmstepd: [7.batch stepmgr]", "3", "7"),
        ("slurmstepd: [6.0]", "1", "7"),  # salloc within a step of job 6
        ("slurmstepd: [7.0]", "3", ""),  # srun --preserve-env
        ("hidden", "3", "7"),
        ("hidden", "1", ""),
    ],
)
def test_the_step_of_another_job_is_ignored(monkeypatch, parent, job_machines, job_id) -> None:
    monkeypatch.setenv("SLURM_STEP_NUM_NODES", "1")
    monkeypatch.setenv("SLURM_NNODES", job_machines)
    monkeypatch.setenv("SLURM_TASK_PID", "100")
    process = SimpleNamespace(ppid=lambda: 99, cmdline=parent.split)
    monkeypatch.setattr("psutil.Process", lambda _: process)
    assert slurm.get_job_id() == job_id


def write_program(file: Path, script: str) -> None:
    file.write_text(f"#!/bin/sh\n{script}\n")
    file.chmod(0o755)


@pytest.mark.usefixtures("in_job")
@pytest.mark.parametrize(
    ("first_two", "third", "options"),
    [
        ("", "", [None, None, None]),
        ("gpu:2(IDX:0-1)", "gpu:1(IDX:3)", ["gpu:2", "gpu:2", "gpu:1"]),
        ("gpu:a100:2(IDX:0,2)", "", ["gpu:2", "gpu:2", "none"]),
        (
            "tmpdisk(CNT:100),gpu:a:1(IDX:0),gpu:1g.5gb:2(IDX:1,3)",
            "shard:2(0/4,2/4)",
            ["gpu:a:1,gpu:1g.5gb:2", "gpu:a:1,gpu:1g.5gb:2", "shard:2"],
        ),
    ],
)
def test_a_step_asks_for_all_that_the_job_has_on_its_machine(
    monkeypatch, tmp_path, first_two, third, options
) -> None:
    answers = {
        "--all --oneliner show node n[1-3]": "".join(
            f"NodeName=n{i} NodeAddr=192.0.2.{i} State=MIXED\n" for i in (1, 2, 3)
        ),
        "--details --oneliner show job 7": (
            "JobId=71 ArrayJobId=7 JOB_GRES=gpu:8   Nodes=n1 CPU_IDs=0 Mem=0 GRES=gpu:8(IDX:0-7)\n"
            f"JobId=7 NumNodes=3 JOB_GRES=gpu:5   Nodes=n[1-2] CPU_IDs=0-7 Mem=0 GRES={first_two}"
            f"   Nodes=n3 CPU_IDs=0-1,4-5 Mem=2048 GRES={third} MinCPUsNode=1"
            " TresPerJob=gres/gpu:a:2,gres/gpu:1g.5gb:4\n"
        ),
        "show hostnames n[1-2]": "n1\nn2\n",
        "show hostnames n3": "n3\n",
    }
    monkeypatch.setattr(slurm, "_run_scontrol", lambda *words: answers[" ".join(words)])
    write_program(tmp_path / "scontrol", "")
    write_program(tmp_path / "srun", 'printf "%s\\n" "$@"; env')
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "3")
    monkeypatch.setenv("SLURM_JOB_NODELIST", "n[1-3]")
    inherited = ["CPUS_PER_TASK", "CPUS_PER_GPU", "HINT", "THREADS_PER_CORE", "NTASKS_PER_CORE"]
    inherited += ["GPUS", "GPUS_PER_NODE", "GPUS_PER_TASK", "PTY_PORT"]
    for name in inherited:
        monkeypatch.setenv(f"SLURM_{name}", "2")
    for machine, gres in zip(slurm.list_job_machines(), options, strict=True):
        lines = subprocess.check_output(machine.build_command_prefix(), text=True).splitlines()
        given = dict(line.partition("=")[::2] for line in lines)
        assert (given.get("--gres"), given["--cpu-bind"]) == (gres, "none")
        unlike = "n1,n2" if machine.name == "n3" else "n3"
        assert given.get("--exclude") == (unlike if gres else None)
        assert not given.keys() & {f"SLURM_{name}" for name in inherited}


@pytest.mark.usefixtures("in_job")
def test_device_processes_take_the_gpus_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    config = tree(4, device={"a-0": "cuda", "a-2": "auto", "a-3": "cuda:1"})
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,7")
    visible = {
        name: slurm.build_gpu_environment(gpu)["CUDA_VISIBLE_DEVICES"]
        for name, gpu in assign_gpus(config, list_process_roles(config)).items()
    }
    assert visible == {"a-0": "4", "a-2": "7", "a-1": "4"}
    monkeypatch.delenv("SLURM_JOB_ID")
    assert slurm.build_gpu_environment(1) == {}
