"""`hierfl init --hub --repeat` writes a project that can be deployed without editing it."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from hierfl.config import load_config
from tests.unit.conftest import Run

TOPOLOGY = Path("site/topology.yaml")


@pytest.mark.medium
@pytest.mark.parametrize(
    "more", ["", "--metered", "--privacy none", "--privacy secure-sum --epsilon 4"]
)
def test_the_first_device_runs_the_servers(hierfl: Run, more: str) -> None:
    result = hierfl(
        "init", "site", "--hub=192.0.2.20", "--repeat=13:00", "--edges=2", *more.split()
    )
    assert result.code == 0, result.err
    assert "--set repeat=null" in result.out
    config = load_config(TOPOLOGY)
    addresses = [node.address for node in (config.cloud, *config.edges)]
    assert addresses == ["192.0.2.20:4700", "192.0.2.20:4701", "192.0.2.20:4702"]
    assert (config.repeat.at, config.repeat.keep, config.quorum.devices) == ("13:00", 30, 0.6)
    assert config.evaluate.at == "devices"
    hub, *others = yaml.safe_load(Path("site/hosts.yaml").read_text())["hosts"]
    assert hub["nodes"] == ["cloud", "edge-1", "edge-2", "device-1"]
    assert [host["nodes"] for host in others] == [[f"device-{i}"] for i in range(2, 7)]
    assert hierfl("certs", TOPOLOGY, "--out=site/certs").code == 0
    assert hierfl("deploy", TOPOLOGY, "--hosts=site/hosts.yaml").code == 0


def test_a_period_on_one_machine(hierfl: Run) -> None:
    assert hierfl("init", "site", "--data=digits", "--repeat=6h").code == 0
    assert load_config(TOPOLOGY).repeat.every == "6h"
    assert load_config(TOPOLOGY).quorum.wait_for_slow_devices


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--hub=127.0.0.1", "cannot reach"),
        ("--hub=::", "cannot reach"),
        ("--hub=192.0.2.20:4700", "without a port"),
        ("--hub=", "an IP address"),
        ("--hub=192.0.2.20 --boards", "with --boards"),
        ("--hub=192.0.2.20 --machines=one", "with --machines one"),
        ("--repeat=25:00", "such as 03:00"),
        ("--repeat=nightly", "such as 6h"),
    ],
)
def test_a_wrong_option_writes_nothing(hierfl: Run, options: str, message: str) -> None:
    result = hierfl("init", "site", *options.split())
    assert result.code == 2 and message in result.err
    assert not Path("site").exists()
