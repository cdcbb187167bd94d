"""Which topologies and commands take boards, and the folder that `hierfl micro` writes."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import pytest
import yaml

from hierfl.clients.micro.client_modules import CLIENT_FOLDER
from hierfl.config import Config, load_config, read_config
from hierfl.config.conflicts import CONFLICTS
from hierfl.config.digest import compute_config_digest
from hierfl.config.types import ConfigSection
from hierfl.datastats.facts import Facts
from hierfl.errors import ConfigError
from hierfl.planning.boards import MIN_HEAP_BYTES, describe_boards, estimate_step_s
from hierfl.planning.plan import resolve_config
from tests.support.boards.boards import HAS_MICROPYTHON, MICROPYTHON, make_topology, write_rows
from tests.support.nodes.commands import call

KEYS_WITH_BOARDS = """
    name seed restart folder start_from start_matching evaluate adapt device weights quorum failover
    allowed_edges security cloud edges notify report_loss allow_differences metrics loss.balance
    repeat.every repeat.at repeat.accept_worse repeat.keep ask_privacy
    data.root data.validation data.max_examples
    data.dataset.csv.features data.dataset.csv.missing data.dataset.csv.optional algorithm.lr
    algorithm.adapt_lr algorithm.schedule algorithm.momentum algorithm.batch_size algorithm.rounds
    algorithm.edge_steps algorithm.round_time algorithm.participation algorithm.weight_decay
    algorithm.warmup algorithm.options data.max_damaged_share nodes_csv include_files threads
    algorithm.fix_batch_norm
"""
"""The keys that work with boards, whatever their values are."""

CONVERTED_CSV_KEYS = """
    files delimiter decimal encoding names columns missing_values missing_words na brackets series
    dates rotated sheet long class_from anomaly_label max_gap normal_labels rules filling
    real_values screening
"""
"""The keys that the reader applies to the rows that a board is given."""

KEYS_OF_DESCRIBED_CONFLICTS = "algorithm.name data.partition data.horizon downlink uplink"
"""Rows of the boards' conflicts check these keys, but describe them in words."""

KEYS_WITHOUT_EFFECT = "data.class_order data.token_targets data.constant data.glitches"
"""A board has no loader, cannot tell a constant from rounding errors, and sorts no column."""


@pytest.fixture
def topology(tmp_path: Path) -> Path:
    keys = make_topology(tmp_path / "data")
    keys["edges"][0]["gateway"]["address"] = "127.0.0.1:4702"
    for seed, name in enumerate(("b-1", "b-2")):
        write_rows(tmp_path / "data" / name, seed, 30)
    (tmp_path / "topology.yaml").write_text(yaml.safe_dump(keys))
    return tmp_path / "topology.yaml"


@pytest.mark.parametrize(
    "override",
    [
        "runtime=memory",
        "model=cnn",
        "task=segmentation",
        "personal=['3.*']",
        "data.dataset=digits",
        "data.dataset.csv.categories=[fixed]",
        "data.dataset.csv.target=null",
        "data.partition={kind: iid}",
        "data.standardize=device",
        "algorithm.name=ef-fedavg",
        "algorithm.tie=zero",
        "algorithm.clip=1",
        "algorithm.lr_factors={'3.*': 2}",
        "downlink.codec=ternary",
        "overlap.rounds=1",
        "mobility=moves:choose",
        "privacy={kind: secure-sum}",
        "faults={sign_flip: [b-1]}",
        "hosts={pi: [b-1]}",
        "repeat.when={rows: 5}",
        "edges.0.least=1",
        "edges.0.gateway.devices=[b-3]",
        "edges.0.gateway.serial={b-3: /dev/ttyACM0}",
    ],
)
def test_what_boards_cannot_do_is_refused_with_its_key(topology: Path, override: str) -> None:
    with pytest.raises(ConfigError) as raised:
        load_config(topology, [override])
    assert override.partition("=")[0] in raised.value.message


@pytest.mark.parametrize(
    ("overrides", "key"),
    [
        (["data.stride=2"], "model: .* only statistics"),
        (["model=statistics"], "data.stride: "),
        (["model=statistics", "task=regression"], "data.horizon: "),
        (["model=autoencoder", "task=reconstruction"], "data.window: "),
    ],
)
def test_boards_need_windows_that_they_can_store(topology: Path, overrides: list, key: str) -> None:
    with pytest.raises(ConfigError, match=key):
        load_config(topology, ["data.window=8", *overrides])


def find_undecided_keys(section: type[ConfigSection], prefix: str, decided: set) -> Iterator[str]:
    for name, field in section.model_fields.items():
        key = prefix + name
        if key in decided or (prefix == "data.dataset." and name != "csv"):
            continue
        kinds = [field.annotation, *get_args(field.annotation)]
        if inner := [kind for kind in kinds if hasattr(kind, "model_fields")]:
            yield from find_undecided_keys(inner[0], f"{key}.", decided)
        else:
            yield key


def test_each_key_works_with_boards_or_has_a_conflict() -> None:
    """A board would ignore a new key in silence."""
    names = " ".join(f"{row.first.name} {row.second.name}" for row in CONFLICTS["Boards"])
    decided = set(re.findall(r"`([\w.]+)[:`]", names))
    decided |= {*KEYS_WITH_BOARDS.split(), *KEYS_OF_DESCRIBED_CONFLICTS.split()}
    decided |= {*KEYS_WITHOUT_EFFECT.split()}
    decided |= {f"data.dataset.csv.{key}" for key in CONVERTED_CSV_KEYS.split()}
    assert not [*find_undecided_keys(Config, "", decided)]


def test_a_gateway_is_stored_and_changes_no_digest(topology: Path) -> None:
    config = resolve_config(load_config(topology))
    assert read_config(config.to_yaml()) == config
    sets = ["edges.0.gateway=null", "algorithm.name=ef-lion"]  # the default with boards
    without: Config = resolve_config(load_config(topology, sets))
    assert "gateway" not in yaml.safe_load(without.to_yaml())["edges"][0]
    assert compute_config_digest(config) == compute_config_digest(without)


def test_a_gateway_for_other_machines_needs_certificates(topology: Path) -> None:
    with pytest.raises(ConfigError, match=r"edges\.0\.gateway\.address"):
        resolve_config(load_config(topology, ["edges.0.gateway.address=192.0.2.20:4702"]))


@pytest.mark.parametrize(
    "command",
    [
        ["replay", "{folder}"],
        ["flower", "up", "local", "{topology}"],
    ],
    ids=lambda command: command[0],
)
def test_commands_without_support_name_the_gateway(topology: Path, command: list[str]) -> None:
    (topology.parent / "config.yaml").write_text(topology.read_text())
    with pytest.raises(ConfigError, match="a gateway for boards"):
        call(*(word.format(topology=topology, folder=topology.parent) for word in command))


def test_validate_shows_the_memory_and_refuses_a_model_that_is_too_large(topology: Path) -> None:
    assert "of 100 kB of heap" in call("validate", topology, "--set=edges.0.gateway.heap_kb=100")
    with pytest.raises(ConfigError, match=r"edges\.0\.gateway\.heap_kb: .* the boards have 100"):
        call(
            "validate",
            topology,
            "--set=edges.0.gateway.heap_kb=100",
            "--set=model={mlp: {hidden: [99, 99]}}",
        )


@pytest.mark.skipif(not HAS_MICROPYTHON, reason="needs MicroPython")
@pytest.mark.parametrize("link", ["hierfl_tcp", "hierfl_serial"])
def test_the_client_compiles_in_the_smallest_heap_that_validate_accepts(link: str) -> None:
    heap = ["-X", f"heapsize={MIN_HEAP_BYTES}"]
    command = [MICROPYTHON, *heap, "-c", f"import hierfl_micro, {link}"]
    subprocess.run(command, cwd=CLIENT_FOLDER, check=True)


def test_the_time_of_a_step_is_that_of_the_emulated_pico() -> None:
    assert estimate_step_s([64, 16, 10], 16) == pytest.approx(1.1, abs=0.01)


MIXED_EDGE = ["edges.0.devices=[b-1, b-2, p-1, p-2]"]
TWO_EDGES = ["edges=[{name: a, devices: [b-1], gateway: {devices: [b-1]}}, {name: p, devices: 1}]"]


@pytest.mark.parametrize(
    ("overrides", "warning"),
    [
        (MIXED_EDGE, ""),
        (["quorum.devices=0.5"], ""),
        ([*MIXED_EDGE, "quorum.devices=0.6"], ""),
        ([*MIXED_EDGE, "quorum.devices=0.5"], "shed has its quorum without b-1, b-2"),
        ([*TWO_EDGES, "quorum.edges=0.5"], "cloud has its quorum without a"),
        ([*TWO_EDGES, "quorum.edges=0.5", "algorithm.round_time=5s"], ""),
        (["algorithm.edge_steps=2000"], "longer than quorum.round_timeout"),
    ],
)
def test_deadlines_that_boards_would_miss(topology: Path, overrides: list, warning: str) -> None:
    facts = Facts(100, columns=("a", "b", "c", "d"), labels=("x", "y", "z"))
    _, time, *warnings = describe_boards(load_config(topology, overrides), facts)
    assert "on a Pico W, a step takes about 0.31 s" in time  # 63 parameters, batches of 64
    if warning:
        assert len(warnings) == 1 and warning in warnings[0]
    else:
        assert not warnings


def test_the_folder_of_a_board(topology: Path) -> None:
    certs = topology.parent / "certs"
    call("certs", topology, "--out", certs)
    command = ["micro", topology, "--out", "board", f"--set=security.certs={certs}", "--name"]
    output = call(*command, "b-1", "--wifi", "Gärten", input="pass word\n")
    assert "pass word" not in output
    assert json.loads(Path("board/settings.json").read_bytes())["wifi"] == ["Gärten", "pass word"]
    assert Path("board/key.pem").read_bytes() == (certs / "b-1.key").read_bytes()
    assert not Path("board/key.der").stat().st_mode & 0o077
    rows = (topology.parent / "data/b-1/rows.csv").read_text()
    assert Path("board/data/rows.csv").read_text() == rows

    Path("board/main.py").write_text("# mine\n")
    call(*command, "b-1")
    assert Path("board/main.py").read_text() == "# mine\n"
    with pytest.raises(ConfigError, match="has the files of b-1"):
        call(*command, "b-2")
    with pytest.raises(ConfigError, match="no board named 'b-3'"):
        call(*command, "b-3")
    with pytest.raises(ConfigError, match=r"--wifi: .* not in UTF-8"):
        call(*command, "b-1", "--wifi", "G\udce4rten", input="word\n")
    with pytest.raises(ConfigError, match="cannot find its gateway"):
        call(*command, "b-1", "--set=edges.0.gateway.address=127.0.0.1:0")
