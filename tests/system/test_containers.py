"""The commands of the README and the pages on containers, in real containers and a real browser.

Run by `make test-containers` alone, with each engine that is there. It needs root, iptables,
Chromium and the ports 8080 and 8081, and it replaces the image `hierfl`.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import time
import urllib.request
from contextlib import suppress

import pytest
import yaml
from PIL import Image
from safetensors.numpy import load

from tests.manual.pages import blocks
from tests.manual.reader import is_shown
from tests.support.apps import voting_app
from tests.support.apps.flower_apps import write_app
from tests.support.machines.browser import chromium
from tests.support.machines.containers import (
    COMMAND_LIMIT_S,
    COMPOSE_IN_IMAGE,
    DOCKER,
    DOCKER_1,
    PODMAN,
    ROOT,
    Project,
    list_documented_commands,
    wait_for,
    with_engines,
)
from tests.support.nodes.harness import hierfl, summary
from tests.support.samples.edited_project import MISMATCH, write_network
from tests.support.samples.slow_device import ALWAYS_SLEEPING_TASK, TOPOLOGY

pytestmark = [pytest.mark.containers, pytest.mark.timeout(3600)]

DEMO_URL = "http://localhost:8080"
AUDIENCE_URL = "http://localhost:8081"
NODES = ["cloud", *(f"{edge}{i}" for edge in ("east", "west") for i in ("", "-0", "-1", "-2"))]
TINY_TOPOLOGY = """
model: linear
data: {dataset: digits}
algorithm: {rounds: 3, edge_steps: 3}
edges: [{name: east, devices: [a, b]}]
"""
OWN_MODEL = """
import os, sys, time
import humanize
from torch import nn

def build():
    # Device b holds the run back, which would otherwise end before the test has looked at it.
    while "b" in sys.argv and not os.path.exists("/state/go"):
        time.sleep(0.1)
    print("the model has", humanize.apnumber(1), "layer")
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
"""
LOADER_WITH_WORKERS = """
import torch
from torch.utils.data import DataLoader

def load(root):
    # Each batch takes 77 MB of shared memory.
    photos = DataLoader([torch.ones(3, 224, 224)] * 256, 128, num_workers=2, timeout=300)
    assert sum(len(batch) for batch in photos) == 256
    rows = torch.randn(200, 20, generator=torch.Generator().manual_seed(0))
    labels = (rows[:, 0] > 0).long()
    return (rows[:150], labels[:150]), (rows[150:], labels[150:])
"""
WASTEFUL_LOADER = """
import sys
import torch

def load(root):
    if "pi-1" in sys.argv:
        torch.ones(600 << 20, dtype=torch.uint8)
    if "pi-2" in sys.argv:
        torch.save({}, root / "cache.pt")
    rows = torch.randn(200, 2000, generator=torch.Generator().manual_seed(0))
    labels = (rows[:, 0] > 0).long()
    return (rows[:150], labels[:150]), (rows[150:], labels[150:])
"""


@pytest.fixture(scope="module", autouse=True)
def untag_earlier_image():
    """podman-compose builds only a missing image, and would test the code of an earlier run."""
    if PODMAN.is_there():
        PODMAN("untag", "localhost/hierfl", "localhost/hierfl", fails=True)


@pytest.fixture
def clone(source, tmp_path):
    """A fresh clone. Compose names the project after its folder."""
    return shutil.copytree(source, tmp_path / f"hierfl-test-{os.getpid()}", symlinks=True)


def run_directly(topology, out, *overrides):
    """Run a topology in one process, without containers; return the model's hash."""
    sets = [word for text in (*overrides, "runtime=memory") for word in ("--set", text)]
    done = hierfl("run", str(topology), *sets, "--out", str(out), timeout=1800)
    assert done.returncode == 0, done.stderr
    return summary(out)["model_sha256"]


@pytest.fixture(scope="module")
def direct_demo(tmp_path_factory):
    """The run folder of the demo without containers."""
    out = tmp_path_factory.mktemp("direct") / "run"
    run_directly(ROOT / "examples/demo.yaml", out)
    return out


def wait_on_page(tab, expression):
    def is_true():
        with suppress(TimeoutError):  # beside nine containers, the browser may answer late
            return tab.value(expression)
        return False

    wait_for(is_true)


def open_page(tab, url):
    """Open a page without its animations, which take a core in a browser without a GPU."""
    tab.open(url)
    features = [{"name": "prefers-reduced-motion", "value": "reduce"}]
    tab.call("Emulation.setEmulatedMedia", features=features)


def download(url):
    with urllib.request.urlopen(url, timeout=60) as answer:
        return answer.read()


# -- the demo --------------------------------------------------------------------------------------


@with_engines(DOCKER, PODMAN)
def test_the_demo_in_a_fresh_clone(engine, clone, direct_demo, tmp_path, record_property):
    files = {*clone.rglob("*")}
    demo = Project(engine, clone)
    expected = summary(direct_demo)["model_sha256"]
    with demo.remove_afterwards(), chromium() as tab:
        with engine.type_in_terminal("docker compose up", clone, tmp_path / "first") as read:
            wait_for(lambda: read() and "demo-setup" in engine("ps", "-a"), COMMAND_LIMIT_S)
            built_at = time.monotonic()
            wait_for(lambda: f"page: {DEMO_URL}/\n" in read())
            # Without west-2 the run does not go on, so it cannot end before a slow browser is up.
            wait_for(lambda: re.search("round +1/40", read()))
            engine("stop", "demo-west-2")
            open_page(tab, DEMO_URL)
            wait_on_page(tab, "rows.length > 0")
            record_property("first_round_s", round(time.monotonic() - built_at))
            assert engine("port", "demo-cloud").split() == ["8080/tcp", "->", "127.0.0.1:8080"]
            check_that_each_holds_its_own_key_alone(demo)
            check_that_a_device_reaches_its_edge_and_no_further(demo)
            kill_and_restart_nodes(demo)
            check_result_page(tab, direct_demo)
            wait_for(lambda: f"model {expected}" in read())
            check_output_of_the_tutorial(read())
            demo.wait_for_exit(*NODES[1:])
        with engine.type_in_terminal("docker compose up", clone, tmp_path / "second") as read:
            wait_for(lambda: f"page: {DEMO_URL}/\n" in read())
            tab.reload()
            check_result_page(tab, direct_demo)
            demo.wait_for_exit(*NODES[1:])
            engine.type("docker cp demo-cloud:/state/demo run", tmp_path)
    assert summary(tmp_path / "run")["model_sha256"] == expected
    assert {*clone.rglob("*")} == files


RENAME_DEMO_RUN = (
    "docker compose run --rm --no-deps --entrypoint mv cloud -T /state/demo /state/demo-"
)


@with_engines(DOCKER)
def test_the_tutorials_changes_of_the_demo(engine, clone, tmp_path):
    """The first run is interrupted, which saves most of its rounds."""
    demo = Project(engine, clone)
    topology = clone / "examples/demo.yaml"

    def train_until(words):
        with engine.type_in_terminal("docker compose up", clone, tmp_path / "output") as read:
            wait_for(lambda: re.search(words, read()), COMMAND_LIMIT_S)
            return read()

    with demo.remove_afterwards():
        train_until("round +1/40")
        edit(topology, "model: cnn", "model: mlp")
        edit(topology, "rounds: 40", "rounds: 5")
        check_output_of_the_tutorial(engine.run_in_shell("docker compose up", clone, fails=True), 1)
        assert not demo.list_running()
        demo.type("docker cp demo-cloud:/state/demo run")
        demo.type("docker compose down")
        demo.type(f"{RENAME_DEMO_RUN}cnn")
        assert "round 5/5" in train_until("is finished")
        assert find_advice(demo, "Apply it to new data") in list_documented_commands()
        check_that_the_advice_classifies_a_picture(demo, side=28)

        edit(topology, "devices: 3", "devices: 4")
        output = engine.run_in_shell("docker compose up", clone, fails=True)
        check_output_of_the_tutorial(output, 2)
        demo.type("docker compose down")
        demo.type(re.search("docker run .* > compose.yaml", output)[0])
        demo.type(f"{RENAME_DEMO_RUN}mlp")
        expected = run_directly(topology, tmp_path / "direct")
        assert f"model {expected}" in train_until("is finished")
        engine.run_in_shell("docker cp demo-cloud:/state/demo-mlp second", tmp_path)
        assert summary(tmp_path / "second")["devices"] == 6


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new, 1))


def find_advice(project, words):
    """Return the command that the cloud's summary gives after these words."""
    return re.search(f"{words}: (.*)", project.read_log("cloud"))[1]


def check_that_the_advice_classifies_a_picture(project, side):
    project.folder.chmod(0o755)  # pytest makes private folders, which user 1000 cannot read
    Image.new("L", (side, side)).save(project.folder / "new.png")
    command = find_advice(project, "Apply it to new data").replace("FILE", "new.png")
    header, row = project.engine.run_in_shell(command, project.folder).splitlines()
    assert header == "row,class,probability"
    assert int(row.split(",")[1]) in range(10)


def check_that_doctor_has_the_keys(project, service):
    command = f"docker compose run --rm --no-deps {service} doctor /topology.yaml --name {service}"
    command += " --set edges.0.address=east:9400"
    output = project.engine.run_in_shell(command, project.folder)
    assert re.search(f"ok +TLS of {service}", output)


def check_output_of_the_tutorial(output, number=0):
    """Numbers are not compared: they depend on the CPU, and on the nodes that were killed."""
    page = (ROOT / "docs/tutorial-containers.md").read_text()
    shown = [block.text for block in blocks(page) if block.kind == "text"][number]
    printed = re.sub(r"(?m)^.*?\|(\x1b\[0m)?", "", output)  # without the containers' names
    assert is_shown(re.sub("[0-9a-f]{64}", "...", shown), printed, with_numbers=False), printed


def check_that_each_holds_its_own_key_alone(demo):
    for node in set(NODES) - {"west-2"}:
        assert demo.read_privileges(node) == (1000, 0)
        held = demo.execute(node, "ls", "-A", "/certs").split()
        assert sorted(held) == sorted(["ca.crt", f"{node}.crt", f"{node}.key"])


def check_that_a_device_reaches_its_edge_and_no_further(demo):
    addresses = {node: demo.list_addresses(node) for node in ("cloud", "east", "west")}
    assert demo.can_connect("east", addresses["cloud"]["cloud"])
    assert demo.can_connect("east-0", addresses["east"]["east"])
    beyond = [*addresses["cloud"].values(), *addresses["west"].values(), addresses["east"]["cloud"]]
    for address in beyond:
        assert not demo.can_connect("east-0", address), f"east-0 reaches {address}"
    for node in ("cloud", "east", "east-0"):
        demo.execute(node, "python", "-m", "hierfl.deploy.containers.healthcheck")


def kill_and_restart_nodes(demo):
    """A node that crashes is started again by Docker, one that is killed by the user."""
    demo.wait_for_log("cloud", "west-2 since .* cannot reach west at west:9400")
    os.kill(int(demo.inspect("east-1", ".State.Pid")), signal.SIGKILL)
    demo.type("docker compose kill west")
    demo.wait_for_exit("west", code=137)
    if demo.engine is PODMAN:  # it restarts no container that depends on one that has exited
        demo.engine("start", demo.find_id("east-1"))
    else:
        wait_for(lambda: demo.inspect("east-1", ".RestartCount") == "1")
    assert "round 40/40" not in demo.read_log("cloud")
    demo.type("docker compose start west")
    demo.engine("start", demo.find_id("west-2"))


def check_result_page(tab, direct_run):
    wait_on_page(tab, "document.querySelectorAll('#downloads a').length")
    expected = summary(direct_run)["model_sha256"]
    assert expected[:12] in tab.text("#summary")
    assert tab.value("rows.length") == 40
    report, model, *_ = tab.value("[...document.querySelectorAll('#downloads a')].map(a => a.href)")
    assert expected[:12] in download(report).decode()
    ours = load(download(model))
    theirs = load((direct_run / "model.safetensors").read_bytes())
    assert ours.keys() == theirs.keys()
    assert all((ours[name] == theirs[name]).all() for name in ours)


@with_engines(DOCKER, PODMAN)
def test_the_image_has_no_source_tree_and_no_cuda(engine, image):
    code = "import os, torch; print(*os.listdir('/')); print(torch.version.cuda, os.getuid())"
    said = engine("run", "--rm", "--network=none", "--entrypoint=python", "hierfl", "-c", code)
    folders, facts = said.splitlines()
    assert facts == "None 1000"
    assert not {"build", "wheel", "tools"} & set(folders.split())


@with_engines(DOCKER, PODMAN)
def test_what_an_audience_is_shown(engine, clone):
    show = Project(engine, clone / "deploy/audience")
    assert "cd deploy/audience" in list_documented_commands()
    with show.remove_afterwards("docker compose --profile later down -v"), chromium() as tab:
        show.type("docker compose up -d")
        show.wait_for_log("cloud", f"page: {AUDIENCE_URL}/")
        open_page(tab, AUDIENCE_URL)
        for device in ("east-0", "east-1", "east-2", "west-0", "west-1", "west-2"):
            wait_for_drawn_node(tab, device, "dataset.state == 'voting'")

        show.type("docker compose stop east-1")
        wait_for_drawn_node(tab, "east-1", "dataset.state == 'missing'")
        wait_for_more_rounds(tab)

        show.type("docker compose kill west")
        for device in ("west-0", "west-1", "west-2"):
            wait_for_drawn_node(tab, device, "dataset.parent == 'east'")
        wait_for_more_rounds(tab)
        show.type("docker compose start west")
        wait_for_drawn_node(tab, "west-0", "dataset.parent == 'west'")

        show.type("docker compose exec west-0 hierfl container link --up 100kbit")
        wait_for_drawn_node(tab, "west-0", "classList.contains('slow')")
        show.type("docker compose exec west-0 hierfl container link")
        assert "tbf" not in show.execute("west-0", "tc", "qdisc")

        show.type("docker compose --profile later up -d --no-deps east-3")
        wait_for_drawn_node(tab, "east-3", "dataset.state == 'voting'")
        wait_for_more_rounds(tab)
        assert show.read_log("cloud").count("page: ") == 1, "the cloud has been started again"


def wait_for_drawn_node(tab, name, condition):
    wait_on_page(tab, f"document.querySelector('#tree [data-name={name}]')?.{condition}")


def wait_for_more_rounds(tab):
    """Two, since the first one may have been nearly complete."""
    wait_on_page(tab, f"rows.length >= {tab.value('rows.length') + 2}")


# -- one's own federation --------------------------------------------------------------------------


@with_engines(DOCKER, PODMAN)
def test_own_code_packages_and_links(project, tmp_path):
    """The file is written by the image. The module needs a package, the exporter an extra."""
    own_keys = """
metrics: {prometheus: "127.0.0.1:9464"}
links: {nodes: {a: {up: 2mbit}, east: {down: 40kbit}}}
"""
    topology = project.folder / "topology.yaml"
    topology.write_text(TINY_TOPOLOGY.replace("linear", "own_model:build") + own_keys)
    (project.folder / "own_model.py").write_text(OWN_MODEL)
    (project.folder / "pyproject.toml").write_text('[project]\ndependencies = ["humanize"]\n')
    project.type(COMPOSE_IN_IMAGE)
    with project.remove_afterwards():
        project.type("docker compose up -d")
        project.wait_for_log("east", "waiting for cloud")
        project.wait_for_log("a", "waiting for east")
        assert project.read_privileges("a") == (1000, 0)
        assert "rate 2Mbit" in project.execute("a", "tc", "qdisc")
        assert measure_download_bits_per_s(project, "east") < 1.2 * 40_000
        assert "the model has one layer" not in project.read_log("b")
        project.execute("b", "touch", "/state/go")
        project.wait_for_exit("a", "b", "east")
        assert "the model has one layer" in project.read_log("a")
        assert "not installed" not in project.read_log("cloud")
        project.wait_for_log("cloud", "nodes that connect later are told so")
        assert b"<html" in download(f"{DEMO_URL}/report.html")


@with_engines(DOCKER)
def test_from_files_to_predictions_as_a_user_that_the_image_does_not_know(engine, image, tmp_path):
    project = Project(engine, tmp_path / "weather")
    for number in (1, 2):
        folder = project.folder / f"sensors/pi-{number}"
        folder.mkdir(parents=True)
        heats = [(37 * row) % 100 + number / 10 for row in range(100)]
        rows = [f"{heat},{'warm' if heat > 50 else 'cold'}\n" for heat in heats]
        (folder / "log.csv").write_text("".join(["heat,label\n", *rows]))
    (project.folder / "new.csv").write_text("heat\n10.5\n90.5\n")

    def type_as_user(arguments):
        # The test runs as root; a user would own these files already.
        subprocess.run(["chown", "-R", "1234:1234", project.folder], check=True)
        user = '"$(id -u):$(id -g)"'
        command = f'docker run --rm -u {user} -v "$PWD:$PWD" -w "$PWD" hierfl {arguments}'
        return project.type(command, lambda text: text.replace(user, "1234:1234"))

    type_as_user("init . --data sensors")
    project.type(COMPOSE_IN_IMAGE)
    with project.remove_afterwards():
        project.type("docker compose up -d")
        project.wait_for_exit("pi-1", "pi-2")
        project.wait_for_log("cloud", "nodes that connect later are told so")
        project.type("docker cp weather-cloud:/state/weather run")
        project.type("docker cp weather-pi-1:/state/pi-1.model .")
        predict = find_advice(project, "Apply it to new data").replace("DEVICE", "pi-1")
        printed = engine.run_in_shell(predict.replace("FILE", "new.csv"), project.folder)
        assert re.findall("cold|warm", printed) == ["cold", "warm"]
        engine.run_in_shell(find_advice(project, "out of the container"), project.folder)
    assert [*project.folder.glob("weather-*/report.html")]
    assert (project.folder / "run/model.safetensors").exists()
    assert re.findall("cold|warm", type_as_user("predict pi-1.model new.csv")) == ["cold", "warm"]


@with_engines(DOCKER, PODMAN)
def test_a_container_reads_no_secret_of_a_project_that_is_its_data(project, tmp_path):
    """The keys are made after the compose file."""
    files = {
        "study/__init__.py": OWN_MODEL.replace("import humanize\n", "").replace(
            "humanize.apnumber", ""
        ),
        "study/.env": "MARK-in-package",
        ".env": "TOKEN=MARK-in-project",
        "hosts.yaml": "hosts: [{name: MARK-host, nodes: [cloud]}]",
        "rows.txt": "MARK-data",
        "topology.yaml": TINY_TOPOLOGY.replace("linear", "study:build").replace(
            "digits", "digits, root: ."
        )
        + "notify: echo MARK-notify\nsecurity: {certs: certs}\n",
    }
    (project.folder / "study/empty").mkdir(parents=True)
    for name, text in files.items():
        (project.folder / name).write_text(text)
    project.type(COMPOSE_IN_IMAGE, lambda text: text.replace("--page 127.0.0.1:8080 --stay", ""))
    project.type("hierfl certs topology.yaml --out certs")
    with project.remove_afterwards():
        project.type("docker compose up -d")
        project.wait_for_log("a", "waiting for east")
        assert project.execute("a", "ls", "-A", "/code/study").split() == ["__init__.py", "empty"]
        search = "grep -rlsE 'MARK-|PRIVATE KEY' /certs /code /data /settings /topology.yaml | sort"
        assert project.execute("a", "sh", "-c", search).split() == [
            "/certs/a.key",
            "/data/rows.txt",
        ]
        project.execute("b", "touch", "/state/go")
        project.wait_for_exit("cloud", "east", "a", "b")
        direct = run_directly(project.folder / "topology.yaml", tmp_path / "direct")
        assert f"model {direct}" in project.read_log("cloud")


@with_engines(DOCKER)
def test_a_slow_containers_late_ballots_count(project):
    tree = yaml.safe_load(TINY_TOPOLOGY) | yaml.safe_load(TOPOLOGY)
    tree["algorithm"]["edge_steps"] = 10
    (project.folder / "topology.yaml").write_text(yaml.safe_dump(tree))
    (project.folder / "sleeping.py").write_text(ALWAYS_SLEEPING_TASK)
    project.type(COMPOSE_IN_IMAGE)
    with project.remove_afterwards():
        project.type("docker compose up -d")
        project.wait_for_log("cloud", "nodes that connect later are told so")
        result = json.loads(project.execute("cloud", "cat", "/state/demo/summary.json"))
        slow = result["device_shares"]["slow"]
        assert 0.1 <= slow["counted_share"] < 0.6 and slow["made_up_share"] > 0


@with_engines(DOCKER)
def test_a_restarted_container_refuses_an_edited_model(project):
    tree = yaml.safe_load(TINY_TOPOLOGY)
    tree |= {"model": "nets:Net", "algorithm": {"rounds": 3, "edge_steps": 4}}
    (project.folder / "topology.yaml").write_text(yaml.safe_dump(tree))
    write_network(project.folder, max_gradients=7)
    project.type(COMPOSE_IN_IMAGE)
    with project.remove_afterwards():
        project.type("docker compose up -d")
        project.wait_for_log("cloud", "round 1/3")
        containers = [*map(project.find_id, ("cloud", "east", "a", "b"))]
        for width, words in ((8, MISMATCH), (16, "round 3/3")):
            project.engine("stop", *containers)
            write_network(project.folder, width)
            project.engine("start", *containers)
            project.wait_for_log("cloud", words)
        log = project.read_log("cloud")
        assert log.count("round 1/3") == log.count(MISMATCH) == 1
        assert "--out" not in log


@with_engines(DOCKER)
@pytest.mark.parametrize(("insecure", "adviser"), [("false", "setup"), ("true", "cloud")])
def test_the_printed_commands_start_a_changed_federation(project, tmp_path, insecure, adviser):
    """Without certificates there is no setup container."""
    topology = project.folder / "topology.yaml"
    topology.write_text(f"{TINY_TOPOLOGY}security: {{insecure: {insecure}}}\n")
    project.engine.run_in_shell("hierfl compose topology.yaml > compose.yaml", project.folder)
    with project.remove_afterwards():
        project.type("docker compose up")
        edit(topology, "[a, b]}", "[c]}, {name: west, devices: [a]}")
        project.engine.run_in_shell("docker compose up -d", project.folder, adviser == "setup")
        project.wait_for_log(adviser, "docker compose up")
        assert project.inspect("cloud", ".RestartCount") == "0"
        advice = project.read_log(adviser)
        for command in re.findall("(?m)^    ((?:docker|hierfl) .*)", advice):
            project.engine.run_in_shell(command, project.folder)
        assert f"model {run_directly(topology, tmp_path / 'direct')}" in project.read_log("cloud")
        kept = next(re.finditer(r"/state/demo-[\d-]+", advice))[0]
        project.engine.run_in_shell(f"docker cp demo-cloud:{kept} kept", project.folder)
        # The advice keeps the volumes of b, which has left the file, so `down -v` misses them.
        volumes = [f"{project.folder.name}_b-{kind}" for kind in ("state", "certs")]
        project.engine("volume", "rm", *(volumes[:1] if insecure == "true" else volumes))
    assert summary(project.folder / "kept")["rounds"] == 3


@with_engines(DOCKER)
def test_small_machines_and_a_loader_that_writes(project):
    tree = yaml.safe_load(TINY_TOPOLOGY) | {
        "model": "mlp",
        "threads": "auto",
        "data": {"dataset": "loading:load", "root": "data"},
        "edges": [{"name": "east", "devices": ["pi-1", "pi-2"]}],
    }
    (project.folder / "topology.yaml").write_text(yaml.safe_dump(tree))
    (project.folder / "data").mkdir()
    loader = project.folder / "loading.py"
    loader.write_text(WASTEFUL_LOADER)
    project.type(next(line for line in list_documented_commands() if "--cpus" in line))
    with project.remove_afterwards():
        project.type("docker compose up -d")
        project.wait_for_log("pi-2", "Write to /state")
        project.wait_for_log("pi-1", "pi-1 was killed: out of memory; .* a limit of 512M")
        project.engine.run_in_shell("docker compose stop", project.folder)
        edit(loader, "600 << 20", "1")
        edit(loader, 'root / "cache.pt"', '"/state/cache.pt"')
        project.type("docker compose up -d")
        project.wait_for_exit("cloud", "pi-1", "pi-2")
        assert "out of memory" not in project.read_log("pi-2")
        for name, threads in (("pi-1", 1), ("pi-2", 2)):
            project.engine("cp", f"demo-{name}:/state", str(project.folder / name))
            (record,) = (project.folder / name).glob("*/*.threads")
            assert int(record.read_text()) == threads


@with_engines(DOCKER, DOCKER_1)
def test_parents_named_like_addresses_and_a_loader_with_workers(project):
    """The edge finds the interface for its link by the region's name. TLS verifies both names."""
    tree = yaml.safe_load(TINY_TOPOLOGY) | {
        "data": {"dataset": "loading:load"},
        "edges": [{"name": "0x10", "edges": [{"name": "101", "devices": ["7"]}]}],
        "links": {"nodes": {"101": {"up": "100mbit"}}},
    }
    (project.folder / "topology.yaml").write_text(yaml.safe_dump(tree))
    (project.folder / "loading.py").write_text(LOADER_WITH_WORKERS)
    project.engine.run_in_shell("hierfl compose topology.yaml > compose.yaml", project.folder)
    with project.remove_afterwards():
        project.type("docker compose up -d")
        project.wait_for_exit("cloud", "0x10", "101", "7")
        assert "link: up 100mbit" in project.read_log("101")
        assert "round 3/3" in project.read_log("cloud")


@with_engines(DOCKER)
def test_more_networks_than_dockers_pools_have(project):
    """Only the nodes of one edge are started, since each needs PyTorch's memory."""
    edges = [{"name": f"site-{number}", "devices": 1} for number in range(32)]
    tree = yaml.safe_load(TINY_TOPOLOGY) | {"edges": edges}
    (project.folder / "topology.yaml").write_text(yaml.safe_dump(tree))
    project.engine.run_in_shell("hierfl compose topology.yaml > compose.yaml", project.folder)
    with project.remove_afterwards():
        project.engine.run_in_shell("docker compose create", project.folder)
        project.engine.run_in_shell("docker compose up -d cloud site-31 site-31-0", project.folder)
        wait_for(lambda: project.can_connect("site-31-0", "site-31"))
        cloud = project.list_addresses("cloud")["cloud"]
        assert project.can_connect("site-31", cloud)
        assert not project.can_connect("site-31-0", cloud)


@with_engines(DOCKER)
def test_a_node_of_docker_run_gets_advice_for_docker_run(project):
    """The containers have no network, so the name is asked of nobody."""
    tree = yaml.safe_load(TINY_TOPOLOGY) | {"security": {"insecure": True}}
    tree["edges"][0]["address"] = "hub.local:4701"
    (project.folder / "topology.yaml").write_text(yaml.safe_dump(tree))
    (project.folder / "loading.py").write_text(WASTEFUL_LOADER)

    def fail(arguments):
        run = 'docker run --rm --network none -m 512m --memory-swap 512m -v "$PWD:/site" -w /site'
        output = project.engine.run_in_shell(f"{run} hierfl {arguments}", project.folder, True)
        assert "compose" not in output
        return output

    device = "device topology.yaml --state /state --name"
    assert "--add-host" in fail("doctor topology.yaml --name a")
    assert "--add-host" in fail(f"{device} a --set quorum.round_timeout=1")
    assert "docker run -v" in fail(f"{device} a --set data.dataset=absent:load")
    wasteful = "--set data.dataset=loading:load --set edges.0.devices=[pi-1]"
    assert "docker run --memory" in fail(f"{device} pi-1 {wasteful}")


@with_engines(DOCKER, PODMAN)
def test_two_copies_on_one_host(project):
    (project.folder / "topology.yaml").write_text(TINY_TOPOLOGY)
    second = Project(project.engine, project.folder, "second")
    project.type(COMPOSE_IN_IMAGE)
    second.type(next(line for line in list_documented_commands() if "--project-name" in line))
    with project.remove_afterwards():
        with second.remove_afterwards("docker compose -f compose.second.yaml down -v"):
            project.type("docker compose up -d")
            second.type("docker compose -f compose.second.yaml up -d")
            for copy in (project, second):
                copy.wait_for_log("cloud", "(?s)round 3/3.*nodes that connect later are told so")
            assert b"<html" in download(f"{AUDIENCE_URL}/report.html")
        assert b"<html" in download(f"{DEMO_URL}/report.html")


@with_engines(DOCKER)
def test_an_apps_nodes_vote_in_containers(project):
    write_app(project.folder / "app", voting_app.APP, "torch")
    edges = [{"name": "east", "devices": ["a", "b"]}, {"name": "west", "devices": ["c", "d"]}]
    tree = {"app": {"path": "app", "vote": True, "compress": True}, "edges": edges}
    (project.folder / "topology.yaml").write_text(yaml.safe_dump(tree))
    project.type(COMPOSE_IN_IMAGE)
    with project.remove_afterwards():
        project.type("docker compose up -d")
        project.wait_for_log("cloud", "votes: 48 votes")
        project.engine("cp", f"{project.find_id('a')}:/work", str(project.folder))
    assert voting_app.read_voters(project.folder / "work", "a", 3) == ["ab"] * voting_app.STEPS


def measure_download_bits_per_s(project, service):
    """Return the rate at which a container gets the cloud's page. Load can only lower it."""
    code = """
import time, urllib.request
request = urllib.request.Request("http://cloud:8080/", headers={"Host": "localhost"})
start = time.monotonic()
size = len(urllib.request.urlopen(request).read())
print(8 * size / (time.monotonic() - start))
"""
    project.wait_for_log("cloud", "page: ")
    return float(project.execute(service, "python", "-c", code))


@with_engines(DOCKER, DOCKER_1, PODMAN)
def test_own_certificates_need_no_chown_and_can_be_revoked(project, tmp_path):
    """Without --stay all containers exit, as the commands of earlier releases expect."""
    topology = project.folder / "topology.yaml"
    topology.write_text(TINY_TOPOLOGY)
    project.type("hierfl certs topology.yaml --out certs")
    (project.folder / "certs/revoked").write_text("b\n")
    project.engine.run_in_shell("hierfl compose topology.yaml > compose.yaml", project.folder)
    with project.remove_afterwards():
        project.type("docker compose up -d")
        project.wait_for_log("b", "is revoked")
        assert project.read_privileges("a") == (1000, 0)
        assert project.execute("a", "ls", "/certs").split() == ["a.crt", "a.key", "ca.crt"]
        project.engine("stop", project.find_id("b"))  # or the engine would start it again itself
        check_that_doctor_has_the_keys(project, "a")
        emptied = project.folder / "certs/revoked/new"  # editors replace the file
        emptied.write_text("# nobody\n")
        emptied.replace(emptied.with_name("revoked"))
        project.engine("start", project.find_id("b"))
        project.wait_for_exit("cloud", "east", "a", "b")
        assert f"model {run_directly(topology, tmp_path / 'direct')}" in project.read_log("cloud")
        check_that_the_advice_classifies_a_picture(project, side=8)


@with_engines(DOCKER)
def test_the_compose_file_of_the_last_release(project):
    """Its nodes are the nodes of the demo, so only the training is made short."""
    release = subprocess.run(
        ["git", "show", "373fd89:deploy/compose.yaml"], cwd=ROOT, capture_output=True, text=True
    )
    if release.returncode:
        pytest.skip("this copy of the repository has no history")
    (project.folder / "compose.yaml").write_text(release.stdout)
    topology = project.folder.parent / "examples/demo.yaml"
    topology.parent.mkdir()
    demo = (ROOT / "examples/demo.yaml").read_text()
    topology.write_text(demo.replace("rounds: 40", "rounds: 1").replace("cnn", "linear"))
    data = project.folder / "data"
    data.mkdir()
    project.type("hierfl certs ../examples/demo.yaml --out certs")
    project.type("chown -R 1000 certs")
    (project.folder / ".env").write_text(f"HIERFL_DATA={data}\n")
    with project.remove_afterwards():
        project.type("docker compose up -d")
        project.wait_for_exit(*NODES)
        assert re.search("model [0-9a-f]{64}", project.read_log("cloud"))


# -- Flower's engine -------------------------------------------------------------------------------


@with_engines(DOCKER, PODMAN)
def test_the_demo_on_flowers_engine(engine, image, clone, tmp_path):
    rounds = "algorithm.rounds=2"
    expected = run_directly(clone / "examples/demo.yaml", tmp_path / "direct", rounds)
    flower = Project(engine, (clone / "deploy").rename(clone / clone.name))
    flower.type("hierfl certs ../examples/demo.yaml --out certs")
    flower.type("chown -R 1000 certs")
    with flower.remove_afterwards("docker compose -f compose-flower.yaml down -v"):
        flower.type("docker compose -f compose-flower.yaml up -d")
        flower.wait_for_log("cloud", "run: ")
        run = next(line for line in list_documented_commands() if " exec -T cloud flwr " in line)
        assert "--run-config '" in run
        shorter = f"--run-config '{rounds} wait=600.0 "
        flower.type(run, lambda text: text.replace("--run-config '", shorter))
        result = json.loads(flower.execute("cloud", "cat", "/state/run/summary.json"))
        assert result["devices"] == 6
        assert result["model_sha256"] == expected
