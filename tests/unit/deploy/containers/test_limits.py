"""Limits of CPU and memory, and what a node says when it meets a limit of its container."""

import errno
import os
import runpy
import subprocess
import sys

import pytest
import yaml

from hierfl.deploy.containers.compose import render_compose_file
from hierfl.errors import ConfigError, DataError
from hierfl.link import channel_options
from hierfl.link.responder import log_failure
from hierfl.process import core_shares, memory_watch
from hierfl.process.compose_origin import ORIGIN_VARIABLE
from hierfl.process.container_advice import NODE_VARIABLE, add_container_advice
from hierfl.process.resources import find_memory_events, read_memory_limit


@pytest.fixture
def render(tmp_path):
    file = tmp_path / "tree.yaml"
    file.write_text("{threads: auto, hosts: {box: [c, d]}, edges: [{name: e, devices: [a,b,c,d]}]}")
    return lambda **options: yaml.safe_load(render_compose_file(file, [], **options))["services"]


def test_a_limit_by_name_wins_over_that_of_all_devices(render):
    services = render(cpus=["a=2", "0.5"], memory=["512M", "cloud=1.5GB"])

    def collect(key):
        return {name: service[key] for name, service in services.items() if key in service}

    assert collect("cpus") == {"a": 2, "b": 0.5, "box": 0.5}
    assert collect("mem_limit") == {"cloud": "1536m", "a": "512m", "b": "512m", "box": "512m"}
    assert collect("memswap_limit") == collect("mem_limit")
    assert collect("shm_size") == {"e": "8g", **collect("mem_limit")}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cpus": ["0"]}, "number of cores"),
        ({"cpus": ["nan"]}, "number of cores"),
        ({"memory": ["512"]}, "should be a size"),
        ({"memory": ["x=1G"]}, "no container 'x'"),
        ({"cpus": ["c=1"]}, "shares the container box"),
        ({"project_name": "My copy"}, "does not take the name"),
    ],
)
def test_a_wrong_option_is_named(render, options, message):
    with pytest.raises(ConfigError, match=message):
        render(**options)


@pytest.mark.parametrize(("name", "cores"), [("a", 4), ("b", 1), ("box", 2)])
def test_threads_follow_the_limit(render, monkeypatch, name, cores):
    service = render(cpus=["a=4", "b=0.5"])[name]
    for variable, value in service["environment"].items():
        monkeypatch.setenv(variable, value)
    monkeypatch.setattr(core_shares, "count_usable_cores", lambda: 6)
    monkeypatch.setattr(core_shares, "read_cpu_quota", lambda: service.get("cpus", float("inf")))
    assert core_shares.count_own_cores() == cores


@pytest.mark.parametrize(
    ("group", "limit", "events"),
    [
        ("0::/", "memory.max", "memory.events"),
        ("4:memory:/docker/1", "memory/memory.limit_in_bytes", "memory/memory.oom_control"),
    ],
)
def test_both_versions_of_control_groups_are_read(tmp_path, group, limit, events):
    files = {
        "proc/self/cgroup": group,
        f"sys/fs/cgroup/{limit}": "536870912\n",
        f"sys/fs/cgroup/{events}": "oom 5\noom_kill_disable 1\noom_kill 2\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert read_memory_limit(tmp_path) == 512 << 20
    assert memory_watch.count_memory_kills(str(find_memory_events(tmp_path))) == 2


def test_the_memory_limit_of_a_group_above_counts(tmp_path):
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/job/step")
    job = tmp_path / "sys/fs/cgroup/job"
    (job / "step").mkdir(parents=True)
    (job / "step/memory.max").write_text("max\n")
    assert read_memory_limit(tmp_path) is None
    (job / "memory.max").write_text("4096\n")
    assert read_memory_limit(tmp_path) == 4096


def test_frames_and_votes_get_half_of_a_containers_memory(monkeypatch):
    monkeypatch.setattr("hierfl.process.resources.read_memory_limit", lambda: 512 << 20)
    assert runpy.run_path(channel_options.__file__)["MAX_FRAME_BYTES"] == 256 << 20


@pytest.mark.medium
@pytest.mark.parametrize(("kills", "said"), [(1, ""), (2, "no memory\n")])
def test_only_a_kill_that_linux_counts_is_blamed_on_memory(tmp_path, kills, said):
    (tmp_path / "events").write_text("oom_kill 1\n")
    node = ["sh", "-c", f"echo oom_kill {kills} > events; kill -9 $$"]
    command = [sys.executable, "-P", "-S", memory_watch.__file__, "events", "no memory", *node]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (137, said)


@pytest.mark.parametrize("starter", ["compose", "docker run"])
@pytest.mark.parametrize(
    ("cause", "compose_advice", "run_advice"),
    [
        (OSError(errno.EROFS, os.strerror(errno.EROFS), "/data/cache"), "Write to /state", ":ro"),
        (OSError(errno.EACCES, os.strerror(errno.EACCES), "cache"), "Write to /state", "run -u"),
        (ModuleNotFoundError("No module named 'layers'"), "hierfl compose", "docker run -v"),
        (RuntimeError("unable to write to file </torch_9_1_0>"), "shm_size", "--shm-size"),
        (RuntimeError("dataloader's workers are out of shared memory"), "shm_size", "--shm-size"),
    ],
)
def test_errors_of_mounts_get_advice_only_in_containers(
    monkeypatch, caplog, starter, cause, compose_advice, run_advice
):
    advice = compose_advice if starter == "compose" else run_advice
    with pytest.raises(DataError) as caught:
        raise DataError("the loader failed") from cause
    assert add_container_advice(caught.value).hint is None
    monkeypatch.setenv("HIERFL_CONTAINER", "1")
    monkeypatch.setenv(NODE_VARIABLE, "1")
    if starter == "compose":
        monkeypatch.setenv(ORIGIN_VARIABLE, "{}")
    log_failure(caught.value, "a message")
    assert advice in caplog.text
    hint = add_container_advice(caught.value).hint
    assert advice in hint
    assert starter == "compose" or "compose" not in hint
