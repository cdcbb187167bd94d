"""`hierfl flower run` with `--out`, `--page` and `--set`, and where Flower's log appears."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
import yaml

from hierfl.cli import main
from tests.support.apps.flower_apps import write_app
from tests.support.machines.ports import reserve_ports
from tests.support.nodes.harness import ENVIRONMENT, command, started
from tests.support.waiting.events import LIMIT_S, line_with

pytestmark = pytest.mark.system

LOGS_ONE_LINE = """
import logging
from pathlib import Path

from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

client = ClientApp()
server = ServerApp()


@server.main()
def main(grid, context):
    logging.getLogger("flwr").info("the step is %s", context.run_config["step.size"])
    if gate := context.run_config["results"]:
        Path(gate).read_text()
"""


@pytest.mark.slow
def test_the_options_of_hierfl_run(tmp_path: Path) -> None:
    app = write_app(tmp_path / "app", LOGS_ONE_LINE)
    gate = tmp_path / "gate"
    os.mkfifo(gate)  # the run lasts until the page has been read
    out = tmp_path / "mine"
    options = ["--nodes", "1", "--out", str(out), "--run-config", f'results="{gate}"']
    sets = ["--set", "restart=always", "--set", "app.run_config.step.size=0.125"]
    with started("flower", "run", "--page", str(app), *options, *sets, cwd=tmp_path) as run:
        address = line_with(run, "page: ").split()[1]
        with build_opener(ProxyHandler({})).open(address, timeout=LIMIT_S) as page:
            assert page.headers.get_content_type() == "text/html"
        line_with(run, "the step is 0.125")
        gate.write_text("")
        printed = run.stdout.read()
        errors = run.stderr.read()
        assert run.wait(LIMIT_S) == 0, errors
    assert "the step is" not in printed + errors  # no second time
    assert (out / "logs" / "cloud.log").read_text().count("the step is 0.125") == 1
    assert yaml.safe_load((out / "config.yaml").read_text())["restart"] == "always"
    assert (out / "summary.json").exists()
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
@pytest.mark.parametrize("errors", [subprocess.STDOUT, subprocess.PIPE], ids=["joined", "apart"])
def test_a_cloud_on_its_own_shows_each_line_once(errors: int, tmp_path: Path) -> None:
    write_app(tmp_path / "app", LOGS_ONE_LINE)
    (port,) = reserve_ports(1)
    topology = {"app": "app", "cloud": {"address": f"127.0.0.1:{port}"}, "edges": [{"name": "a"}]}
    (tmp_path / "tree.yaml").write_text(yaml.safe_dump(topology))
    with started("device", "tree.yaml", "--name", "a", cwd=tmp_path):
        cloud = subprocess.run(
            command("cloud", "tree.yaml"),
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            cwd=tmp_path,
            env=ENVIRONMENT,
            timeout=LIMIT_S,
            check=True,
        )
    assert (cloud.stdout + (cloud.stderr or "")).count("the step is") == 1


@pytest.mark.parametrize(
    ("option", "says"),
    [
        (["--set", "restart=often"], "--set restart=often"),
        (["--set", "algorithm.rounds=3"], "the Flower app defines it"),
        (["--set", "app.run_config.unknown=1"], "unknown"),
        (["--out", "earlier"], "holds an earlier run"),
    ],
)
def test_a_wrong_option_is_refused(option, says, tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    write_app(tmp_path / "app", LOGS_ONE_LINE)
    (tmp_path / "earlier").mkdir()
    (tmp_path / "earlier" / "summary.json").write_text("{}")
    with pytest.raises(SystemExit) as end:
        main(["flower", "run", "app", "--nodes", "1", *option])
    assert end.value.code == 2
    assert says in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()
