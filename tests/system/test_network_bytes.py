"""`network_bytes` and its estimates are within 20% of what the kernel has carried."""

from __future__ import annotations

import io
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import yaml

from benchmarks.common import capture
from benchmarks.common.capture import capture_packets, count_port_bytes, enter_network_namespace
from hierfl import run
from hierfl.preflight.describe import print_config_summary
from tests.support.nodes import warm_start
from tests.support.nodes.harness import hierfl, summary
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, allow_warnings


def can_capture() -> bool:
    if not (shutil.which("ip") and shutil.which("unshare")):
        return False
    return not subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode


pytestmark = [
    pytest.mark.system,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not can_capture(), reason="needs network namespaces, and so root on Linux"),
]

EDGE = {"name": "hall", "address": "127.0.0.1:4701", "devices": ["a", "b"]}
LOCAL_STEPS = {"name": "ef-fedavg", "options": {"local_steps": 9, "local_optimizer": "adam"}}
CASES = {
    "few-exchanges": {"algorithm": {**LOCAL_STEPS, "rounds": 20, "edge_steps": 2}, "adapt": {}},
    "small": {"algorithm": {"rounds": 20}},
    "large": {"algorithm": {"rounds": 3}, "model": {"mlp": {"hidden": [512, 512]}}},
    "region": {
        "algorithm": {"rounds": 20},
        "edges": [{"name": "north", "address": "127.0.0.1:4702", "edges": [EDGE]}],
    },
}


@pytest.fixture(scope="module")
def warm_folder() -> Iterator[Path]:
    """One network for all cases, with a warm parent of its own: a fork stays in its parent's."""
    from tests.support.nodes.warm_parent import start_warm_parent  # only Linux can import it

    with enter_network_namespace(), start_warm_parent() as folder:
        yield folder


@pytest.fixture(autouse=True)
def use_shared_network(warm_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    connect = partial(warm_start.open_connection, str(warm_folder / "socket"))
    monkeypatch.setattr(warm_start, "connect_to_parent", connect)
    monkeypatch.setattr(capture, "enter_network_namespace", nullcontext)


def write_project(keys: dict, has_tls: bool) -> None:
    for seed, name in enumerate(EDGE["devices"]):
        Path(name).mkdir()
        rows = np.random.default_rng(seed).normal(size=(200, 3))
        np.savetxt(f"{name}/rows.csv", rows, "%.3f", ",", header="light,soil,heat", comments="")
    data = {"root": "{name}", "dataset": {"csv": {"target": "heat"}}, "partition": {"kind": "own"}}
    tree = {
        "task": "regression",
        "model": "mlp",
        "data": {**data, "validation": 0.2},
        "cloud": {"address": "127.0.0.1:4700"},
        "edges": [EDGE],
        "security": {"certs": "certs" if has_tls else None},
    }
    Path("tree.yaml").write_text(yaml.safe_dump(tree | keys))
    if has_tls:
        assert hierfl("certs", "tree.yaml", "--out", "certs").returncode == 0


@pytest.mark.medium
@pytest.mark.parametrize("has_tls", [True, False], ids=["tls", "plain"])
@pytest.mark.parametrize("case", CASES)
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_each_link_agrees_with_the_kernel(case, has_tls, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_project(CASES[case], has_tls)
    with capture_packets() as packets:
        done = hierfl("run", "tree.yaml", "--out", "run", timeout=300)
    assert done.returncode == 0, done.stderr
    ports = {
        "device": 4701,
        **({"edge": 4702, "region": 4700} if case == "region" else {"edge": 4700}),
    }
    counted = {
        f"{tier}_{way}": size
        for tier, port in ports.items()
        for way, size in zip(("up", "down"), count_port_bytes(packets, port), strict=True)
    }
    reported = summary(Path("run"))
    print({link: round(reported["network_bytes"][link] / counted[link], 2) for link in counted})
    assert reported["network_bytes"] == pytest.approx(counted, rel=0.2)
    assert "network_estimated" not in reported
    assert done.stdout.index("The network carried ") < done.stdout.index("payload")

    in_memory = run("tree.yaml", runtime="memory", out="memory", progress=False)
    assert in_memory.summary["network_estimated"]
    print({link: round(in_memory.network_bytes[link] / counted[link], 2) for link in counted})
    device_bytes = pytest.approx(counted["device_up"] + counted["device_down"], rel=0.2)
    assert (
        in_memory.network_bytes["device_up"] + in_memory.network_bytes["device_down"]
        == device_bytes
    )
    print_config_summary(in_memory.config, text := io.StringIO())
    ((size, unit),) = re.findall(r"network: about ([\d.]+) ([kM])B", text.getvalue())
    assert 2 * float(size) * {"k": 1e3, "M": 1e6}[unit] == device_bytes
